"""Slurm: the nodes of an allocation, and the addresses of a step's tasks."""

import re
from collections.abc import Iterator, Mapping

from tfdist.errors import InvalidArgumentError

PORTS = range(20_000, 32_000)
"""The ports on which ranks listen under any launcher: below Linux's ephemeral ports."""
_STRIDE = 64
_SHELL = "4294967290"  # the step ID of the interactive shell that `salloc` opens on a node


def read_allocation(environ: Mapping[str, str], processes: int = 0) -> tuple[str, ...]:
    """Lists an allocation's nodes as node:tasks; empty within a step, whose tasks already run.

    With more `processes` than tasks the counts are left out, so that nodes are oversubscribed.

    Example:
        >>> job = {"SLURM_JOB_NODELIST": "n[1-2]", "SLURM_NTASKS": "8"}
        >>> read_allocation(job | {"SLURM_TASKS_PER_NODE": "4(x2)"})
        ('n1:4', 'n2:4')
    """
    if "SLURM_JOB_NODELIST" not in environ or environ.get("SLURM_STEP_ID", _SHELL) != _SHELL:
        return ()
    nodes = expand_nodes(environ["SLURM_JOB_NODELIST"])
    # The counts that the user requested, else one a node: without a request, Slurm reports the
    # number of cores.
    counts = []
    if "SLURM_NTASKS" in environ:
        counts = expand_counts(environ.get("SLURM_TASKS_PER_NODE", ""))
    if len(counts) != len(nodes) or "SLURM_STEP_ID" in environ:
        counts = [int(environ.get("SLURM_NTASKS_PER_NODE", 1))] * len(nodes)
    if processes > sum(counts):
        return tuple(nodes)
    return tuple(f"{node}:{count}" for node, count in zip(nodes, counts, strict=True))


def read_addresses(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the host:port of each task of a step, by rank.

    Ports are those that `srun --resv-ports` has reserved, or follow from the numbers of the job and
    its step.

    Example:
        >>> step = {"SLURM_STEP_NODELIST": "n[1-2]", "SLURM_STEP_TASKS_PER_NODE": "2(x2)"}
        >>> read_addresses(step | {"SLURM_STEP_RESV_PORTS": "12000-12001"})
        ('n1:12000', 'n1:12001', 'n2:12000', 'n2:12001')
    """
    nodes = expand_nodes(environ["SLURM_STEP_NODELIST"])
    counts = expand_counts(environ["SLURM_STEP_TASKS_PER_NODE"])
    # The part after a colon is about cores; packing changes only the counts.
    distribution = re.split("[:,]", environ.get("SLURM_DISTRIBUTION", ""))[0].lower()
    if distribution in ("block", "pack", "nopack", "*", ""):
        node_by_rank = [node for node, count in enumerate(counts) for _ in range(count)]
    elif distribution == "cyclic":
        node_by_rank = []
        for turn in range(max(counts)):
            node_by_rank += [node for node, count in enumerate(counts) if turn < count]
    else:
        raise InvalidArgumentError(
            "Ranks find each other only if tasks are placed by `srun --distribution=block` or "
            "`cyclic`.",
            SLURM_DISTRIBUTION=distribution,
        )
    if reserved := environ.get("SLURM_STEP_RESV_PORTS"):
        first = int(re.split("[-,]", reserved)[0])
    else:
        number = int(environ.get("SLURM_JOB_ID", 0)) * 8 + int(environ.get("SLURM_STEP_ID", 0))
        first = PORTS[number * _STRIDE % len(PORTS)]
    return tuple(
        f"{nodes[node]}:{first + node_by_rank[:rank].count(node)}"
        for rank, node in enumerate(node_by_rank)
    )


def expand_nodes(text: str) -> list[str]:
    """Expands a Slurm node list.

    Example:
        >>> expand_nodes("a,gpu[08-10,12]-ib")
        ['a', 'gpu08-ib', 'gpu09-ib', 'gpu10-ib', 'gpu12-ib']
    """
    return [name for part in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", text) for name in _expand(part)]


def expand_counts(text: str) -> list[int]:
    """Expands Slurm's counts by node, such as 4(x2),1."""
    matches = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    return [int(count) for count, times in matches for _ in range(int(times or 1))]


def _expand(name: str) -> Iterator[str]:
    before, bracket, rest = name.partition("[")
    if not bracket:
        yield name
        return
    inside, _, after = rest.partition("]")
    for part in inside.split(","):
        first, _, last = part.partition("-")
        for number in range(int(first), int(last or first) + 1):
            yield from (f"{before}{number:0{len(first)}}{end}" for end in _expand(after))
