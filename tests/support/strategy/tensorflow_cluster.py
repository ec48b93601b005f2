"""A job without a launcher, and a check that a rank exits when its peer dies."""

import contextlib
import json
import subprocess
import sys

from tests.support.harness import launch_environ
from tfdist.cluster.launch import COLLECTIVES
from tfdist.comm.backends.tcp.ports import free_ports

# Each line of input starts an all-reduce, with no barrier before it.
SCRIPT = """
import os, signal, sys, threading
import tensorflow as tf
import tfdist

def work():
    strategy = tfdist.distribute()
    assert "host memory" not in strategy.gradient_path
    backend = strategy.extended.group._executor._backend
    step = tf.function(lambda: backend.all_reduce([tf.ones([2])], "step"), autograph=False)
    while sys.stdin.readline():
        print(int(tf.nest.flatten(step())[0][0]), flush=True)

if sys.argv[1] == "handler and thread":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(42))
    thread = threading.Thread(target=work)
    thread.start()
    while thread.is_alive():
        thread.join(0.1)
else:
    work()
"""


@contextlib.contextmanager
def job(folder, *modes):
    """Ranks that have taken a step, without a launcher that would end them."""
    cluster = {"worker": [f"127.0.0.1:{port}" for port in free_ports(len(modes))]}
    with contextlib.ExitStack() as stack:
        ranks = []
        for index, mode in enumerate(modes):
            config = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}})
            environ = launch_environ(folder) | {COLLECTIVES: "device", "TF_CONFIG": config}
            command = [sys.executable, "-c", SCRIPT, mode]
            ranks.append(
                stack.enter_context(
                    subprocess.Popen(
                        command, 0, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE
                    )
                )
            )
            stack.callback(ranks[-1].kill)
        step(ranks)
        yield ranks


def step(ranks):
    for rank in ranks:
        rank.stdin.write(b"\n")
    assert [rank.stdout.readline() for rank in ranks] == [b"2\n", b"2\n"]


def check_survivor_exits(tmp_path, victim):
    with job(tmp_path, "plain", "plain") as ranks:
        ranks[victim].kill()
        ranks[victim].wait()
        survivor = ranks[1 - victim]
        survivor.stdin.write(b"\n")
        assert survivor.wait(30) == 1
