"""How the processes of a job prove to each other that they belong to it.

Each process chooses the method from its own launch settings. The method is never negotiated, since
an intruder could then ask for the weakest one. Processes that choose different methods refuse each
other.
"""

import enum
from collections.abc import Mapping

from tfdist.cluster.key_file import home_key, temporary_key
from tfdist.cluster.launch import KEY, Launch, secret
from tfdist.cluster.variables import is_loopback
from tfdist.errors import LaunchError

TRUSTED_NETWORK = "trusted-network"
"""The value of TFDIST_KEY that declares the network trusted: a key that everybody knows."""

_KUBERNETES = (
    "run `kubectl create secret generic tfdist --from-literal=key=$(openssl rand -hex 32)`, and "
    f"add `{{name: {KEY}, valueFrom: {{secretKeyRef: {{name: tfdist, key: key}}}}}}` to the "
    "container's `env`"
)
_SLURM = f"put `export {KEY}=$(openssl rand -hex 32)` before `srun`"
_PLATFORMS = {
    "SageMaker": f'pass `environment={{"{KEY}": secrets.token_hex(32)}}` to the estimator',
    "SkyPilot": f"pass `--env {KEY}=$(openssl rand -hex 32)` to `sky launch`",
}
_ELSEWHERE = f"run `openssl rand -hex 32` once, and `export {KEY}=` its output on every node"


class Method(enum.Enum):
    """What a process must show to be admitted."""

    GIVEN_KEY = enum.auto()  # TFDIST_KEY, from the user or from our launcher
    HOME_KEY = enum.auto()  # the key file in the home folder
    TEMPORARY_KEY = enum.auto()  # the key file in the machine's temporary folder
    LISTED_HOST = enum.auto()  # the address of one of the job's hosts


def choose_methods(launch: Launch, environ: Mapping[str, str]) -> tuple[Method, ...]:
    """Returns the authentication methods that suit a job, in order of preference.

    The job uses the first method that is available.

    Example:
        >>> launch = Launch("TF_CONFIG", 0, 2, "tcp", (), addresses=("a:2222", "b:2222"))
        >>> [method.name for method in choose_methods(launch, {"SLURM_JOB_ID": "7"})]
        ['HOME_KEY']
    """
    if secret(environ):
        return (Method.GIVEN_KEY,)
    hosts = set(launch.listed_hosts)
    if len(hosts) == 1 or all(map(is_loopback, hosts or [launch.master.rpartition(":")[0]])):
        return (Method.HOME_KEY, Method.TEMPORARY_KEY)
    if _is_on_slurm(launch, environ):
        # Other users log in to the same hosts, and their homes are usually shared.
        return (Method.HOME_KEY,)
    if hosts:
        return (Method.LISTED_HOST,)
    return () if _is_on_kubernetes(launch, environ) else (Method.HOME_KEY,)


def find_key(launch: Launch, environ: Mapping[str, str]) -> str:
    """Returns the key that each process of the job must prove that it knows.

    Returns "" if the job uses no key, and admits processes by the addresses of their hosts.

    Raises:
        LaunchError: If no method is available, or the key file is not private.
    """
    problems: list[str] = []
    for method in choose_methods(launch, environ):
        if method is Method.GIVEN_KEY:
            return secret(environ)
        if method is Method.LISTED_HOST:
            return ""
        try:
            return home_key(environ) if method is Method.HOME_KEY else temporary_key()
        except OSError as error:
            problems.append(str(error))
    raise LaunchError(
        "This job cannot tell its own processes from strangers, since they share no key. "
        f"{how_to_set_key(launch, environ)}",
        launcher=launch.launcher,
        **({"key_file": problems} if problems else {}),
    )


def wrong_key_error(launch: Launch, environ: Mapping[str, str], peer: str) -> LaunchError:
    """Returns the error to raise when `peer`, another process, has refused this process's key."""
    if secret(environ):
        cause = f"{KEY} differs between them, or is not set there"
    elif Method.HOME_KEY in choose_methods(launch, environ):
        cause = f"they do not share a home folder with its key file, or {KEY} is set only there"
    else:
        cause = f"{KEY} is not set here"
    return LaunchError(
        f"Another process of the job has a different key: {cause}. "
        f"{how_to_set_key(launch, environ)}",
        peer=peer,
    )


def how_to_set_key(launch: Launch, environ: Mapping[str, str]) -> str:
    """Returns the sentences that say how to give all processes a key on this platform."""
    if launch.launcher in _PLATFORMS:
        steps = _PLATFORMS[launch.launcher]
    elif _is_on_slurm(launch, environ):
        steps = _SLURM
    elif _is_on_kubernetes(launch, environ):
        steps = _KUBERNETES
    else:
        steps = _ELSEWHERE
    return (
        f"Set {KEY} to the same secret for all processes: {steps}. If you trust everybody who can "
        f"reach the nodes, set {KEY}={TRUSTED_NETWORK} instead."
    )


def _is_on_slurm(launch: Launch, environ: Mapping[str, str]) -> bool:
    return launch.is_srun or "SLURM_JOB_ID" in environ


def _is_on_kubernetes(launch: Launch, environ: Mapping[str, str]) -> bool:
    return launch.launcher == "Kubeflow" or "KUBERNETES_SERVICE_HOST" in environ
