"""Calls a function on several ranks of this machine, as from a notebook."""

import codecs
import inspect
import os
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import cast, TypeVar

import cloudpickle

from tfdist.cluster.launch import read_launch
from tfdist.cluster.platforms import INDEPENDENT
from tfdist.errors import (
    ArgumentTypeError,
    InvalidArgumentError,
    LaunchError,
    UsageError,
)

_FUNCTION_FILE = "function"
_RESULT_FILE = "rank-{}"
_HAS_MODEL_SUFFIX = ".has-model"  # of an empty file beside the result
_Result = TypeVar("_Result")
_COMMAND = "from tfdist.cli import main; main()"


def run(function: Callable[..., _Result], *arguments: object, np: int = 2) -> list[_Result]:
    """Calls a function on several new processes of this machine, and returns their results by rank.

    ```
    here      run(train, 0.1, np=2)                                      [history 0, history 1]
    rank 0         train(0.1)   model.fit ... its output is shown here  /
    rank 1         train(0.1)   model.fit ...                          /
    ```

    It is for notebooks, and for trying a script on several ranks. The ranks are separate processes,
    so the function must call `tfdist.distribute()` and create its dataset. They receive the
    function, what it refers to, its arguments, Keras's precision policy and registered classes,
    and the random state if you have set a seed.

    Args:
        function: What each rank calls, such as one that trains and returns its model.
        *arguments: Its arguments. They and the result must be picklable by `cloudpickle`.
        np: The number of ranks. Defaults to 2.

    Returns:
        The result of each rank. Except for rank 0's, one that holds a Keras model is loaded when
        it is first read from the list.

    Raises:
        ArgumentTypeError: If the function, or an object that it refers to, cannot be pickled; the
            message names it.
        LaunchError: If a rank has failed; its output shows why.

    Example:
        >>> def describe():
        ...     strategy = tfdist.distribute()
        ...     return f"{strategy.rank} of {strategy.size}"
        >>> tfdist.run(describe, np=2)  # doctest: +SKIP
        ['0 of 2', '1 of 2']
    """
    from tfdist.cluster.model_pickling import dumps, keeping_classes
    from tfdist.cluster.results import Deferred, Results
    from tfdist.cluster.session import Session

    if np < 1 or not callable(function):
        raise InvalidArgumentError(
            "`run` needs a callable and 1 rank or more; for a script use `tfdist run`.",
            np=np,
            function=function,
        )
    launch = read_launch(os.environ)
    # A notebook may run on one node of a platform. The ranks of torchrun have RANK.
    is_node = launch is not None and bool(launch.master) and "RANK" not in os.environ
    if launch is not None and launch.size > 1 and not is_node:
        raise UsageError(
            "`run` starts the ranks itself: call it from a single process.", launch=str(launch)
        )
    with tempfile.TemporaryDirectory(prefix="tfdist-") as name:
        folder = pathlib.Path(name)
        try:
            pickled = dumps((function, arguments))
        except Exception as error:
            names = ", ".join(_unpicklable(function, arguments, dumps)) or repr(function)
            raise ArgumentTypeError(
                f"An object cannot be pickled ({error}): create it inside the function.",
                unpicklable=names,
            ) from error
        session = Session.read()
        (folder / _FUNCTION_FILE).write_bytes(dumps((sys.path, session, pickled)))
        code = _run_with_output(
            [sys.executable, "-c", _COMMAND, "run", "-np", str(np), "-m", __name__, name]
        )
        files = [folder / _RESULT_FILE.format(rank) for rank in range(np)]
        if code or not all(file.exists() for file in files):
            raise LaunchError("A rank has failed; see its output above.", np=np, exit_code=code)
        with keeping_classes():
            first, generators = cloudpickle.loads(files[0].read_bytes())
            others = [
                Deferred(file)
                if file.with_suffix(_HAS_MODEL_SUFFIX).exists()
                else cloudpickle.loads(file.read_bytes())[0]
                for file in files[1:]
            ]
    if session.generators is not None:
        # Otherwise a second call would draw the same numbers, unlike a second plain one.
        generators.restore()
    results = [first, *others]
    if any(isinstance(result, Deferred) for result in others):
        results = Results(results)
    return cast(list[_Result], results)


def _unpicklable(
    function: Callable[..., object], arguments: tuple[object, ...], dumps: Callable[[object], bytes]
) -> Iterator[str]:
    """Names the arguments and referenced objects that cannot be pickled."""
    referenced = {f"argument {number}": value for number, value in enumerate(arguments)}
    if inspect.isfunction(function):
        closure = inspect.getclosurevars(function)
        referenced |= {**closure.globals, **closure.nonlocals}
    for name, value in referenced.items():
        try:
            dumps(value)
        except Exception:
            yield f"{name} ({type(value).__name__})"


def _run_with_output(command: list[str]) -> int:
    """Runs a command and copies its output to `sys.stdout`, where a notebook can show it."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    # A notebook may run in a Slurm job, whose variables would spread the ranks over all its nodes.
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    environ["PYTHONUNBUFFERED"] = "1"
    environ[INDEPENDENT] = "1"
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0, env=environ
    ) as process:
        try:
            while data := process.stdout.read(65_536):  # type: ignore[union-attr]
                sys.stdout.write(decoder.decode(data))
                sys.stdout.flush()
            return process.wait()
        except BaseException:
            process.terminate()
            # The next cell may need the GPUs, so the ranks must be gone first.
            process.communicate()
            raise


def main() -> None:
    """Calls the function on one rank, and writes its result."""
    from tfdist.cluster.model_pickling import dumps_noting_models
    from tfdist.cluster.session import Generators

    folder = pathlib.Path(sys.argv[1])
    paths, session, call = cloudpickle.loads((folder / _FUNCTION_FILE).read_bytes())
    sys.path[:] = paths
    session.restore()
    function, arguments = cloudpickle.loads(call)
    if session.generators is not None:  # last, since loading a model draws numbers
        session.generators.restore()
    result = function(*arguments)
    try:
        pickled, has_model = dumps_noting_models((result, Generators.read()))
    except Exception as error:
        raise ArgumentTypeError(
            f"The function's result cannot be pickled ({error}).", result=type(result).__name__
        ) from error
    launch = read_launch(os.environ)
    file = folder / _RESULT_FILE.format(launch.rank if launch else 0)
    file.write_bytes(pickled)
    if has_model:
        file.with_suffix(_HAS_MODEL_SUFFIX).touch()


if __name__ == "__main__":
    main()
