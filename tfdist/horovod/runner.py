"""Horovod's `run`, on this machine."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from tfdist.cluster import run_function
from tfdist.errors import UnsupportedError

_Result = TypeVar("_Result")
_WITHOUT_EFFECT = ("disable_cache", "start_timeout", "use_gloo", "use_mpi", "verbose")
_THIS_HOST = ("localhost", "127.0.0.1")


def run(
    func: Callable[..., _Result],
    args: Sequence[object] = (),
    kwargs: Mapping[str, object] | None = None,
    num_proc: int = 1,
    *,
    np: int | None = None,
    hosts: str | None = None,
    **options: object,
) -> list[_Result]:
    """Calls a function on new processes of this machine, and returns their results by rank.

    Args:
        func: What each rank calls. It must call `init`.
        args: Its positional arguments.
        kwargs: Its keyword arguments.
        num_proc: The number of ranks.
        np: Another name for `num_proc`.
        hosts: Only this machine, as in "localhost:4".
        **options: Those that choose Horovod's controller or verbosity have no effect.

    Raises:
        UnsupportedError: For other hosts, elastic training, and any other option.
    """
    refused = {
        name: value
        for name, value in options.items()
        if value is not None and name not in _WITHOUT_EFFECT
    }
    if hosts and any(host.partition(":")[0] not in _THIS_HOST for host in hosts.split(",")):
        refused["hosts"] = hosts
    if refused:
        raise UnsupportedError(
            "`run` starts a fixed number of ranks on this machine. For these options, start a "
            "script with `tfdist run`.",
            **refused,
        )
    function = functools.partial(func, **kwargs) if kwargs else func
    return run_function.run(function, *args, np=num_proc if np is None else np)
