"""A malformed, incomplete or oversized description of a job is refused, and never trains alone."""

import contextlib
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cluster import platform_variables as variables
from tests.support.cluster.platform_variables import LOOPBACK_HOSTS, PLATFORMS
from tests.support.errors import refused
from tfdist.cluster import platforms
from tfdist.cluster.launch import read_launch
from tfdist.cluster.variables import MAX_CHARACTERS, MAX_TASKS
from tfdist.errors import InvalidArgumentError, LaunchError, TfdistError
from tfdist.limits import MAX_JSON_DEPTH

TWO = ["127.0.0.1:21000", "127.0.0.1:21001"]
FIRST = {"type": "worker", "index": 0}
CHIEF = {"type": "chief", "index": 0}
seeded = settings(derandomize=True, database=None, deadline=None, max_examples=200)


def torchrun(hosts, rank, port):
    local = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "none"}
    return variables.generic(hosts, rank, port) | local


def launcher(prefix):
    return lambda hosts, rank, port: {f"{prefix}RANK": str(rank), f"{prefix}SIZE": str(len(hosts))}


SOURCES = [*PLATFORMS, torchrun, *map(launcher, ("HOROVOD_", "OMPI_COMM_WORLD_", "PMI_"))]
hosts_lists = st.lists(
    st.from_regex(r"[a-z][a-z0-9-]{0,9}(\.[a-z]{1,5})?", fullmatch=True),
    min_size=2,
    max_size=6,
    unique=True,
).map(sorted)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.sampled_from(TWO),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["cluster", "task", "worker", "chief", "type", "index", "0", "00"]),
            inner,
            max_size=3,
        )
    ),
)


def assert_never_alone(environ):
    with contextlib.suppress(TfdistError):
        launch = read_launch(environ)
        assert launch is not None
        assert launch.size > 1


@pytest.mark.parametrize(
    "config",
    [
        {"Cluster": {"Worker": TWO}, "Task": {"Type": "worker", "Index": 1}},
        {"worker": TWO, "type": "worker", "index": 1},
        {"cluster": {"worker": [",".join(TWO)]}, "task": FIRST},
        {"cluster": {"worker": [" ".join(TWO)]}, "task": FIRST},
        {"cluster": {"worker": [TWO]}, "task": FIRST},
        {"cluster": {"worker": ["a:70000", "b:1"]}, "task": FIRST},
        {"cluster": {"worker": {"0": "a:1", "00": "b:1"}}, "task": FIRST},
        {"cluster": {"chief": ["c:1"], "wroker": TWO}, "task": CHIEF},
        {"cluster": {"chief": ["c:1"]}, "worker": TWO, "task": CHIEF},
        {"cluster": [], "task": FIRST},
        {"task": FIRST},
        {"task": CHIEF},
        json.dumps({"cluster": {"worker": TWO}, "task": FIRST}),  # encoded twice
        None,
    ],
    ids=str,
)
def test_a_malformed_tf_config_is_refused(config):
    with refused(InvalidArgumentError):
        read_launch({"TF_CONFIG": json.dumps(config)})


def test_a_repeated_key_does_not_hide_workers():
    text = '{"cluster": {"worker": ["a:1"], "worker": ["b:1"]}, "task": ' + json.dumps(FIRST) + "}"
    with refused(InvalidArgumentError, keys=["worker", "worker"]):
        read_launch({"TF_CONFIG": text})


@pytest.mark.parametrize("address", ["[::1]:1", "::1:1", "[fe80::1%eth0]:1", "w_0.ns.svc.:2222"])
def test_tf_config_may_have_what_platforms_add(address):
    config = {
        "cluster": {"chief": [address], "evaluator": ["e:1"], "ps": None},
        "task": CHIEF | {"trial": "3"},
        "environment": "cloud",
        "job": {"args": ["--worker"]},
    }
    assert read_launch({"TF_CONFIG": json.dumps(config)}).addresses == (address,)


def test_an_empty_tf_config_does_not_hide_the_tasks_of_srun():
    assert read_launch(variables.srun(LOOPBACK_HOSTS, 1, 2222) | {"TF_CONFIG": "{}"}).size == 2


@pytest.mark.parametrize(
    "environ",
    [
        {"HOROVOD_RANK": "1"},
        {"OMPI_COMM_WORLD_SIZE": "2"},
        {"SLURM_PROCID": "1", "SLURM_NTASKS": "2"},
        {"LOCAL_RANK": "1"},
        {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2"},
        {"RANK": "0", "MASTER_ADDR": "a"},
        {"NODE_RANK": "1", "MASTER_ADDR": "a"},
        {"SM_CURRENT_HOST": "algo-2"},
    ],
    ids=str,
)
def test_a_part_of_a_description_is_refused(environ):
    with refused(LaunchError, missing=...):
        read_launch(environ)


@pytest.mark.parametrize(
    "environ",
    [
        {"RANK": "0", "WORLD_SIZE": "0"},
        {"RANK": "1", "WORLD_SIZE": "1"},
        {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "2"},
        {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "a:29500"},
        {"PET_NNODES": "1", "PET_NODE_RANK": "1"},
        {"SM_HOSTS": "[]"},
        {"SM_HOSTS": '["algo-1,algo-2"]'},
        {"SM_HOSTS": '["algo-1"]', "SM_CURRENT_HOST": "algo-2"},
        {"SM_HOSTS": '["algo-1", "algo-1"]', "SM_CURRENT_HOST": "algo-1"},
        {"SKYPILOT_NODE_IPS": "10.0.0.1,10.0.0.2", "SKYPILOT_NODE_RANK": "0"},
        variables.skypilot(LOOPBACK_HOSTS, 0, 2222) | {"SKYPILOT_NUM_NODES": "1"},
        variables.srun(LOOPBACK_HOSTS, 0, 2222) | {"SLURM_STEP_NUM_TASKS": "1"},
    ],
    ids=str,
)
def test_a_contradictory_description_is_refused(environ):
    with refused(InvalidArgumentError):
        read_launch(environ)


def test_a_batch_script_is_one_process():
    assert read_launch({"SLURM_PROCID": "0", "SLURM_NTASKS": "8", "SLURM_JOB_ID": "7"}) is None


@pytest.mark.parametrize("text", ["{", "[]", '{"hosts": ["a", "b"]}', "[" * 100_000], ids=len)
def test_a_damaged_file_of_sagemaker_is_refused(text, tmp_path, monkeypatch):
    config = tmp_path / "resourceconfig.json"
    config.write_text(text)
    monkeypatch.setattr(platforms, "_SAGEMAKER_CONFIG", config)
    with refused(InvalidArgumentError):
        read_launch({"TRAINING_JOB_NAME": "train"})


@pytest.mark.parametrize("name", ["TF_CONFIG", "SM_HOSTS", "SKYPILOT_NODE_IPS", "WORLD_SIZE"])
@pytest.mark.parametrize(("unit", "count"), [("[", 100_000), ("a ", MAX_CHARACTERS), ("9", 10**5)])
def test_oversized_text_is_refused_in_a_short_message(name, unit, count):
    with refused(InvalidArgumentError) as caught:
        read_launch({name: unit * count})
    assert name in str(caught.value)
    assert len(str(caught.value)) < 1000


def test_the_limit_of_nesting():
    def nested(depth):
        return {"TF_CONFIG": '{"job": ' + "[" * (depth - 1) + "]" * (depth - 1) + "}"}

    assert read_launch(nested(MAX_JSON_DEPTH)) is None
    with refused(InvalidArgumentError, limit=MAX_JSON_DEPTH):
        read_launch(nested(MAX_JSON_DEPTH + 1))


@pytest.mark.parametrize(
    "platform", [*variables.WITH_MASTER[:3], variables.generic, variables.tfjob]
)
def test_the_limit_of_tasks(platform):
    hosts = [f"worker-{number:06}.default.svc" for number in range(MAX_TASKS + 1)]
    launch = read_launch(platform(hosts[:-1], MAX_TASKS - 1, 2222))
    assert (launch.rank, launch.size) == (MAX_TASKS - 1, MAX_TASKS)
    with refused(InvalidArgumentError):
        read_launch(platform(hosts, 0, 2222))


@seeded
@given(st.sampled_from(SOURCES), hosts_lists, st.data())
def test_a_complete_description_is_read_exactly(source, hosts, data):
    rank = data.draw(st.integers(0, len(hosts) - 1))
    launch = read_launch(source(hosts, rank, 2222))
    assert (launch.rank, launch.size) == (rank, len(hosts))


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("source", [source for source in SOURCES if source is not variables.tfjob])
def test_no_missing_or_empty_variable_gives_a_job_of_one(source, rank):
    complete = source(LOOPBACK_HOSTS, rank, 2222)
    for name in complete:
        assert_never_alone(complete | {name: ""})
        rest = {other: value for other, value in complete.items() if other != name}
        if list(rest.values()) != ["0"]:  # a rank of 0, and nothing else, shows no other process
            assert_never_alone(rest)


@seeded
@given(st.sampled_from(SOURCES), st.text(min_size=1) | st.integers(-2, 3).map(str), st.data())
def test_no_wrong_value_gives_the_second_task_a_job_of_one(source, value, data):
    environ = source(LOOPBACK_HOSTS, 1, 2222)
    assert_never_alone(environ | {data.draw(st.sampled_from(sorted(environ))): value})


@seeded
@given(st.integers(0, 1), st.text('{}[]",: .01aW', max_size=2), st.integers(0, 3), st.data())
def test_no_typing_error_in_tf_config_gives_a_job_of_one(rank, inserted, deleted, data):
    text = variables.tfjob(LOOPBACK_HOSTS, rank, 2222)["TF_CONFIG"]
    start = data.draw(st.integers(0, len(text)))
    assert_never_alone({"TF_CONFIG": text[:start] + inserted + text[start + deleted :]})


@seeded
@given(json_values, json_values)
def test_any_json_gives_a_job_with_all_its_addresses_or_a_typed_error(cluster, task):
    text = json.dumps({"cluster": cluster, "task": task})
    for environ in ({"TF_CONFIG": text}, {"SM_HOSTS": json.dumps(cluster)}):
        with contextlib.suppress(InvalidArgumentError, LaunchError):
            launch = read_launch(environ)
            if all(address in json.dumps(cluster) for address in TWO):
                assert set(TWO) <= set(launch.addresses)


def test_a_rank_without_a_size_is_refused_in_the_shell_of_a_job():
    shell = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_NODELIST": "a"}
    assert read_launch(shell).size == 1
    with pytest.raises(LaunchError, match="OMPI_COMM_WORLD_SIZE"):
        read_launch(shell | {"OMPI_COMM_WORLD_RANK": "1"})
