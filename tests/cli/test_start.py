import pytest

from tests.support.errors import refused
from tfdist.cli.environ import forwarded_environ
from tfdist.cli.hosts import read_hostfile
from tfdist.cli.start import choose_launcher, command, Job
from tfdist.errors import InvalidArgumentError

SCRIPT = ("train.py", "--epochs", "3")
ALL = {"pmix": True, "mpirun": True, "horovodrun": True}


@pytest.mark.parametrize(
    ("processes", "hosts", "size", "slots"),
    [
        (0, (), 1, []),
        (4, (), 4, []),
        (0, ("a", "b"), 2, [("a", 1), ("b", 1)]),
        (4, ("a", "b"), 4, [("a", 2), ("b", 2)]),
        (3, ("a", "b"), 3, [("a", 2), ("b", 2)]),
        (0, ("a:2", "b:1"), 3, [("a", 2), ("b", 1)]),
        (2, ("a:2", "b:2"), 2, [("a", 2), ("b", 2)]),
    ],
)
def test_processes_and_slots(processes, hosts, size, slots):
    job = Job(processes, hosts, SCRIPT)
    assert (job.size, job.slots) == (size, slots)


@pytest.mark.parametrize(
    ("processes", "hosts", "facts"),
    [
        (-1, (), {"np": -1}),
        (2, ("a:0",), {"host": "a:0"}),
        (2, (":2",), {"host": ":2"}),
        (2, ("a:x",), {"host": "a:x"}),
        (4, ("a:1", "b:1"), {"np": 4, "hosts": ("a:1", "b:1")}),
    ],
)
def test_invalid_jobs(processes, hosts, facts):
    with refused(InvalidArgumentError, **facts):
        Job(processes, hosts, SCRIPT)


@pytest.mark.parametrize(
    ("job", "works", "launcher"),
    [
        (Job(0, (), SCRIPT), ALL, "none"),
        (Job(0, (), SCRIPT), {}, "none"),
        (Job(2, (), SCRIPT), ALL, "pmix"),
        (Job(2, (), SCRIPT, "eth0"), ALL, "pmix"),
        (Job(0, ("localhost:2",), SCRIPT), ALL, "pmix"),
        (Job(2, (), SCRIPT), ALL | {"pmix": False}, "mpirun"),
        (Job(2, (), SCRIPT, "eth0"), {"horovodrun": True}, "tensorflow"),
        (Job(2, (), SCRIPT, min_processes=1), ALL, "tensorflow"),
        (Job(2, (), SCRIPT, is_node=True), ALL, "tensorflow"),
        (Job(0, ("localhost", "a"), SCRIPT), ALL, "tensorflow"),
        (Job(0, ("a", "b"), SCRIPT, exports=("HF_TOKEN",)), ALL, "tensorflow"),
        (Job(0, ("10.1.0.1:2", "me@10.1.0.2"), SCRIPT, "eth1"), ALL, "tensorflow"),
        (Job(0, ("a",), SCRIPT), {"horovodrun": True}, "tensorflow"),
        (Job(0, ("a",), SCRIPT, "eth0"), {}, "tensorflow"),
    ],
)
def test_launcher(job, works, launcher):
    assert choose_launcher(job, works, {}) == launcher


@pytest.mark.parametrize(
    ("interface", "works", "environ", "launcher"),
    [
        ("eth0", ALL, {}, "mpirun"),
        ("eth0", {"horovodrun": True}, {}, "horovodrun"),
        ("", ALL, {"SLURM_JOB_ID": "1"}, "mpirun"),
    ],
)
def test_a_launcher_without_encryption_must_be_named(interface, works, environ, launcher):
    with refused(InvalidArgumentError, launcher=launcher):
        choose_launcher(Job(0, ("a", "b"), SCRIPT, interface), works, environ)
    assert choose_launcher(Job(0, ("a", "b"), SCRIPT, interface), {}, environ) == "tensorflow"


def test_hostfile():
    text = "# made by an operator\n\na slots=2 max-slots=4\nb.svc:2   # two\nc\n"
    assert read_hostfile(text) == ("a:2", "b.svc:2", "c")
    assert read_hostfile("n1\nn1\nn2\nn2:2\n") == ("n1:2", "n2:3")  # a line for each slot
    assert read_hostfile("") == ()


def command_line(job, launcher, environ=None, root=False):
    start, variables = command(job, launcher, "py", launcher, environ or {}, root)
    return " ".join(start), variables


@pytest.mark.parametrize(
    ("job", "launcher", "expected"),
    [
        (Job(0, (), SCRIPT), "none", "py train.py --epochs 3"),
        (
            Job(2, (), ("-m", "package.train")),
            "horovodrun",
            "py -m tfdist.cli.horovodrun --disable-cache -np 2 py -m package.train",
        ),
        (
            Job(2, (), ("./program",)),
            "horovodrun",
            "py -m tfdist.cli.horovodrun --disable-cache -np 2 ./program",
        ),
        (
            Job(0, ("a:2", "b"), SCRIPT, "eth0", 2222),
            "horovodrun",
            "py -m tfdist.cli.horovodrun --disable-cache -np 3 -H a:2,b:1 "
            "--network-interfaces eth0 -p 2222 py train.py --epochs 3",
        ),
        (
            Job(0, ("a:2", "b"), SCRIPT, ssh_port=22),
            "tensorflow",
            "py -m tfdist.cli.workers -np 3 -H a:2,b:1 -p 22 py train.py --epochs 3",
        ),
        (
            Job(2, (), SCRIPT),
            "mpirun",
            "mpirun -np 2 --map-by :OVERSUBSCRIBE --bind-to none py train.py --epochs 3",
        ),
        (
            Job(2, ("a", "b"), SCRIPT, "eth0", 2222),
            "mpirun",
            "mpirun -np 2 --map-by :OVERSUBSCRIBE --bind-to none --host a:1,b:1 --mca "
            "btl_tcp_if_include eth0 --prtemca prte_if_include eth0 --prtemca plm_ssh_args -p "
            "2222 -x NCCL_SOCKET_IFNAME -x PATH -x TF_SEED py train.py --epochs 3",
        ),
    ],
)
def test_command_line(job, launcher, expected):
    environ = {"PATH": "/bin", "HOME": "/root", "TF_SEED": "1", "NCCL_SOCKET_IFNAME": "ib0"}
    assert command_line(job, launcher, environ) == (expected, {})


@pytest.mark.parametrize("launcher", ["mpirun", "tensorflow"])
@pytest.mark.parametrize(
    ("interface", "variables"),
    [("eth1,eth2", {"NCCL_SOCKET_IFNAME": "=eth1,eth2"}), ("10.0.0.0/8", {}), ("", {})],
)
def test_nccl_gets_the_interface(launcher, interface, variables):
    assert command_line(Job(0, ("a", "b"), SCRIPT, interface), launcher)[1] == variables


@pytest.mark.parametrize("launcher", ["pmix", "mpirun", "tensorflow"])
def test_nccl_stays_on_loopback_on_one_host_unless_the_user_names_an_interface(launcher):
    name = "NCCL_SOCKET_IFNAME"
    assert command_line(Job(2, (), SCRIPT), launcher)[1] == {name: "=lo"}
    assert command_line(Job(2, (), SCRIPT, "eth1"), launcher)[1] == {name: "=eth1"}
    assert command_line(Job(2, (), SCRIPT), launcher, {name: "ib0"})[1] == {}
    assert command_line(Job(2, (), SCRIPT, is_node=True), launcher)[1] == {}


@pytest.mark.parametrize(("interface", "value"), [("", ""), ("eth1", "=eth1")])
def test_a_job_on_other_hosts_does_not_inherit_nccls_loopback(interface, value):
    job = Job(0, ("a", "b"), SCRIPT, interface)
    variables = command_line(job, "tensorflow", {"NCCL_SOCKET_IFNAME": "=lo"})[1]
    assert variables == {"NCCL_SOCKET_IFNAME": value}


def test_root_is_allowed_by_mpirun_only():
    allowed = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    assert command_line(Job(2, ("a",), SCRIPT), "mpirun", root=True)[1] == allowed
    assert command_line(Job(2, ("a",), SCRIPT), "horovodrun", root=True)[1] == {}


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"min_processes": 3}, {"np": 2, "min_np": 3}),
        ({"max_processes": 4}, {"min_np": 0, "max_np": 4}),
        ({"min_processes": 1, "max_processes": 1}, {"np": 2, "min_np": 1, "max_np": 1}),
        ({"drop_slow_s": 60}, {"drop_slow_s": 60}),
        (
            {"min_processes": 1, "host_script": "./hosts.sh"},
            {"host_discovery_script": "./hosts.sh"},
        ),
    ],
)
def test_invalid_elastic_options(settings, facts):
    with refused(InvalidArgumentError, **facts):
        Job(2, (), ("train.py",), **settings)


def test_the_gpus_of_slurms_first_node_are_not_forwarded():
    gpus = {"CUDA_VISIBLE_DEVICES": "2,3"}
    assert (forwarded_environ(gpus), forwarded_environ(gpus | {"SLURM_JOB_ID": "1"})) == (gpus, {})
