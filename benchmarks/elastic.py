"""What does it cost to lose a rank, to win one, and to be ready for it?

    python benchmarks/elastic.py                       about 6 minutes
    python benchmarks/elastic.py --repeats 1           to see that it works

Three ranks train a model of 102 MB. One is killed by SIGKILL in each of six places of a step;
another comes, and joins. Told are the seconds from the kill to the next step that is finished, the
part of them until the others have noticed, and how long they wait for the one that joins, less a
step. In the end the weights are compared with those of a run that was left alone.

What it costs when nothing fails: two ranks with elastic=True and two without take turns, an epoch
each, by Adam and by SGD with momentum. The old values of variables are held until a step is over:
SGD with momentum needs new memory for them, Adam does not.

Writes benchmarks/results/elastic.json and .png.
"""

import argparse
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time

import common
import numpy as np

KILL_POINTS = ("forward", "sending", "update", "metric", "callback", "between steps")
FEATURES = 1000
WIDTHS = (5000, 4000)
BATCH = 16
COOLDOWN_S = 5.0
STEPS = 4


def main() -> None:
    parser = argparse.ArgumentParser(description="Kills ranks, and lets others join.")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--launch", help=argparse.SUPPRESS)
    parser.add_argument("--optimizer", default="SGD", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.launch:
        launch(options.launch)
    elif options.worker in ("elastic", "plain"):
        take_turns(options)
    elif options.worker:
        train(pathlib.Path(options.worker))
    else:
        measure(options)


def measure(options: argparse.Namespace) -> None:
    costs = {name: time_epochs(name, options) for name in ("Adam", "SGD")}
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        events = disturb(folder)
        difference = compare_with_one_process(folder)
    medians = {
        name: {kind: statistics.median(times) for kind, times in by_kind.items()}
        for name, by_kind in costs.items()
    }
    results = {"events": events, "weights": difference, "step_s": medians, "steps_s": costs}
    results["cost"] = {
        name: by_kind["elastic"] / by_kind["plain"] for name, by_kind in medians.items()
    }
    report(results)
    path = common.write("elastic", results, "one a rank")
    panels = {
        "until the next step is done": {event["place"]: event["pause_s"] for event in events},
        "while another one joins": {event["place"]: event["join_s"] for event in events},
    }
    common.draw_bars(path, "Of three ranks, one is killed, and another comes", "seconds", panels)


def report(results: dict) -> None:
    print(f"{'killed in':16}{'noticed':>9}{'next step':>11}{'joined':>9}")
    for event in results["events"]:
        times = f"{event['noticed_s']:8.2f}s{event['pause_s']:10.2f}s{event['join_s']:8.2f}s"
        print(f"{event['place']:16}{times}")
    print(f"\nweights differ from one process's by {results['weights']:.1e}")
    for name, cost in results["cost"].items():
        print(
            f"{name}: a step when nothing fails takes {cost:.3f} x as long as without elastic=True"
        )


def make_model(look=lambda: None):
    """Of 102 MB; `look` is called in each forward pass."""
    import keras

    class Dense(keras.layers.Dense):
        def call(self, inputs):
            look()
            return super().call(inputs)

    keras.utils.set_random_seed(0)
    hidden = [Dense(width, "relu") for width in WIDTHS]
    model = keras.Sequential([keras.Input((FEATURES,)), *hidden, keras.layers.Dense(10)])
    x = np.random.default_rng(0).normal(size=(BATCH * STEPS, FEATURES)).astype("float32")
    return model, x, (x[:, :10].argmax(1)).astype("int32")


def use_one_thread() -> None:
    import tensorflow as tf

    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(2)


# The cost when nothing fails ----------------------------------------------------------------------


def time_epochs(optimizer: str, options: argparse.Namespace) -> dict[str, list[float]]:
    """Seconds a step, of epochs in turns; the first, in which much is traced, is left out."""
    arguments = ("--optimizer", optimizer, "--repeats", str(options.repeats))
    jobs = {
        kind: common.start_ranks(2, __file__, "--worker", kind, *arguments)
        for kind in ("elastic", "plain")
    }
    step_times: dict[str, list[float]] = {kind: [] for kind in jobs}
    try:
        for repeat in range(options.repeats + 1):
            for kind in sorted(jobs, reverse=bool(repeat % 2)):
                for rank in jobs[kind]:
                    rank.stdin.write("go on\n")
                    rank.stdin.flush()
                times_s = [float(rank.stdout.readline()) for rank in jobs[kind]]
                step_times[kind] += [max(times_s) / STEPS] if repeat else []
    finally:
        for rank in [rank for job in jobs.values() for rank in job]:
            rank.kill()
            rank.wait()
    return step_times


def take_turns(options: argparse.Namespace) -> None:
    """Trains an epoch for each line that comes in, and prints what it took."""
    import keras

    import tfdist

    class Turns(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            sys.stdin.readline()
            self.begun_s = time.perf_counter()

        def on_epoch_end(self, epoch, logs=None):
            print(time.perf_counter() - self.begun_s, flush=True)

    use_one_thread()
    tfdist.distribute(elastic=options.worker == "elastic")
    model, x, y = make_model()
    optimizers = {
        "Adam": keras.optimizers.Adam(1e-4),
        "SGD": keras.optimizers.SGD(0.001, momentum=0.9),
    }
    model.compile(
        optimizers[options.optimizer], keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    )
    model.fit(x, y, batch_size=BATCH, epochs=options.repeats + 1, verbose=0, callbacks=[Turns()])


# Ranks that are killed ----------------------------------------------------------------------------


def launch(folder: str) -> None:
    """The launcher; a host rests as long after each failure."""
    from tfdist.cli import host_pool, workers

    # The next one starts when the others train again: on 2 cores they would wait for its imports.
    host_pool.HostPool.note_failure = lambda self, host, now_s: self.cooldown_until_s.update(
        {host: now_s + COOLDOWN_S}
    )
    arguments = [sys.executable, __file__, "--worker", folder]
    sys.argv[1:] = ["-np", "3", "--min-np", "1", "--max-np", "3", *arguments]
    sys.exit(workers.main())


def disturb(folder: pathlib.Path) -> list[dict]:
    """Kills one of three ranks at each point of a step, waiting for its replacement each time."""
    events = []
    with subprocess.Popen([sys.executable, __file__, "--launch", str(folder)]) as process:
        for kill_point in KILL_POINTS:
            steps = wait_for(
                folder,
                process,
                lambda steps: len(steps) > 5 and all(ranks == 3 for _, ranks, _ in steps[-5:]),
            )
            alive = [
                file for file in folder.glob("*.steps") if time.time() - file.stat().st_mtime < 5
            ]
            write(folder / "victim", f"{max(int(file.stem) for file in alive)} {kill_point}")
            steps = wait_for(
                folder,
                process,
                lambda steps: (folder / "killed").exists() and joined(steps, killed(folder)),
            )
            events.append(
                {
                    "place": kill_point,
                    **times(steps, killed(folder), float((folder / "noticed").read_text())),
                }
            )
            (folder / "killed").unlink()
        write(folder / "end", str(steps[-1][2] + 2))
    return events


def compare_with_one_process(folder: pathlib.Path) -> float:
    """The greatest difference of any weight."""
    disturbed = load(folder)
    subprocess.run([sys.executable, __file__, "--worker", str(folder)], check=True)
    return max(
        float(abs(mine - theirs).max())
        for mine, theirs in zip(disturbed, load(folder), strict=True)
    )


def load(folder: pathlib.Path) -> list[np.ndarray]:
    with np.load(folder / "weights.npz") as file:
        return [file[name] for name in file.files]


def write(path: pathlib.Path, text: str) -> None:
    """Whole, or not at all; several ranks may write it at once."""
    mine = path.with_suffix(f".{os.getpid()}")
    mine.write_text(text)
    mine.rename(path)


def killed(folder: pathlib.Path) -> float:
    return float((folder / "killed").read_text())


def joined(steps: list, killed_s: float) -> bool:
    return (
        len({ranks for moment, ranks, _ in steps if moment > killed_s} & {2, 3}) == 2
        and steps[-1][1] == 3
    )


def times(steps: list, killed_s: float, noticed_s: float) -> dict[str, float]:
    """Returns the surviving ranks' times to recover, to detect the failure and to admit a rank."""
    moments = [moment for moment, _, _ in steps]
    first = next(index for index, moment in enumerate(moments) if moment > noticed_s)
    third = next(index for index in range(first + 1, len(steps)) if steps[index][1] == 3)
    usual_s = statistics.median(np.diff(moments[first:third])) if third - first > 1 else 0.0
    join_s = moments[third] - moments[third - 1] - usual_s
    return {
        "pause_s": moments[first] - killed_s,
        "noticed_s": noticed_s - killed_s,
        "join_s": join_s,
    }


def wait_for(folder: pathlib.Path, process: subprocess.Popen, is_so) -> list:
    """The steps of the rank that has done most of them, when something is so."""
    while process.poll() is None:
        steps = read_steps(folder)
        if is_so(steps):
            return steps
        time.sleep(0.05)
    raise RuntimeError(f"The job ended with code {process.returncode}.")


def read_steps(folder: pathlib.Path) -> list[tuple[float, int, int]]:
    """Moment, number of ranks and epoch of each step."""
    texts = [file.read_text() for file in folder.glob("*.steps")]
    records = [
        [line.split() for line in text.splitlines(keepends=True) if line.endswith("\n")]
        for text in texts
    ]
    alive = max(records, key=lambda lines: float(lines[-1][0]) if lines else 0, default=[])
    return [(float(moment), int(ranks), int(epoch)) for moment, ranks, epoch in alive]


def train(folder: pathlib.Path) -> None:
    """What each rank does: it notes its steps, and kills itself where it is told to."""
    import keras
    import tensorflow as tf

    import tfdist
    from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
    from tfdist.comm.backends.tcp.transport import TcpTransport

    use_one_thread()
    strategy = tfdist.distribute()
    number = json.loads(os.environ.get("TF_CONFIG", '{"task": {"index": -1}}'))["task"]["index"]
    log = open(folder / f"{number}.steps", "w", buffering=1)

    def check(kill_point):
        file = folder / "victim"
        text = ""
        with contextlib.suppress(FileNotFoundError):  # the victim removes it
            text = file.read_text()
        if text == f"{number} {kill_point}":
            file.unlink()
            write(folder / "killed", str(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)

    def before(cls, name, kill_point):
        """Looks each time before a method runs, in a graph or not."""
        method = getattr(cls, name)

        def look_first(self, *args, **kwargs):
            check(kill_point) if tf.executing_eagerly() else tf.numpy_function(
                lambda: check(kill_point), [], []
            )
            return method(self, *args, **kwargs)

        setattr(cls, name, look_first)

    agree = ElasticMesh.agree

    def note_and_agree(self, *args, **kwargs):
        if not kwargs.get("admits"):
            write(folder / "noticed", str(time.time()))
        return agree(self, *args, **kwargs)

    ElasticMesh.agree = note_and_agree
    before(TcpTransport, "send", "sending")
    before(keras.optimizers.SGD, "update_step", "update")
    before(keras.metrics.SparseCategoricalAccuracy, "update_state", "metric")

    class Steps(keras.callbacks.Callback):
        epoch = 0

        def on_epoch_begin(self, epoch, logs=None):
            check("between steps")
            self.epoch = epoch

        def on_train_batch_end(self, batch, logs=None):
            print(time.time(), strategy.size, self.epoch, file=log)
            check("callback")

        def on_epoch_end(self, epoch, logs=None):
            # It is told two epochs before, so all ranks have read it.
            end = folder / "end"
            self.model.stop_training = end.exists() and epoch >= int(end.read_text())

    model, x, y = make_model(lambda: tf.numpy_function(lambda: check("forward"), [], []))
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.001, momentum=0.9), loss, metrics=["accuracy"])
    model.fit(x, y, batch_size=BATCH, epochs=100, verbose=0, callbacks=[Steps()])
    if strategy.rank == 0:
        np.savez(folder / "weights.npz", *model.get_weights())


if __name__ == "__main__":
    main()
