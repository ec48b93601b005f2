"""Forks workers from a process that has imported their framework, which saves minutes in a run.

    python -m scaling_sides.fork_server serve SOCKET MODULE...
    python -m scaling_sides.fork_server run SOCKET WORKER_ARGUMENT...

A launcher starts `run`, which lends its environment and its stderr to a forked worker.
"""

import gc
import importlib
import os
import signal
import sys
from multiprocessing.connection import Client, Listener
from multiprocessing.reduction import recv_handle, send_handle

from scaling_sides import worker


def serve(address: str, *modules: str) -> None:
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # or each fork's collector would copy the imported objects
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = Listener(address, "AF_UNIX")
    print("ready", flush=True)
    while True:
        client = listener.accept()
        if not os.fork():
            break
        client.close()

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    log = recv_handle(client)
    os.dup2(log, 1)
    os.dup2(log, 2)
    environ, arguments = client.recv()
    os.environ.update(environ)
    worker.main(*arguments)


def run(address: str, *arguments: str) -> None:
    with Client(address, "AF_UNIX") as server:
        send_handle(server, sys.stderr.fileno(), None)
        server.send((dict(os.environ), arguments))
        server.poll(None)
    sys.exit("The worker has ended.")


if __name__ == "__main__":
    {"serve": serve, "run": run}[sys.argv[1]](*sys.argv[2:])
