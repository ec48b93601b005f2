"""What a job loses to preemption, what outlives its launcher, and what malformed messages cost it.

All on this machine.

    python benchmarks/preemption.py                      everything, about 9 minutes
    python benchmarks/preemption.py mpirun orphans       some parts; the results of the others are kept

Under each launcher, one training is preempted 20 times, by SIGTERM to `tfdist run` or to one rank.
The delays are seeded; the steps that they hit depend on the machine.
"""

import contextlib
import functools
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import tempfile
import time
from types import SimpleNamespace

import numpy as np
import psutil
from common import draw_bars, RESULTS, write

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))

from tests.cli.test_run import TFDIST
from tests.cli.test_signals import is_alive, wait_until
from tests.comm.backends.tcp.test_listener import send_malformed
from tests.harness import launch_environ
from tests.preemption.jobs import run_job, started

LAUNCHERS = ("mpirun", "horovodrun", "tensorflow")
MOMENTS = 20
EPOCHS = 36
STEPS = 12
TRAIN = """
pathlib.Path(f"pid{{rank}}").write_text(str(os.getpid()))
model, steps = create(keras.layers.Dense(8, "tanh"), keras.layers.Dropout(0.1)), open(f"steps{{rank}}", "ab", 0)
model.compile("adam", "mse")
count = LambdaCallback(on_train_batch_end=lambda batch, logs: (steps.write(b"."), time.sleep({pause_s})))
data = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).shuffle(96, seed=1).batch(8, drop_remainder=True)
callbacks = [CheckpointAndResume("saved", every_epochs=1000), count]
model.fit(data, epochs={epochs}, validation_data=(x, x[:, :1]), shuffle=False, verbose=0, callbacks=callbacks)
np.save(f"weights{{rank}}", np.concatenate([each.ravel() for each in model.get_weights()]))
"""
STUBBORN = (
    "import os, signal, time; signal.signal(15, signal.SIG_IGN); open(f'{os.getpid()}.pid', "
    "'w'); time.sleep(120)"
)
LISTEN = """
mesh, steps = strategy.extended.runner.recovery.members.mesh, open(f"steps{rank}", "ab", 0)
pathlib.Path(f"mesh{rank}").write_text(f"{os.getpid()} {mesh.own_port()} {mesh._job} {mesh._secret.decode()}")
count = LambdaCallback(on_train_batch_end=lambda batch, logs: steps.write(b"."))
create().fit(tf.data.Dataset.from_tensors((x, x[:, :1])).repeat(), steps_per_epoch=10**9, verbose=0, callbacks=[count])
"""


def steps_in(folder: pathlib.Path) -> int:
    return (folder / "steps0").stat().st_size if (folder / "steps0").exists() else 0


def preempt(launcher: str, folder: pathlib.Path) -> dict:
    options = f"{launcher} -np 2"
    rng = random.Random(launcher)
    stops = []
    for _ in range(MOMENTS):
        before = steps_in(folder)
        target = rng.choice(["launcher", "launcher", "0", "1"])
        with started(folder, options, TRAIN.format(pause_s=0.03, epochs=EPOCHS)) as job:
            wait_until(
                lambda before=before, job=job: steps_in(folder) > before or job.poll() is not None
            )
            if job.poll() is not None:
                sys.exit((folder / "log").read_text())
            time.sleep(rng.uniform(0, 0.4))
            os.kill(
                job.pid if target == "launcher" else int((folder / f"pid{target}").read_text()),
                signal.SIGTERM,
            )
            start_s = time.monotonic()
            code = job.wait(40)
        stops.append(
            {
                "target": target,
                "step": steps_in(folder),
                "code": code,
                "exit_s": round(time.monotonic() - start_s, 2),
            }
        )
        print(launcher, stops[-1], flush=True)
    (undisturbed := folder / "undisturbed").mkdir()
    for each in (folder, undisturbed):
        code, output = run_job(each, options, TRAIN.format(pause_s=0, epochs=EPOCHS))
        if code != 0:
            sys.exit(output)
    difference = np.abs(
        np.load(folder / "weights0.npy") - np.load(undisturbed / "weights0.npy")
    ).max()
    return {
        "steps_lost": steps_in(folder) - EPOCHS * STEPS,
        "largest_weight_difference": float(difference),
        "stops": stops,
    }


def orphans(folder: pathlib.Path) -> dict:
    """With plain starts, since a forked script dies with its proxy.

    Both ranks ignore SIGTERM, and one is stopped.
    """
    found = {}
    for launcher in LAUNCHERS:
        for number in (signal.SIGTERM, signal.SIGKILL):
            argv = [
                *TFDIST,
                "run",
                "-np",
                "2",
                "--grace-period",
                "1",
                "--launcher",
                launcher,
                "-c",
                STUBBORN,
            ]
            with subprocess.Popen(
                argv, cwd=folder, env=launch_environ(folder), stderr=subprocess.DEVNULL
            ) as job:
                wait_until(lambda: len(list(folder.glob("*.pid"))) == 2)
                files = list(folder.glob("*.pid"))
                processes = psutil.Process(job.pid).children(recursive=True)
                os.kill(int(files[0].stem), signal.SIGSTOP)
                job.send_signal(number)
                start_s = time.monotonic()
                while (
                    left := list(filter(is_alive, processes))
                ) and time.monotonic() - start_s < 30:
                    time.sleep(0.05)
                after_s = round(time.monotonic() - start_s, 1)
                found[f"{launcher}, {number.name}"] = {
                    "processes": len(processes),
                    "left": len(left),
                    "after_s": after_s,
                }
                for process in left:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.kill()
            for file in files:
                file.unlink()
    return found


def malformed(folder: pathlib.Path) -> dict:
    """Sends 10,000 to rank 0 of an elastic job, which parses the most; rank 1 gets none, for
    comparison.
    """
    with started(folder, "tensorflow -np 2 --min-np 2", LISTEN) as job:
        wait_until(lambda: steps_in(folder) > 500)
        (pid, port, number, key), (other, *_) = (
            (folder / f"mesh{rank}").read_text().split() for rank in range(2)
        )

        def measure() -> dict:
            sizes = [
                round(psutil.Process(int(each)).memory_info().rss / 1e6, 2) for each in (pid, other)
            ]
            return {
                "steps": steps_in(folder),
                "resident_mb": sizes,
                "open_files": psutil.Process(int(pid)).num_fds(),
            }

        before = measure()
        mesh = SimpleNamespace(
            rank=0,
            _listener=SimpleNamespace(port=int(port)),
            _job=int(number),
            _secret=key.encode(),
        )
        send_malformed(mesh, 10_000)
        after = measure()
        wait_until(lambda: steps_in(folder) > after["steps"] + 100)
        job.terminate()
        return {"before": before, "after": after, "code_at_sigterm": job.wait(30)}


def main() -> None:
    parts = {
        **{each: functools.partial(preempt, each) for each in LAUNCHERS},
        "orphans": orphans,
        "malformed": malformed,
    }
    file = RESULTS / "preemption.json"
    results = json.loads(file.read_text())["parts"] if file.exists() else {}
    for name in sys.argv[1:] or parts:
        with tempfile.TemporaryDirectory() as folder:
            results[name] = parts[name](pathlib.Path(folder))
        print(
            name, {key: value for key, value in results[name].items() if key != "stops"}, flush=True
        )
        picture = write("preemption", {"parts": results})
    if longest := {
        each: max(stop["exit_s"] for stop in results[each]["stops"])
        for each in LAUNCHERS
        if each in results
    }:
        draw_bars(
            picture,
            "From SIGTERM to the exit of tfdist run",
            "seconds",
            {"longest of 20; a tiny model, 2 ranks": longest},
        )


if __name__ == "__main__":
    main()
