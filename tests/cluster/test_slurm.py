import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.errors import refused
from tfdist.cluster import slurm
from tfdist.cluster.slurm import expand_counts, expand_nodes, read_addresses, read_allocation
from tfdist.errors import InvalidArgumentError

STEP = {
    "SLURM_STEP_NODELIST": "n[1-3]",
    "SLURM_STEP_TASKS_PER_NODE": "2,1(x2)",
    "SLURM_STEP_RESV_PORTS": "12000-12003",
}


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("a", ["a"]),
        ("a,b1", ["a", "b1"]),
        ("n[1-3,7]", ["n1", "n2", "n3", "n7"]),
        ("n[098-101]", ["n098", "n099", "n100", "n101"]),
        ("x,r[1-2]n[01,03]-ib,y", ["x", "r1n01-ib", "r1n03-ib", "r2n01-ib", "r2n03-ib", "y"]),
    ],
)
def test_lists_of_nodes(text, names):
    assert expand_nodes(text) == names


def test_counts():
    assert expand_counts("4") == [4]
    assert expand_counts("2(x3),1,8(x2)") == [2, 2, 2, 1, 8, 8]


@pytest.mark.parametrize(
    ("distribution", "addresses"),
    [
        (None, ("n1:12000", "n1:12001", "n2:12000", "n3:12000")),
        ("block", ("n1:12000", "n1:12001", "n2:12000", "n3:12000")),
        ("pack", ("n1:12000", "n1:12001", "n2:12000", "n3:12000")),
        ("cyclic,pack", ("n1:12000", "n2:12000", "n3:12000", "n1:12001")),
        ("cyclic", ("n1:12000", "n2:12000", "n3:12000", "n1:12001")),
        ("cyclic:block", ("n1:12000", "n2:12000", "n3:12000", "n1:12001")),
    ],
)
def test_task_addresses(distribution, addresses):
    assert (
        read_addresses({**STEP, **({"SLURM_DISTRIBUTION": distribution} if distribution else {})})
        == addresses
    )


def test_steps_have_ports_of_their_own():
    environ = {name: value for name, value in STEP.items() if name != "SLURM_STEP_RESV_PORTS"}
    steps = [(job, step) for job in (7, 8) for step in (0, 1)]
    addresses = {
        read_addresses({**environ, "SLURM_JOB_ID": str(job), "SLURM_STEP_ID": str(step)})
        for job, step in steps
    }
    assert len(addresses) == 4


def test_an_unknown_task_distribution_is_refused():
    with refused(InvalidArgumentError, SLURM_DISTRIBUTION="plane"):
        read_addresses({**STEP, "SLURM_DISTRIBUTION": "plane"})


def test_an_allocation_is_read_where_nothing_has_started_yet():
    nodes = {"SLURM_JOB_NODELIST": "a,b[1-2]", "SLURM_TASKS_PER_NODE": "2(x2),1"}
    allocation = {**nodes, "SLURM_NTASKS": "5"}
    assert read_allocation(allocation) == ("a:2", "b1:2", "b2:1")
    assert read_allocation(allocation, processes=6) == ("a", "b1", "b2")
    # Nobody has asked for as many as there are cores.
    assert read_allocation(nodes) == ("a:1", "b1:1", "b2:1")
    shell = {"SLURM_STEP_ID": "4294967290", "SLURM_NTASKS": "1", "SLURM_TASKS_PER_NODE": "8"}
    assert read_allocation({**nodes, **shell}) == ("a:1", "b1:1", "b2:1")
    assert read_allocation({**nodes, **shell, "SLURM_NTASKS_PER_NODE": "2"}) == (
        "a:2",
        "b1:2",
        "b2:2",
    )
    assert read_allocation({**allocation, "SLURM_STEP_ID": "0"}) == read_allocation({}) == ()


_RANGE = st.tuples(st.integers(0, 120), st.integers(1, 3), st.integers(1, 4))
_ENTRY = st.lists(
    st.tuples(st.sampled_from(["n", "-ib", "r1."]), st.lists(_RANGE, max_size=2)),
    min_size=1,
    max_size=3,
)


@given(st.lists(_ENTRY, max_size=3))
@settings(derandomize=True, deadline=None)
def test_any_list_of_nodes_is_expanded_in_order(entries):
    texts = []
    expected = []
    for entry in entries:
        text = ""
        names = [""]
        for fixed, ranges in entry:
            bounds = [f"{first:0{width}}-{first + n - 1:0{width}}" for first, n, width in ranges]
            text += fixed + (f"[{','.join(bounds)}]" if ranges else "")
            numbers = [str(first + i).zfill(width) for first, n, width in ranges for i in range(n)]
            names = [name + fixed + number for name in names for number in numbers or [""]]
        texts.append(text)
        expected += names
    assert expand_nodes(",".join(texts)) == expected


@given(st.lists(st.integers(1, 3), min_size=1, max_size=8), st.sampled_from(["block", "cyclic"]))
@settings(derandomize=True, deadline=None)
def test_every_task_gets_an_address_of_its_own(counts, distribution):
    text = ",".join(f"{count}(x{len(list(run))})" for count, run in itertools.groupby(counts))
    step = {"SLURM_STEP_NODELIST": f"n[1-{len(counts)}]", "SLURM_STEP_TASKS_PER_NODE": text}
    addresses = read_addresses({**STEP, **step, "SLURM_DISTRIBUTION": distribution})
    assert sorted(addresses) == [
        f"n{node}:{12000 + task}" for node, count in enumerate(counts, 1) for task in range(count)
    ]


@given(
    st.sampled_from([*STEP, "SLURM_JOB_NODELIST", "SLURM_NTASKS_PER_NODE", "SLURM_JOB_ID"]),
    st.lists(st.sampled_from([*"n1[]-,(x) ²", "999999999", "(x"]), max_size=8).map("".join),
)
@settings(derandomize=True, deadline=None, max_examples=300)
def test_any_value_is_refused_or_within_the_limits(variable, text):
    for read in (read_addresses, read_allocation):
        try:
            found = read({**STEP, "SLURM_JOB_NODELIST": "a", variable: text})
        except InvalidArgumentError:
            continue
        assert len(found) <= slurm.MAX_TASKS
        assert not set("".join(found)) & set("[], ")


@pytest.mark.parametrize(
    "text", ["n[1-", "n]", "n[]", "n[3-1]", "n[a]", "n[1,,2]", "a b", "n[[1]]"]
)
def test_a_malformed_list_of_nodes_is_refused(text):
    with refused(InvalidArgumentError, nodes=...):
        expand_nodes(text)


@pytest.mark.parametrize("text", ["2", "2(x4)", "2(x3", "-2(x3)", "a", "60000(x3)"])
def test_counts_that_do_not_fit_the_nodes_are_refused(text):
    with refused(InvalidArgumentError):
        read_addresses({**STEP, "SLURM_STEP_TASKS_PER_NODE": text})


@pytest.mark.parametrize(
    ("expand", "piece", "times", "limit"),
    [
        (expand_nodes, "n[1-999999999]", 1, slurm.MAX_NODES),
        (expand_nodes, "[0-9]", 9, slurm.MAX_NODES),
        (expand_nodes, "n[1-60000],", 2, slurm.MAX_NODES),
        (expand_nodes, "n,", slurm.MAX_NODES + 1, slurm.MAX_NODES),
        (expand_nodes, "[1]", 100_000, slurm.MAX_NAME_CHARACTERS),
        (expand_nodes, ",", slurm.MAX_CHARACTERS + 1, slurm.MAX_CHARACTERS),
        (expand_counts, "1(x999999999)", 1, slurm.MAX_NODES),
        (expand_counts, "999999999", 1, slurm.MAX_TASKS),
    ],
)
def test_oversized_lists_are_refused(expand, piece, times, limit):
    with refused(InvalidArgumentError, limit=limit):
        expand(piece * times)


def test_a_step_with_many_nodes_and_tasks():
    step = {"SLURM_STEP_NODELIST": "n[1-100000]", "SLURM_STEP_TASKS_PER_NODE": "50000,2(x99999)"}
    addresses = read_addresses({**STEP, **step, "SLURM_DISTRIBUTION": "cyclic"})
    assert (len(addresses), addresses[100_000], addresses[-1]) == (249_998, "n1:12001", "n1:61999")
