"""When is the wire idle while gradients are summed?

    sudo python benchmarks/idle.py

The sum of `allreduce.py` between two test hosts at 1 Gbit/s, over MPI and over Horovod. Every half
millisecond, the bytes that have left the first host are read. Printed is, for a step, how long the
wire was less than half busy, and in how many pauses. Writes benchmarks/results/idle.json and .png.
"""

import pathlib
import subprocess
import sys

import allreduce
import common
import hosts
import numpy as np

SIDES = ("tfdist-mpi", "tfdist-horovod")
RATE_MBIT = 1000
STEPS = 3
WINDOW_S = 0.002
SAMPLE = """
import time
source = open("/sys/class/net/eth0/statistics/tx_bytes", "rb", buffering=0)
while True:
    source.seek(0)
    print(time.perf_counter(), int(source.read()))
    time.sleep(0.0005)
"""


def main() -> None:
    found = {side: watch(side) for side in SIDES}
    for side, each in found.items():
        idle = (
            f"idle for {each['idle_ms']:.0f} ms of {each['step_ms']:.0f}, in {each['pauses']:.1f} "
            "pauses"
        )
        print(
            f"{side:15} {idle}; the longest: "
            f"{', '.join(f'{pause_ms:.0f}' for pause_ms in each['pauses_ms'][:5])} ms"
        )
    panels = {
        side: {"idle": each["idle_ms"], "a step": each["step_ms"]} for side, each in found.items()
    }
    common.draw_bars(
        common.write("idle", {"found": found}),
        "The wire in a sum of 102 MB at 1 Gbit/s",
        "ms",
        panels,
    )


def watch(side: str) -> dict:
    """Runs the side while its wire is sampled."""
    with hosts.make_lab(2, RATE_MBIT) as lab:
        environ = hosts.environ(lab)
        file = pathlib.Path(lab.environ()["TMPDIR"]) / "samples"
        with file.open("w") as samples:
            subprocess.Popen(lab.command([sys.executable, "-c", SAMPLE]), stdout=samples)
            # Ends what samples, too.
            lab.run(allreduce.command(lab, side, allreduce.__file__), 300, environ)
        lines = file.read_text().splitlines()[:-1]
    return count_pauses(*np.array([line.split() for line in lines], float).T)


def count_pauses(times_s: np.ndarray, sent_bytes: np.ndarray) -> dict:
    """Of the last steps, means a step."""
    windows_s = np.arange(times_s[0], times_s[-1], WINDOW_S)
    sent = np.interp(windows_s, times_s, sent_bytes)
    busy = np.diff(sent) / WINDOW_S / (RATE_MBIT * 1e6 / 8)
    end = np.flatnonzero(busy > 0.5)[-1]
    begin = np.searchsorted(sent, sent[end + 1] - STEPS * allreduce.gradient_bytes())
    idle = np.concatenate([[False], busy[begin : end + 1] < 0.5, [False]])
    edges = np.flatnonzero(np.diff(idle))
    pauses_ms = 1000 * WINDOW_S * (edges[1::2] - edges[::2])
    return {
        "step_ms": 1000 * WINDOW_S * (end + 1 - begin) / STEPS,
        "idle_ms": float(pauses_ms.sum()) / STEPS,
        "pauses": len(pauses_ms) / STEPS,
        "pauses_ms": sorted(pauses_ms.tolist(), reverse=True),
    }


if __name__ == "__main__":
    main()
