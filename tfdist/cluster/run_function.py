"""Calls a function on several ranks of this machine, as from a notebook."""

import codecs
import inspect
import os
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from tfdist.cluster.launch import read_launch

_GIVEN, _FOUND = "function", "rank-{}"
_COMMAND = "from tfdist.cli import main; main()"


def run(function: Callable[..., Any], *arguments: Any, np: int = 2) -> list[Any]:
    """Calls a function on several new processes of this machine, and returns what each of them has returned, by rank.

    ```
    here      run(train, 0.1, np=2)                                      [history of rank 0, history of rank 1]
    rank 0         train(0.1)   model.fit ... its output is shown here  /
    rank 1         train(0.1)   model.fit ...                          /
    ```

    It is for notebooks, and for trying what a script would do on several ranks. The function makes its strategy, its data and its
    model itself: the ranks are processes of their own, and know nothing of this one but the function, what it refers to, and its
    arguments. `tfdist run` starts them, and chooses how.

    Args:
        function: What each rank calls, such as one that trains and returns `history.history`.
        *arguments: Its arguments. All must be what `cloudpickle` can send, and so must what it returns.
        np: The number of ranks. Defaults to 2.

    Returns:
        A list with what each rank returned.

    Raises:
        ImportError: If the command line is not installed.
        TypeError: If the function, or something that it holds on to, cannot be sent; the message names it.
        RuntimeError: If a rank has failed; its reason was shown.

    Example:
        >>> def place():
        ...     strategy = tfdist.distribute()
        ...     return f"{strategy.rank} of {strategy.size}"
        >>> tfdist.run(place, np=2)  # doctest: +SKIP
        ['0 of 2', '1 of 2']
    """
    try:
        import cloudpickle
    except ImportError as error:
        raise ImportError("`run` sends functions by cloudpickle: pip install 'tfdist[cli]'. Received: no cloudpickle.") from error
    if np < 1 or not callable(function):
        raise ValueError(f"A function is run on 1 rank or more; a script by `tfdist run`. Received: np={np}, {function=}.")
    around = read_launch(os.environ)
    if around is not None and around.size > 1:
        raise RuntimeError(f"`run` starts ranks itself, so it is called by one process, not by several. Received: {around}.")
    with tempfile.TemporaryDirectory(prefix="tfdist-") as name:
        folder = pathlib.Path(name)
        try:
            given = cloudpickle.dumps((sys.path, function, arguments))
        except Exception as error:
            held = ", ".join(_not_sent(function, arguments, cloudpickle.dumps)) or repr(function)
            raise TypeError(
                f"Other processes must be given the function and all that it refers to, and cannot be given {held} ({error}). Make "
                "that inside of the function."
            ) from error
        (folder / _GIVEN).write_bytes(given)
        words = ["run", "-np", str(np), "-m", "tfdist.cluster.run_function", name]
        code = _show([sys.executable, "-c", _COMMAND, *words])
        files = [folder / _FOUND.format(rank) for rank in range(np)]
        if code or not all(file.exists() for file in files):
            raise RuntimeError(f"A rank has failed; what it said is shown above. Received: np={np}, exit code {code}.")
        return [cloudpickle.loads(file.read_bytes()) for file in files]


def _not_sent(function: Callable[..., Any], arguments: tuple[Any, ...], dumps: Callable[[Any], bytes]) -> Iterator[str]:
    """Names what cannot be sent, of all that a function is given or refers to."""
    held = {f"argument {number}": value for number, value in enumerate(arguments)}
    if inspect.isfunction(function):
        found = inspect.getclosurevars(function)
        held |= {**found.globals, **found.nonlocals}
    for name, value in held.items():
        try:
            dumps(value)
        except Exception:
            yield f"{name} ({type(value).__name__})"


def _show(command: list[str]) -> int:
    """Runs a command, whose output goes where Python's own goes: a notebook has no other."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    # A notebook may be in a Slurm job, by whose variables the ranks would go to all its nodes.
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    environ["PYTHONUNBUFFERED"] = "1"  # progress is seen while it is made
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0, env=environ) as process:
        try:
            while data := process.stdout.read(65_536):  # type: ignore[union-attr]
                sys.stdout.write(decoder.decode(data))
                sys.stdout.flush()
            return process.wait()
        except BaseException:
            process.terminate()
            raise


def main() -> None:
    """Calls the function in a rank, and writes what it returns."""
    import cloudpickle

    folder = pathlib.Path(sys.argv[1])
    paths, function, arguments = cloudpickle.loads((folder / _GIVEN).read_bytes())
    sys.path[:] = paths
    found = function(*arguments)
    try:
        sent = cloudpickle.dumps(found)
    except Exception as error:
        raise TypeError(f"What the function returns cannot be sent back ({error}). Received: {type(found).__name__}.") from error
    launch = read_launch(os.environ)
    (folder / _FOUND.format(launch.rank if launch else 0)).write_bytes(sent)


if __name__ == "__main__":
    main()
