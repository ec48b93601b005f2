"""Writes TF_CONFIG, and parses what `tf.distribute`, a TFJob, Vertex AI, Ray and Spark write."""

import base64
import functools
import json
import re
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist.cluster.variables import check_size, is_host, MAX_CHARACTERS, shorten
from tfdist.errors import InvalidArgumentError, LaunchError
from tfdist.limits import parse_json

_TRAINING = ("chief", "master", "worker")  # the first two are synonyms
_EVALUATOR = "evaluator"
# TensorFlow and Vertex AI define these keys, and they say nothing about other processes.
_OTHER_KEYS = {"environment", "job", "rpc_layer", "session_master"}
_OTHER_TASK_KEYS = {"cloud", "trial"}
_NUMBER = re.compile(r"[0-9]{1,9}")
# Linux's limit for one string of the environment includes the name and a final zero.
_MAX_BYTES = 2**17 - len("TF_CONFIG=\0")
_PACKED = "tfdist-zlib:"
_TIGHT = (",", ":")


class TfConfig(NamedTuple):
    """What TF_CONFIG says about this process."""

    addresses: tuple[str, ...] = ()  # host:port by rank; empty if it names no training task
    rank: int = 0
    is_evaluator: bool = False


def write_tf_config(addresses: Sequence[str], index: int) -> str:
    """Returns a worker's TF_CONFIG, in the plainest form that Linux can pass to all workers.

    Raises:
        LaunchError: If there is no such form.

    Example:
        >>> write_tf_config(["a:1", "b:1"], 1)
        '{"cluster": {"worker": ["a:1", "b:1"]}, "task": {"type": "worker", "index": 1}}'
    """
    return _encode(*_choose_form(tuple(addresses)), index)


def _encode(cluster: object, separators: tuple[str, str] | None, index: int) -> str:
    config = {"cluster": cluster, "task": {"type": "worker", "index": index}}
    return json.dumps(config, separators=separators)


@functools.lru_cache(maxsize=1)  # a launcher asks once for each rank
def _choose_form(addresses: tuple[str, ...]) -> tuple[object, tuple[str, str] | None]:
    """Returns the value of "cluster", and JSON's separators."""
    last = len(addresses) - 1
    cluster = {"worker": addresses}
    for separators in (None, _TIGHT):
        if len(_encode(cluster, separators, last)) <= _MAX_BYTES:
            return cluster, separators

    # A string in place of the whole cluster makes other readers fail, rather than miscount.
    text = json.dumps(cluster, separators=_TIGHT)
    packed = _PACKED + base64.b64encode(zlib.compress(text.encode())).decode()
    if len(text) > MAX_CHARACTERS or len(_encode(packed, _TIGHT, last)) > _MAX_BYTES:
        raise LaunchError(
            f"The addresses of all ranks must fit into TF_CONFIG: {MAX_CHARACTERS:,} characters, "
            f"and {_MAX_BYTES:,} once compressed. Use shorter host names or fewer processes, or "
            "start the script with mpirun or srun.",
            ranks=len(addresses),
            characters=len(text),
            compressed=len(packed),
        )
    return packed, _TIGHT


def _unpack(cluster: object) -> object:
    """Decompresses a "cluster" that `_choose_form` has compressed; returns other values as is."""
    if not (isinstance(cluster, str) and cluster.startswith(_PACKED)):
        return cluster
    try:
        data = base64.b64decode(cluster.removeprefix(_PACKED), validate=True)
        text = zlib.decompressobj().decompress(data, MAX_CHARACTERS + 1).decode()
    except (ValueError, zlib.error) as error:
        raise InvalidArgumentError(
            f'The compressed "cluster" of TF_CONFIG is damaged ({error}).', cluster=shorten(cluster)
        ) from error
    return parse_json(text, "TF_CONFIG", MAX_CHARACTERS)


def read_tf_config(text: str) -> TfConfig:
    """Finds this process's rank: the chief comes first, then the workers by index.

    Unknown and repeated keys are accepted only in a job of several tasks. If the text seems to
    describe at most one task, such a key may be a mistake that hides the other tasks, and this
    process would train alone.

    Raises:
        InvalidArgumentError: If the text is malformed, incomplete or too large.

    Example:
        >>> cluster = '{"chief": ["a:1"], "worker": ["b:1"]}'
        >>> config = read_tf_config(
        ...     '{"cluster": %s, "task": {"type": "worker", "index": 0}}' % cluster
        ... )
        >>> config.rank, config.addresses
        (1, ('a:1', 'b:1'))
    """
    values = _as_object(parse_json(text, "TF_CONFIG", MAX_CHARACTERS), text)
    values["cluster"] = _unpack(values.get("cluster"))
    cluster, task = (
        {} if values.get(name) is None else _as_object(values[name], text)
        for name in ("cluster", "task")
    )
    if cluster.get("ps"):
        raise InvalidArgumentError(
            "List only workers in TF_CONFIG. For asynchronous training pass "
            "sync=tfdist.sync.Asynchronous(), whose parameter server runs in rank 0's process "
            "(docs/throughput/slow_networks.md#asynchronous-sgd).",
            ps=shorten(cluster["ps"]),
        )
    if task.get("type") == _EVALUATOR:
        return TfConfig(is_evaluator=True)

    config = _read_cluster(cluster, task) if cluster else TfConfig()
    if len(config.addresses) > 1:
        return config

    json.loads(text.lstrip("\ufeff"), object_pairs_hook=_refuse_repeated_keys)
    unknown = values.keys() - {"cluster", "task", *_OTHER_KEYS}
    if not cluster:
        unknown |= task.keys() - _OTHER_TASK_KEYS
    if unknown:
        raise InvalidArgumentError(
            'TF_CONFIG must list all workers in its "cluster", as in {"cluster": {"worker": '
            '["a:2222", "b:2222"]}, "task": {"type": "worker", "index": 0}}; unset it to train '
            "alone.",
            TF_CONFIG=shorten(text),
        )
    return config


def _refuse_repeated_keys(pairs: list[tuple[str, object]]) -> None:
    if len(pairs) > 1 and len(dict(pairs)) < len(pairs):
        keys = [key for key, _ in pairs]
        raise InvalidArgumentError("TF_CONFIG must not repeat a key.", keys=shorten(keys))


def _as_object(value: object, text: str) -> dict[str, object]:
    if not isinstance(value, dict):
        raise InvalidArgumentError(
            'TF_CONFIG must be a JSON object, and so must its "cluster" and its "task".',
            TF_CONFIG=shorten(text),
        )
    return value


def _read_cluster(cluster: Mapping[str, object], task: Mapping[str, object]) -> TfConfig:
    addresses = {
        (name, str(index)): address
        for name in _TRAINING
        for index, address in _read_job(name, cluster.get(name))
    }
    _check_job_names(cluster, is_alone=len(addresses) <= 1)
    own_task = (str(task.get("type")), str(task.get("index")))
    if own_task not in addresses:
        raise InvalidArgumentError(
            "TF_CONFIG must name this process's task in its cluster.",
            task=shorten(task),
            cluster=shorten(cluster),
        )
    check_size("TF_CONFIG", len(addresses))

    workers = tuple(addresses.values())
    if len(set(workers)) < len(workers):
        raise InvalidArgumentError(
            "Each task of TF_CONFIG needs a different address.", cluster=shorten(cluster)
        )
    wrong = [address for address in workers if not _is_address(address)]
    if wrong:
        raise InvalidArgumentError(
            "TF_CONFIG must specify each task's address as one host:port.", addresses=shorten(wrong)
        )
    return TfConfig(workers, list(addresses).index(own_task))


def _check_job_names(cluster: Mapping[str, object], *, is_alone: bool) -> None:
    misspelt = [
        name
        for name, tasks in cluster.items()
        if name not in (*_TRAINING, _EVALUATOR)
        and ((is_alone and tasks) or name.strip().lower().removesuffix("s") in _TRAINING)
    ]
    if misspelt:
        raise InvalidArgumentError(
            f"Training jobs in TF_CONFIG must be named {', '.join(_TRAINING)}.",
            jobs=shorten(misspelt),
        )


def _read_job(name: str, tasks: object) -> list[tuple[int, str]]:
    """Returns the index and address of each task of a job, in order."""
    if tasks is None:
        return []
    if isinstance(tasks, list | dict) and tasks:
        check_size("TF_CONFIG", len(tasks))
    if isinstance(tasks, list):
        return [(index, str(address).strip()) for index, address in enumerate(tasks)]
    if isinstance(tasks, dict) and all(map(_NUMBER.fullmatch, tasks)):
        by_index = {int(index): str(address).strip() for index, address in tasks.items()}
        if len(by_index) == len(tasks):
            return sorted(by_index.items())
    raise InvalidArgumentError(
        "A job in TF_CONFIG must be a list of addresses, or a dictionary of them by index.",
        **{name: shorten(tasks)},
    )


def _is_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return is_host(host) and _NUMBER.fullmatch(port) is not None and int(port) < 2**16
