"""Lists the sockets on which a command and all its descendants listen."""

import contextlib
import ipaddress
import subprocess
import time

import psutil


def listening_sockets(pid):
    """Returns the program, address and port of each listener in a process tree."""
    found = set()
    with contextlib.suppress(psutil.NoSuchProcess):
        root = psutil.Process(pid)
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                for connection in process.net_connections("tcp"):
                    if connection.status == psutil.CONN_LISTEN:
                        found.add((process.name(), *connection.laddr))
    return found


def watch_listeners(command, timeout_s=300, **options):
    """Runs a command, which must succeed, and returns all listeners that were seen meanwhile."""
    seen = set()
    end_s = time.monotonic() + timeout_s
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, **options) as process:
        try:
            while process.poll() is None:
                assert time.monotonic() < end_s
                seen |= listening_sockets(process.pid)
                time.sleep(0.05)
        finally:
            process.terminate()
    assert process.returncode == 0
    return seen


def beyond_loopback(listeners):
    return {each for each in listeners if not _is_loopback(ipaddress.ip_address(each[1]))}


def _is_loopback(address):
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
