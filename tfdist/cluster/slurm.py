"""Slurm: the nodes of an allocation, and the addresses of a step's tasks."""

import itertools
import re
from collections.abc import Mapping

from tfdist.errors import InvalidArgumentError
from tfdist.limits import check_limit, excerpt

PORTS = range(20_000, 32_000)
"""The ports on which ranks listen under any launcher: below Linux's ephemeral ports."""
MAX_CHARACTERS = 2**20
MAX_NODES = 100_000
MAX_NAME_CHARACTERS = 255
MAX_TASKS = 1_000_000

_NODES = "Slurm's node list"
_COUNTS = "Slurm's list of task counts"
_NUMBER = "[0-9]{1,18}"
_NODE_TOKEN = re.compile(
    r"(?P<text>[^\s,\[\]]+)|\[(?P<ranges>[0-9,-]+)\]|,|(?P<stray>.)", re.DOTALL
)
_PER_NODE = "SLURM_NTASKS_PER_NODE"
_LAST_PORT = 65_535
_STRIDE = 64
_SHELL = "4294967290"  # the step ID of the interactive shell that `salloc` opens on a node


def read_allocation(environ: Mapping[str, str], processes: int = 0) -> tuple[str, ...]:
    """Lists the nodes of a Slurm allocation, each as "node:number of tasks".

    The result is empty outside an allocation, and inside a job step, whose tasks already run.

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
        counts = [_to_number(_PER_NODE, environ.get(_PER_NODE, "1"))] * len(nodes)
        check_limit(_PER_NODE, sum(counts), MAX_TASKS, "tasks on all nodes")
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
    if not nodes or len(counts) != len(nodes):
        raise InvalidArgumentError(
            "SLURM_STEP_TASKS_PER_NODE must have a count for each node of SLURM_STEP_NODELIST: "
            "leave both as `srun` sets them.",
            nodes=len(nodes),
            counts=len(counts),
        )
    tasks = [(node, local_rank) for node, count in enumerate(counts) for local_rank in range(count)]
    # The part after a colon is about cores; packing changes only the counts.
    distribution = re.split("[:,]", environ.get("SLURM_DISTRIBUTION", ""))[0].lower()
    if distribution == "cyclic":
        tasks.sort(key=lambda task: task[1])
    elif distribution not in ("block", "pack", "nopack", "*", ""):
        raise InvalidArgumentError(
            "Ranks find each other only if tasks are placed by `srun --distribution=block` or "
            "`cyclic`.",
            SLURM_DISTRIBUTION=excerpt(distribution),
        )
    first = _first_port(environ)
    if first + max(counts) - 1 > _LAST_PORT:
        raise InvalidArgumentError(
            "A node has too few ports for its tasks: start fewer on each node.",
            first_port=first,
            tasks=max(counts),
        )
    return tuple(f"{nodes[node]}:{first + local_rank}" for node, local_rank in tasks)


def expand_nodes(text: str) -> list[str]:
    """Expands a Slurm node list.

    Example:
        >>> expand_nodes("a,gpu[08-10,12]-ib")
        ['a', 'gpu08-ib', 'gpu09-ib', 'gpu10-ib', 'gpu12-ib']
    """
    check_limit(_NODES, len(text), MAX_CHARACTERS, "characters")
    # Each entry between commas is a sequence of fixed text and of ranges in brackets.
    entries: list[list[str]] = [[]]
    for token in _NODE_TOKEN.finditer(text.strip()):
        if token["stray"]:
            raise _malformed_nodes(text)
        if token[0] != ",":
            entries[-1].append(token[0])
        elif entries[-1]:
            entries.append([])

    names: list[str] = []
    for parts in filter(None, entries):
        names += _expand_entry(parts, len(names))
    return names


def expand_counts(text: str) -> list[int]:
    """Expands Slurm's counts by node, such as 4(x2),1."""
    check_limit(_COUNTS, len(text), MAX_CHARACTERS, "characters")
    counts: list[int] = []
    for part in filter(None, map(str.strip, text.split(","))):
        match = re.fullmatch(rf"({_NUMBER})(?:\(x({_NUMBER})\))?", part)
        if not match:
            raise InvalidArgumentError(
                f"{_COUNTS} must have the form 4(x2),1.", counts=excerpt(text)
            )
        times = int(match[2] or 1)
        check_limit(_COUNTS, len(counts) + times, MAX_NODES, "nodes")
        counts += [int(match[1])] * times
    check_limit(_COUNTS, sum(counts), MAX_TASKS, "tasks")
    return counts


def _expand_entry(parts: list[str], num_earlier: int) -> list[str]:
    """Expands one entry of a node list, such as `gpu[08-10]`, to its node names.

    Raises if a name is too long, or if these nodes and the `num_earlier` before them are too many.
    """
    choices = []
    count = 1
    length = 0
    for part in parts:
        texts = [part]
        if part.startswith("["):
            ranges = [_read_range(text) for text in part[1:-1].split(",")]
            count *= sum(len(numbers) for numbers, _ in ranges)
            check_limit(_NODES, num_earlier + count, MAX_NODES, "nodes")
            texts = [f"{number:0{width}}" for numbers, width in ranges for number in numbers]
        length += max(map(len, texts))
        check_limit(_NODES, length, MAX_NAME_CHARACTERS, "characters in a name")
        choices.append(texts)
    check_limit(_NODES, num_earlier + count, MAX_NODES, "nodes")
    return list(map("".join, itertools.product(*choices)))


def _read_range(text: str) -> tuple[range, int]:
    """Returns the numbers of `7` or `08-10`, and the width to which they are padded."""
    match = re.fullmatch(f"({_NUMBER})(?:-({_NUMBER}))?", text)
    numbers = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
    if not (match and numbers):
        raise _malformed_nodes(f"[{text}]")
    return numbers, len(match[1])


def _malformed_nodes(text: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{_NODES} must have the form a,gpu[08-10,12].", nodes=excerpt(text)
    )


def _first_port(environ: Mapping[str, str]) -> int:
    if reserved := environ.get("SLURM_STEP_RESV_PORTS"):
        return _to_number("SLURM_STEP_RESV_PORTS", re.split("[-,]", reserved)[0])
    job = _to_number("SLURM_JOB_ID", environ.get("SLURM_JOB_ID", "0"))
    step = _to_number("SLURM_STEP_ID", environ.get("SLURM_STEP_ID", "0"))
    return PORTS[(job * 8 + step) * _STRIDE % len(PORTS)]


def _to_number(variable: str, text: str) -> int:
    if not re.fullmatch(_NUMBER, text.strip()):
        raise InvalidArgumentError(f"{variable} must be an integer.", **{variable: excerpt(text)})
    return int(text)
