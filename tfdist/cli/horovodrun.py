"""Runs horovodrun with `user@host`, and without the environment on its command lines.

    python -m tfdist.cli.horovodrun -np 2 -H me@a:1,me@b:1 python train.py

With Gloo, horovodrun starts each rank as `env NAME=value ... command`, which all users of both
hosts can read. horovodrun has no option to prevent that, so this module wraps the functions that
build its commands: local ranks inherit the environment, and remote ones read it from stdin.
"""

import importlib.util
import logging
import os
import shlex
import sys
from collections.abc import Callable, Mapping

from tfdist.cli.environ import export_line, is_shell_name, with_exports
from tfdist.cli.hosts import own_user, split_host, split_user
from tfdist.errors import InvalidArgumentError, MissingPackageError, TfdistError, UnsupportedError

_log = logging.getLogger(__name__)
_ACCOUNT_VARIABLES = ("HOME", "LOGNAME", "USER")
_PRINT_EXPORTS = "from tfdist.cli.horovodrun import print_exports; print_exports()"
_USAGE_ERROR = 2


def main() -> None:
    """Runs horovodrun with the arguments in `sys.argv`."""
    try:
        if importlib.util.find_spec("horovod") is None:
            raise MissingPackageError("horovodrun cannot be started: Horovod is not installed.")
        _refuse_kubexec()
        users = _take_users(sys.argv)
    except TfdistError as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(_USAGE_ERROR)

    from horovod.runner.launch import run_commandline

    if users:
        # A Horovod that was built with MPI would leave the logins to mpirun.
        sys.argv.insert(1, "--gloo")
        _log_in_as(users)
    if _is_local(sys.argv):
        _listen_on_loopback()
    _hide_environ(users)
    run_commandline()


def print_exports() -> None:
    """Writes the variables that `sys.argv` names to stdout, for a remote shell."""
    variables = {name: os.environ[name] for name in sys.argv[1:] if name in os.environ}
    sys.stdout.buffer.write(os.fsencode(export_line(variables)))


def _refuse_kubexec() -> None:
    """Refuses the first MPI operator, which starts ranks by a `kubectl exec` that has no stdin."""
    from horovod.runner.common.util.env import is_kubeflow_mpi

    if is_kubeflow_mpi():
        raise UnsupportedError(
            "With kubexec.sh, horovodrun would put the whole environment on command lines, which "
            "all users can read: pass --launcher mpirun."
        )


def _take_users(argv: list[str]) -> dict[str, str]:
    """Removes the users from the value of -H, and returns them by host."""
    from horovod.runner.util.network import filter_local_addresses

    # `start.command` puts -H right after -np; any later one is the script's.
    index = argv.index("-np") + 2
    if argv[index] != "-H":
        return {}

    users: dict[str, str] = {}
    hosts = []
    for login, slots in map(split_host, argv[index + 1].split(",")):
        user, name = split_user(login)
        users.setdefault(name, user)
        is_other_local_user = user not in ("", own_user()) and not filter_local_addresses([name])
        if users[name] != user or is_other_local_user:
            raise InvalidArgumentError(
                "horovodrun runs as one user per host, and as you on this host: use --launcher "
                "tensorflow.",
                host=login,
            )
        hosts.append(f"{name}:{slots}")
    argv[index + 1] = ",".join(hosts)
    return {name: user for name, user in users.items() if user}


def _is_local(argv: list[str]) -> bool:
    """Returns whether Horovod will have its ranks meet at 127.0.0.1."""
    from horovod.runner.util.lsf import LSFUtils
    from horovod.runner.util.network import filter_local_addresses

    index = argv.index("-np") + 2
    hosts = argv[index + 1].split(",") if argv[index] == "-H" else []
    remote = filter_local_addresses([split_host(host)[0] for host in hosts])
    return not remote and not LSFUtils.using_lsf()


def _listen_on_loopback() -> None:
    """Keeps Horovod's rendezvous server, which checks no key, from listening on all interfaces."""
    from horovod.runner.http import http_server

    original = http_server.find_port

    def find_port(create_server: Callable[[tuple[str, int]], object]) -> object:
        return original(lambda address: create_server(("127.0.0.1", address[1])))

    http_server.find_port = find_port


def _log_in_as(users: Mapping[str, str]) -> None:
    """Adds the hosts' users to all of Horovod's ssh commands."""
    from horovod.runner.util import remote

    original = remote.get_ssh_command

    def get_ssh_command(command: str, host: str, *args: object, **kwargs: object) -> object:
        login = f"{users[host]}@{host}" if host in users else host
        return original(command, login, *args, **kwargs)

    remote.get_ssh_command = get_ssh_command


def _hide_environ(users: Mapping[str, str]) -> None:
    """Moves the variables that Horovod forwards from the ranks' commands to the stdin of ssh."""
    from horovod.runner import gloo_run
    from horovod.runner.common.util.env import is_exportable

    names = [name for name in os.environ if is_exportable(name)]
    invalid = [name for name in names if not is_shell_name(name)]
    if invalid:
        _log.warning("WARNING: a shell cannot forward these variables: %s.", ", ".join(invalid))
    original_command_fn = gloo_run._slot_info_to_command_fn
    original_remote_command = gloo_run.get_remote_command

    def command_fn(command: str, environ: Mapping[str, str]) -> object:
        settings = {name: value for name, value in environ.items() if os.getenv(name) != value}
        return original_command_fn(command, settings)

    def get_remote_command(quoted_script: str, host: str, **options: object) -> str:
        forwarded = names
        if host in users:
            forwarded = [name for name in names if name not in _ACCOUNT_VARIABLES]
        source = shlex.join([sys.executable, "-c", _PRINT_EXPORTS, *forwarded])
        (script,) = shlex.split(quoted_script)
        ssh = original_remote_command(shlex.quote(with_exports(script)), host, **options)
        return f"{source} | {ssh}"

    gloo_run._slot_info_to_command_fn = command_fn
    gloo_run.get_remote_command = get_remote_command


if __name__ == "__main__":
    main()
