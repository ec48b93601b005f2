"""Static checks of images and manifests; `make test-system NAME=image` builds the image."""

import pathlib
import re
import shutil
import subprocess
import sys

import pytest
import yaml

ROOT = pathlib.Path(__file__).parent.parent
DOCKER = ROOT / "docker"
DOCKERFILES = sorted(DOCKER.glob("Dockerfile*"))
SCRIPTS = [
    *sorted((ROOT / "tools").glob("*.sh")),
    *sorted((ROOT / "tests" / "system").glob("*.sh")),
    DOCKER / "horovod_wheel.sh",
    DOCKER / "slurm.sbatch",
]

# The fields of an MPIJob, by the API kubeflow.org/v2beta1 of the MPI operator.
POLICY = {
    "cleanPodPolicy": ("None", "Running", "All"),
    "ttlSecondsAfterFinished": int,
    "activeDeadlineSeconds": int,
    "backoffLimit": int,
    "schedulingPolicy": dict,
    "suspend": bool,
    "managedBy": str,
}
SPEC = {
    "slotsPerWorker": int,
    "runLauncherAsWorker": bool,
    "runPolicy": POLICY,
    "mpiReplicaSpecs": dict,
    "sshAuthMountPath": str,
    "launcherCreationPolicy": ("AtStartup", "WaitForWorkersReady"),
    "mpiImplementation": ("OpenMPI", "Intel", "MPICH"),
}
REPLICAS = {"replicas": int, "template": dict, "restartPolicy": ("Never", "OnFailure")}
# The same of a TFJob, by kubeflow.org/v1 of the training operator.
SPEC_OF_TFJOB = {
    "runPolicy": POLICY,
    "successPolicy": ("", "AllWorkers"),
    "tfReplicaSpecs": dict,
    "enableDynamicWorker": bool,
}
REPLICAS_OF_TFJOB = {
    "replicas": int,
    "template": dict,
    "restartPolicy": ("Always", "OnFailure", "Never", "ExitCode"),
}


def check(data, schema):
    for name, value in data.items():
        assert name in schema, name
        rule = schema[name]
        if isinstance(rule, dict):
            check(value, rule)
        elif isinstance(rule, tuple):
            assert value in rule, name
        else:
            assert isinstance(value, rule), name


def load(name):
    return yaml.safe_load((DOCKER / name).read_text())


def test_an_mpijob_follows_the_schema_of_its_api():
    job = load("mpijob.yaml")
    assert (job["apiVersion"], job["kind"]) == ("kubeflow.org/v2beta1", "MPIJob")
    assert re.fullmatch("[a-z0-9-]{1,63}", job["metadata"]["name"])
    check(job["spec"], SPEC)
    assert set(job["spec"]["mpiReplicaSpecs"]) == {"Launcher", "Worker"}
    for replicas in job["spec"]["mpiReplicaSpecs"].values():
        check(replicas, REPLICAS)
    assert job["spec"]["mpiReplicaSpecs"]["Launcher"]["replicas"] == 1


def test_a_tfjob_follows_the_schema_of_its_api():
    job = load("tfjob.yaml")
    assert (job["apiVersion"], job["kind"]) == ("kubeflow.org/v1", "TFJob")
    check(job["spec"], SPEC_OF_TFJOB)
    (kind,) = job["spec"]["tfReplicaSpecs"]
    assert kind == "Worker"
    check(job["spec"]["tfReplicaSpecs"][kind], REPLICAS_OF_TFJOB)
    (container,) = job["spec"]["tfReplicaSpecs"][kind]["template"]["spec"]["containers"]
    # The operator gives TF_CONFIG to the container of this name, with the port of this name.
    assert (container["name"], container["ports"][0]["name"]) == ("tensorflow", "tfjob-port")
    assert (ROOT / container["command"][1]).exists()


def test_a_trainjob_has_a_runtime_that_gives_its_pods_ranks():
    runtime, job = yaml.safe_load_all((DOCKER / "trainjob.yaml").read_text())
    assert job["spec"]["runtimeRef"] == {
        "kind": runtime["kind"],
        "name": runtime["metadata"]["name"],
    }
    assert (ROOT / job["spec"]["trainer"]["command"][1]).exists()

    # Trainer sets the variables by this policy, label and name.
    assert "torch" in runtime["spec"]["mlPolicy"]
    (nodes,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    template = nodes["template"]
    assert (
        template["metadata"]["labels"]["trainer.kubeflow.org/trainjob-ancestor-step"] == "trainer"
    )
    (container,) = template["spec"]["template"]["spec"]["containers"]
    assert nodes["name"] == container["name"] == "node"

    # Its pods refuse to start without a key, which the manifest's own instructions create.
    (key,) = container["env"]
    assert key == {
        "name": "TFDIST_KEY",
        "valueFrom": {"secretKeyRef": {"name": "tfdist", "key": "key"}},
    }
    assert (
        "create secret generic tfdist --from-literal=key=" in (DOCKER / "trainjob.yaml").read_text()
    )

    validate = pytest.importorskip("kubernetes_validate")
    batch_job = template | {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "x"}}
    validate.validate(batch_job, "1.31", strict=True)


@pytest.mark.parametrize(
    ("file", "replicas", "kind"),
    [
        ("mpijob.yaml", "mpiReplicaSpecs", "Launcher"),
        ("mpijob.yaml", "mpiReplicaSpecs", "Worker"),
        ("tfjob.yaml", "tfReplicaSpecs", "Worker"),
    ],
)
def test_the_pods_of_a_job_follow_kubernetes_schema(file, replicas, kind):
    validate = pytest.importorskip(
        "kubernetes_validate",
        reason="it is in the extra `dev`, which this environment does not have",
    )
    template = load(file)["spec"][replicas][kind]["template"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}, **template}
    validate.validate(pod, "1.31", strict=True)
    with pytest.raises(validate.ValidationError):
        validate.validate({**pod, "spec": {**pod["spec"], "container": []}}, "1.31", strict=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "dockerfile",
    [*DOCKERFILES, ROOT / "tests" / "system" / "cuda_base.Dockerfile"],
    ids=lambda path: path.name,
)
def test_hadolint_is_content(dockerfile):
    hadolint = shutil.which("hadolint", path=str(pathlib.Path(sys.executable).parent))
    if hadolint is None:
        pytest.skip("hadolint is in the extra `dev`, which this environment does not have")
    result = subprocess.run(
        [hadolint, str(dockerfile)], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("dockerfile", DOCKERFILES, ids=lambda path: path.name)
def test_what_is_copied_is_there_and_not_ignored(dockerfile):
    allowed = {
        line[1:]
        for line in (ROOT / ".dockerignore").read_text().splitlines()
        if line.startswith("!")
    }
    for sources in re.findall(
        r"^COPY (?!--from)(?:--\S+ )*(.*) \S+$", dockerfile.read_text(), re.MULTILINE
    ):
        for source in sources.split():
            assert (ROOT / source).exists(), source
            assert source in allowed, source


@pytest.mark.parametrize("dockerfile", DOCKERFILES, ids=lambda path: path.name)
def test_an_image_is_not_of_root_and_trains_before_it_is_built(dockerfile):
    runtime = dockerfile.read_text().split("\nFROM ")[-1]
    after_user = runtime[runtime.index("\nUSER 1000") :]
    assert "horovodrun --check-build" in after_user
    assert "-np 2 examples/mnist.py" in after_user
    for label in ("title", "description", "licenses", "version", "revision"):
        assert f"org.opencontainers.image.{label}=" in after_user


@pytest.mark.parametrize("dockerfile", DOCKERFILES, ids=lambda path: path.name)
def test_an_image_installs_locked_versions(dockerfile):
    for stage in dockerfile.read_text().split("\nFROM "):
        for command in re.findall("pip install .*", stage):
            assert "PIP_CONSTRAINT=" in stage or "--constraint" in command
    (horovod,) = re.findall("ARG HOROVOD_VERSION=(.*)", dockerfile.read_text())
    assert horovod in (DOCKER / "horovod_wheel.sh").read_text()


def test_another_tensorflow_replaces_the_lock_but_not_the_limit_on_numpy():
    lock = ROOT / "locks" / "current.txt"
    command = [DOCKER / "constraints.sh", lock]
    path = {"PATH": "/usr/bin:/bin"}
    assert subprocess.check_output(command, env=path, text=True) == lock.read_text()
    other = subprocess.check_output(command, env=path | {"TENSORFLOW_VERSION": "2.19.*"}, text=True)
    assert {"tensorflow-cpu==2.19.*", "numpy<2.6"} <= set(other.split())


def test_the_hosts_of_compose():
    compose = load("compose.yaml")
    services = compose["services"]
    assert {service["image"] for service in services.values()} == {"tfdist"}
    assert [services[name]["hostname"] for name in "ab"] == ["a", "b"]
    assert services["a"]["command"][:4] == ["tfdist", "run", "-H", "a,b"]
    assert (ROOT / services["a"]["command"][4]).exists()
    for service in services.values():
        assert (
            DOCKER / service["build"]["context"] / service["build"]["dockerfile"]
        ).resolve() in DOCKERFILES
        assert {volume.partition(":")[0] for volume in service["volumes"]} <= set(
            compose["volumes"]
        )
        assert set(service.get("depends_on", {})) <= set(services)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.name)
def test_scripts_are_bash(script):
    subprocess.run(["bash", "-n", str(script)], check=True)


def test_the_slurm_script_starts_one_process_a_task(tmp_path):
    """With a stand-in for srun, since there is no Slurm here."""
    stand_in = tmp_path / "srun"
    stand_in.write_text('#!/bin/sh\necho "$@" "PATH=$PATH" "${#TFDIST_KEY}"\n')
    stand_in.chmod(0o755)
    environ = {"PATH": f"{tmp_path}:/usr/bin:/bin", "TFDIST_ENVIRONMENT": "/shared/environment"}
    argv = ["bash", str(DOCKER / "slurm.sbatch"), "train.py", "--epochs", "3"]
    output = subprocess.run(argv, env=environ, capture_output=True, text=True, check=True).stdout
    assert output.startswith(
        "--label --cpu-bind=none python train.py --epochs 3 PATH=/shared/environment/bin:"
    )
    assert int(output.split()[-1]) >= 32  # the length of the job key


@pytest.mark.parametrize(
    ("srun", "requeues"),
    [("exit 75", True), ("exit 1", False), ("kill $PPID; sleep 0.1; exit 75", False)],
)
def test_the_slurm_script_requeues_a_job_that_has_saved_unless_it_was_cancelled(
    tmp_path, srun, requeues
):
    for name, line in {"srun": srun, "scontrol": 'echo "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    environ = {"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7"}
    done = subprocess.run(
        ["bash", DOCKER / "slurm.sbatch", "train.py"],
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (int(srun.split()[-1]), "requeue 7\n" * requeues)
