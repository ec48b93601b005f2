"""Jobs of two nodes under each platform train the weights of one process.

torchrun is the real program, if PyTorch is installed. The others are their documented variables.
"""

import contextlib
import importlib.util
import pathlib
import subprocess
import sys

import numpy as np
import pytest

from tests.support.cluster import platform_variables as variables
from tests.support.cluster.platform_variables import LOOPBACK_HOSTS, PLATFORMS, required_key
from tests.support.forked import forked
from tests.support.harness import launch_environ
from tests.support.netlab import Lab, why_not
from tests.support.references import plain_reference
from tfdist._compat.keras_version import KERAS_3
from tfdist.cluster.launch import COLLECTIVES, KEY
from tfdist.cluster.platforms import INDEPENDENT
from tfdist.comm.backends.tcp.ports import free_ports

TRAIN = """
import keras
import numpy as np

keras.utils.set_random_seed(0)
samples = np.random.default_rng(0).normal(size=(24, 4)).astype("float32")
model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, use_bias=False)])
model.compile(keras.optimizers.SGD(0.1), "mse")
model.fit(samples[:, :3], samples[:, 3:], batch_size=8, shuffle=False, verbose=0)
(weights,) = model.get_weights()
"""
SCRIPT = f"""
import os
import sys
import tfdist

strategy = tfdist.distribute(elastic="--elastic" in sys.argv)
if "--fail-once" in sys.argv and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os._exit(1)
{TRAIN}
np.savez(f"rank{{strategy.rank}}", weights=weights, layout=[strategy.size, strategy.local_rank])
"""
# It needs no TensorFlow.
RECORD_LAUNCH = """
import os, pathlib
from tfdist.cluster.launch import read_launch

launch = read_launch(os.environ)
pathlib.Path(f"{os.getpid()}.launch").write_text(f"{launch.rank}/{launch.size} {launch.launcher}")
"""
START_CHILD = """
import subprocess, sys
import tfdist

strategy = tfdist.distribute()
if strategy.rank == 0:
    source = "import tfdist; assert tfdist.distribute().size == 1"
    subprocess.run([sys.executable, "-c", source], check=True, timeout=60)
assert strategy.all_gather_object(7) == [7, 7]
"""
RUN_FUNCTION = """
import tfdist

assert tfdist.run(abs, -3, np=1) == [3]
assert tfdist.run(abs, -3, np=2) == [3, 3]
"""
TFDIST = [sys.executable, "-c", "from tfdist.cli import main; main()"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
needs_torch = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")


@pytest.fixture
def lab():
    reason = why_not()
    if reason:
        pytest.skip(reason)
    with Lab(hosts=2) as hosts:
        yield hosts


def node_command(processes, *arguments):
    if processes == 1:
        return [sys.executable, "train.py", *arguments]
    return [*TFDIST, "run", "-np", str(processes), "train.py", *arguments]


def run_nodes(folder, source, commands, environs):
    """Runs each node's command on a script, and checks that all succeed."""
    (folder / "train.py").write_text(source)
    log = folder / "nodes.log"
    with contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("a"))
        nodes = []
        for command, environ in zip(commands, environs, strict=True):
            node = subprocess.Popen(
                command,
                cwd=folder,
                env=launch_environ(folder) | environ,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
            nodes.append(stack.enter_context(node))
            stack.callback(node.terminate)
        for node in nodes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                node.wait(90)
            assert node.returncode == 0, log.read_text()


def train_on_hosts(lab, folder, command, environs):
    commands = [lab.command(command, host) for host in range(2)]
    run_nodes(folder, forked(SCRIPT), commands, environs)


def plain_weights():
    names = {}
    exec(TRAIN, names)
    return names["weights"]


def assert_one_job(folder, size, local_size):
    expected = plain_reference("platform jobs", plain_weights)
    for rank in range(size):
        with np.load(folder / f"rank{rank}.npz") as result:
            assert list(result["layout"]) == [size, rank % local_size]
            np.testing.assert_allclose(result["weights"], expected, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("platform", PLATFORMS)
def test_a_platform_trains_one_model(platform, processes, lab, tmp_path):
    hosts = lab.hosts
    if platform is variables.skypilot:
        hosts = [lab.address(host) for host in hosts]
    environs = [platform(hosts, rank, 23456) | required_key(platform) for rank in range(2)]
    train_on_hosts(lab, tmp_path, node_command(processes), environs)
    assert_one_job(tmp_path, 2 * processes, processes)


@needs_torch
@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("processes", [1, 2])
def test_torchrun_trains_one_model(processes, lab, tmp_path):
    # torchrun reads its other options from these variables.
    environs = [variables.trainjob(lab.hosts, rank, 29500) for rank in range(2)]
    command = [*TORCHRUN, f"--nproc-per-node={processes}", "train.py"]
    train_on_hosts(lab, tmp_path, command, environs)
    assert_one_job(tmp_path, 2 * processes, processes)


@needs_torch
@pytest.mark.slow
@pytest.mark.system
def test_torchrun_restarts_a_job(lab, tmp_path):
    options = ["--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint={lab.hosts[0]}"]
    command = [*TORCHRUN, *options, "--max-restarts=3", "train.py", "--fail-once"]
    train_on_hosts(lab, tmp_path, command, [{}, {}])
    assert_one_job(tmp_path, 2, 1)


@pytest.mark.slow
@pytest.mark.system
def test_device_collectives_with_a_master_whose_name_is_loopback_to_itself(lab, tmp_path):
    master = lab.hosts[0]
    pathlib.Path("/etc/netns", master, "hosts").write_text(f"127.0.1.1 {master}\n")
    commands = []
    environs = []
    for rank in range(4):
        commands.append(lab.command(node_command(1), rank // 2))
        environs.append(variables.generic([master] * 4, rank, 23456) | {COLLECTIVES: "device"})
    run_nodes(tmp_path, forked(SCRIPT), commands, environs)
    assert_one_job(tmp_path, 4, 2)


def on_loopback(platform, settings):
    (port,) = free_ports(1)
    return [platform(LOOPBACK_HOSTS, rank, port) | settings for rank in range(2)]


@pytest.mark.essential
def test_scripts_find_each_other_through_the_master(tmp_path):
    source = "import tfdist; assert tfdist.distribute().all_gather_object(7) == [7, 7]"
    environs = on_loopback(variables.trainjob, {})
    run_nodes(tmp_path, forked(source), [node_command(1)] * 2, environs)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
def test_an_elastic_strategy_with_a_key(tmp_path):
    environs = on_loopback(variables.generic, {KEY: "secret"})
    run_nodes(tmp_path, forked(SCRIPT), [node_command(1, "--elastic")] * 2, environs)
    assert_one_job(tmp_path, 2, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "independent", "expected"),
    [
        (variables.pytorchjob, "0", ["0/3", "1/3", "2/3"]),
        (variables.srun_pmix, "0", ["0/3", "1/3", "2/3"]),
        (variables.srun_pmix, "1", ["0/1", "0/2", "1/2"]),
    ],
)
def test_nodes_with_different_numbers_of_processes(platform, independent, expected, tmp_path):
    run = [*TFDIST, "run", "--launcher", "tensorflow"]
    commands = [[*run, "-np", count, "train.py"] for count in ("1", "2")]
    run_nodes(tmp_path, RECORD_LAUNCH, commands, on_loopback(platform, {INDEPENDENT: independent}))
    launches = sorted(path.read_text() for path in tmp_path.glob("*.launch"))
    assert launches == [f"{rank} TF_CONFIG" for rank in expected]


@pytest.mark.slow
def test_verify_needs_no_other_node(tmp_path):
    source = f"import tfdist\ntfdist.distribute()\n{TRAIN}"
    environs = on_loopback(variables.pytorchjob, {})
    run_nodes(tmp_path, source, [[*TFDIST, "verify", "train.py"]], environs[1:])


@pytest.mark.slow
def test_the_child_of_a_rank_trains_alone(tmp_path):
    run_nodes(tmp_path, START_CHILD, [node_command(1)] * 2, on_loopback(variables.trainjob, {}))


@pytest.mark.slow
def test_a_function_runs_on_one_node(tmp_path):
    environs = on_loopback(variables.trainjob, {})
    run_nodes(tmp_path, RUN_FUNCTION, [node_command(1)], environs[1:])


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["auto", "none"])
def test_the_ranks_of_two_commands_connect(launcher, tmp_path):
    source = "import tfdist; assert tfdist.distribute().all_gather_object(7) == [7, 7]"
    command = [*TFDIST, "run", "--launcher", launcher, "train.py"]
    run_nodes(tmp_path, forked(source), [command] * 2, on_loopback(variables.trainjob, {}))
