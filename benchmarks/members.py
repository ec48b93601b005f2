"""How long does training stand still when members of `tfdist member` are lost?

    python benchmarks/members.py               about 12 minutes; needs root
    python benchmarks/members.py --repeats 1   to see that it works

Three members, and five, each on a test host of its own (tests/netlab.py), train a small model.
Either the one that leads by Raft is killed with its process, or a minority is cut off: one of
three, or two of five. Told are the seconds until the others have finished their next step, and how
many steps those did alone that were cut off.

Writes benchmarks/results/members.json and .png.
"""

import argparse
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

import common
import hosts

KEY = "secret"
PORT = 7000
PATIENCE_S = 120
EVENTS = ("the leader is killed", "a minority is cut off")
SCRIPT = """
import os, sys, time
import keras, numpy as np, tfdist
strategy = tfdist.distribute()
log = open(os.environ["STEPS"], "a", buffering=1)
class Note(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        print(time.time(), strategy.size, file=log)
        time.sleep(0.02)
model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(np.ones((64, 8)), np.ones(64), batch_size=16, epochs=100000, verbose=0, callbacks=[Note()])
"""


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Kills and cuts off members, and waits for the others."
    )
    parser.add_argument("--repeats", type=int, default=7)
    options = parser.parse_args()
    pauses: dict[str, dict[str, list[float]]] = {}
    for _ in range(options.repeats):
        for size in (3, 5):
            for event in EVENTS:
                pause_s, steps = measure(size, event)
                pauses.setdefault(f"{size} members", {}).setdefault(event, []).append(pause_s)
                print(
                    f"{size} members, {event}: {pause_s:.2f} s; those cut off did {steps} steps "
                    "without them",
                    flush=True,
                )
    medians = {
        size: {event: statistics.median(found) for event, found in each.items()}
        for size, each in pauses.items()
    }
    path = common.write("members", {"pause_s": medians, "pauses_s": pauses})
    common.draw_bars(
        path,
        "Members without a launcher",
        "seconds until the majority has done its next step",
        medians,
    )


def measure(size: int, event: str) -> tuple[float, int]:
    """The seconds until the others go on, and the steps that members did alone which were cut
    off.
    """
    with hosts.make_lab(size) as lab, tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        (folder / "train.py").write_text(SCRIPT)
        peers = [f"{host}:{PORT}" for host in lab.hosts]
        members = [start(lab, folder, peers, number) for number in range(size)]
        wait_for(folder, size, 0.0, steps=20)
        if event == EVENTS[0]:
            lost = [peers.index(leader(lab, peers))]
        else:
            lost = list(range(size - size // 2, size))
        since_s = time.time()
        for number in lost:
            members[number].kill() if event == EVENTS[0] else lab.cut(number)
        next_s = wait_for(folder, size - len(lost), since_s, steps=20)
        # The step that was under way has the gradients of all.
        alone = [
            ranks
            for number in lost
            for moment, ranks in steps_of(folder / f"{number}.steps")
            if ranks < size
        ]
        return next_s - since_s, len(alone)


def start(lab: hosts.Lab, folder: pathlib.Path, peers: list[str], number: int) -> subprocess.Popen:
    environ = {
        **os.environ,
        "TFDIST_KEY": KEY,
        "XDG_STATE_HOME": str(folder / "state"),
        "STEPS": str(folder / f"{number}.steps"),
    }
    words = [
        str(pathlib.Path(sys.executable).parent / "tfdist"),
        "member",
        "--peers",
        ",".join(peers),
        "--address",
        peers[number],
        "train.py",
    ]
    with open(folder / f"{number}.log", "w") as output:
        return subprocess.Popen(
            lab.command(words, number), cwd=folder, env=environ, stdout=output, stderr=output
        )


def leader(lab: hosts.Lab, peers: list[str]) -> str:
    """Who leads by Raft, as its own tool says."""
    words = [
        str(pathlib.Path(sys.executable).parent / "syncobj_admin"),
        "-conn",
        peers[0],
        "-pass",
        KEY,
        "-status",
    ]
    status = subprocess.run(lab.command(words), capture_output=True, text=True, check=True).stdout
    return next(line.split()[-1] for line in status.splitlines() if line.startswith("leader:"))


def wait_for(folder: pathlib.Path, size: int, since_s: float, steps: int) -> float:
    """When so many ranks had done their first step, of several."""
    end_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < end_s:
        found = sorted(
            moment
            for log in folder.glob("*.steps")
            for moment, ranks in steps_of(log)
            if ranks == size
        )
        if len([moment for moment in found if moment > since_s]) > steps * size:
            return next(moment for moment in found if moment > since_s)
        time.sleep(0.05)
    raise RuntimeError(
        "No step. " + "\n".join(log.read_text()[-1500:] for log in sorted(folder.glob("*.log")))
    )


def steps_of(log: pathlib.Path) -> list[tuple[float, int]]:
    """When each step ended, and among how many ranks."""
    whole = log.read_text().split("\n")[:-1] if log.exists() else []
    return [(float(line.split()[0]), int(line.split()[1])) for line in whole]


if __name__ == "__main__":
    main()
