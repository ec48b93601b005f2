import pytest

from tests.support.errors import refused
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
