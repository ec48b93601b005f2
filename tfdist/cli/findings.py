"""Turns the facts of `tfdist check` into findings, each with its fix."""

import dataclasses
from collections.abc import Iterator

from tfdist._compat.versions import is_keras_too_old, name_stack, OLDEST_KERAS, STACKS
from tfdist.cli.facts import Facts, is_unencrypted, Trial
from tfdist.cli.start import Job
from tfdist.cluster.backends import LAUNCHERS
from tfdist.cluster.capability import find_conflict

_SHARED_BYTES = 256 * 2**20
_LOCKED_BYTES = 2**30  # far above the usual defaults of 64 KiB to 64 MiB
_SLOW_MBIT = 10_000


@dataclasses.dataclass(frozen=True)
class Finding:
    """A problem or limit, and the command or action that fixes it."""

    level: str  # "failure" if multi-process training will fail, "warning" if it may, else "note"
    what: str
    remedy: str


def find(facts: Facts) -> list[Finding]:
    """Returns all findings, the most severe first."""
    if facts.failed_import:
        return [Finding("failure", *facts.failed_import)]
    findings = [
        *_versions(facts),
        *_gpu_support(facts),
        *_backends(facts),
        *_machine(facts),
        *_network(facts),
        *_limits(facts),
    ]
    return sorted(findings, key=lambda finding: ("failure", "warning", "note").index(finding.level))


def _versions(facts: Facts) -> Iterator[Finding]:
    if facts.has("tensorflow", "2.15.") and facts.has("keras", "3."):
        yield Finding(
            "failure", "TensorFlow 2.15 does not work with Keras 3.", "pip install keras==2.15.0"
        )
    if is_keras_too_old(facts.packages.get("keras", "")):
        # A program that uses `tf_keras` does not depend on the `keras` package.
        level = "warning" if facts.has("tf_keras") else "failure"
        what = f"tfdist does not work with Keras {facts.packages['keras']}."
        yield Finding(level, what, f"pip install 'keras>={OLDEST_KERAS}'")
    if facts.has("tensorflow", "2.15.") and facts.has("numpy", "2."):
        yield Finding("failure", "TensorFlow 2.15 was built for NumPy 1.", "pip install 'numpy<2'")
    if facts.has("tensorflow-addons") and not facts.has("tensorflow", "2.15."):
        yield Finding(
            "failure",
            "tensorflow-addons fails on TensorFlow after 2.15.",
            "pip uninstall tensorflow-addons",
        )
    if facts.has("tensorflow-cpu"):
        what = (
            "tensorflow and tensorflow-cpu are both installed, and have overwritten each other's "
            "files."
        )
        again = f"pip install tensorflow=={facts.packages['tensorflow']}"
        yield Finding("warning", what, f"pip uninstall -y tensorflow tensorflow-cpu && {again}")
    minor = ".".join(facts.packages.get("tensorflow", "").split(".")[:2])
    if minor and facts.has("tf_keras") and not facts.has("tf_keras", f"{minor}."):
        what = f"tf_keras {facts.packages['tf_keras']} was not built for TensorFlow {minor}."
        yield Finding("warning", what, f"pip install --no-deps 'tf_keras=={minor}.*'")
    if name_stack(facts.packages) not in STACKS:
        have = " and ".join(
            f"{name} {facts.packages.get(name, 'missing')}" for name in ("tensorflow", "keras")
        )
        tested = " ".join(
            f"'{name}=={newest}.*'" for name, (_, newest) in STACKS["current"].items()
        )
        yield Finding("warning", f"tfdist is not tested with {have}.", f"pip install {tested}")


def _gpu_support(facts: Facts) -> Iterator[Finding]:
    tensorflow = facts.packages.get("tensorflow", "")
    if conflict := find_conflict(tensorflow, facts.built_with_cuda, facts.capabilities):
        yield Finding("failure", conflict.problem, conflict.remedy)


def _backends(facts: Facts) -> Iterator[Finding]:
    tried = {trial.launcher: trial for trial in facts.trials}
    for launcher, (_, _, package, command) in LAUNCHERS.items():
        needs_nccl = package == "horovod" and any("GPU" in device for device in facts.devices)
        # A `NAME=value` prefix would not reach the command's `$(...)`, so export the variable.
        install = f"export HOROVOD_GPU_OPERATIONS=NCCL; {command}" if needs_nccl else command
        if launcher in tried:
            yield from _trial(tried[launcher], facts, install)
        elif install and facts.has(package):
            yield Finding(
                "failure", f"{package} is installed, but its launcher {launcher} is not.", install
            )
        elif install:
            instead = f"; {' and '.join(tried)} can" if tried else ""
            what = f"{package} is not installed, so {launcher} cannot be used{instead}."
            yield Finding("note" if tried else "warning", what, install)


def _trial(trial: Trial, facts: Facts, install: str) -> Iterator[Finding]:
    # The default launcher between hosts does not need the others.
    job = Job(0, facts.hosts, ("-m", "tfdist.cli.probe"))
    level = "warning" if is_unencrypted(trial.launcher, job) else "failure"
    if trial.found is None:
        where = f"on {', '.join(facts.hosts)}" if facts.hosts else "here"
        where_to_run = f"-H {','.join(facts.hosts)}" if facts.hosts else "-np 2"
        again = f"tfdist run --launcher {trial.launcher} {where_to_run} -m tfdist.cli.probe"
        remedy = f"{again}   # shows the full output"
        if install:
            remedy += f"; or {install}"
        yield Finding(
            level, f"{trial.launcher} could not all-reduce {where}: {trial.error}", remedy
        )
    elif not trial.found["sum_is_right"]:
        yield Finding(
            level, f"The all-reduce under {trial.launcher} gives a wrong result.", install
        )
    elif facts.devices and "GPU" in facts.devices[0] and trial.found["sums_by"] == "Gloo":
        what = "Horovod was built without NCCL: GPU gradients are copied through host memory."
        yield Finding("warning", what, install)


def _machine(facts: Facts) -> Iterator[Finding]:
    if facts.expects_gpus and not any("GPU" in device for device in facts.devices):
        what = "The driver reports GPUs, but TensorFlow finds none: training would run on the CPU."
        yield Finding(
            "failure",
            what,
            "pip install '.[gpu]'   # in place of tensorflow-cpu; or CUDA_VISIBLE_DEVICES=-1",
        )
    if not facts.name_resolves:
        what = "This host's name does not resolve to an address, which Gloo needs."
        yield Finding("failure", what, 'echo "127.0.1.1 $(hostname)" | sudo tee -a /etc/hosts')
    if facts.shared_bytes < _SHARED_BYTES:
        what = (
            f"/dev/shm has {facts.shared_bytes // 2**20} MiB, and ranks of a host exchange data "
            "through it."
        )
        yield Finding("warning", what, "docker run --shm-size 1g ...")
    if facts.has_rdma and facts.locked_bytes is not None and facts.locked_bytes < _LOCKED_BYTES:
        what = (
            f"Locked memory is limited to {facts.locked_bytes // 2**10} KiB, so NCCL and MPI may "
            "fail to register their buffers with InfiniBand, RoCE or EFA."
        )
        yield Finding("warning", what, "ulimit -l unlimited   # or docker run --ulimit memlock=-1")
    if facts.hosts and not facts.programs.get("ssh"):
        yield Finding(
            "failure",
            "ssh is not installed, so ranks cannot start on other hosts.",
            "sudo apt-get install openssh-client",
        )


def _network(facts: Facts) -> Iterator[Finding]:
    result = next((trial.found for trial in facts.trials if trial.found), None)
    if not facts.hosts or result is None:
        return
    if len(result["hosts"]) < len(facts.hosts):
        what = (
            f"{len(facts.hosts)} hosts have {len(result['hosts'])} names, and hosts that share a "
            "name count as one."
        )
        yield Finding("warning", what, "sudo hostnamectl set-hostname ANOTHER   # on one of them")

    mtus: dict[str, set[int]] = {}
    for links in result["hosts"].values():
        for link in links:
            mtus.setdefault(link["name"], set()).add(link["mtu_bytes"])
    for name in sorted(mtus):
        sizes = sorted(mtus[name])
        if len(sizes) > 1:
            what = (
                f"The hosts' {name} differ in MTU ({', '.join(map(str, sizes))}): large packets "
                "get lost, and training hangs."
            )
            yield Finding(
                "failure", what, f"sudo ip link set dev {name} mtu {sizes[0]}   # on all of them"
            )
    if 8e-6 * result["bytes_per_s"] < _SLOW_MBIT:
        what = f"The bandwidth between the hosts is {8e-6 * result['bytes_per_s']:.0f} Mbit/s."
        yield Finding(
            "note",
            what,
            'tfdist.distribute(compression="bf16"), or optimizers.DGC: '
            "docs/throughput/slow_networks.md",
        )


def _limits(facts: Facts) -> Iterator[Finding]:
    if facts.has("horovod") and facts.has("keras", "3."):
        what = (
            "Under Keras 3 Horovod's DistributedOptimizer does not all-reduce gradients; the "
            "strategy rejects it."
        )
        yield Finding("note", what, "pass the plain optimizer to `compile`")
    if any(trial.found and trial.found["sums_by"] == "Gloo" for trial in facts.trials):
        what = (
            "Gloo all-reduces 16-bit floats slowly: compression saves bytes, but hardly any time."
        )
        yield Finding("note", what, "tfdist run --launcher mpirun ...")
