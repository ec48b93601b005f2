"""Does SpecTrain with micro-batches converge at 8 stages, and is it faster than GPipe with as many?

    python benchmarks/pipeline_depth.py                       about 20 minutes
    python benchmarks/pipeline_depth.py text --seeds 3 4      a part; the file keeps the others

Accuracy: the 8-layer network and both tasks of examples/ablations.py, against the plain model.
Speed: both schedules take turns, an epoch each, with as many micro-batches as stages; the median of
7. Stages that share cores leave none idle during a flush, so one setting simulates a device for
each stage: its passes sleep. Writes results/pipeline_depth.json and pipeline_depth_speed.json.
"""

import argparse
import contextlib
import fcntl
import json
import pathlib
import statistics
import sys
import time

import common
import keras
import numpy as np
import tensorflow as tf
from pipeline import Watch
from profiles import profile_fit

from tfdist import HierarchicalStrategy
from tfdist.pipeline import PipelineModel

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "examples"))
import ablations

STAGES = 8
REPEATS = 7
FORWARD_S = 0.002
SETTINGS = {  # stages, width, batch size, steps of an epoch
    "narrow": (STAGES, 128, 128, 60),
    "wide": (STAGES, 512, 512, 12),
    "simulated": (STAGES, 16, 128, 12),
    "two-stages": (2, 512, 512, 12),
}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("parts", nargs="*", default=[*ablations.TASKS, *SETTINGS])
    parser.add_argument("--seeds", nargs="+", type=int, default=range(5))
    options = parser.parse_args()
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(
        STAGES if SETTINGS.keys() & set(options.parts) else 1
    )
    logical = [tf.config.LogicalDeviceConfiguration()] * STAGES
    tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], logical)
    for part in options.parts:
        if part in SETTINGS:
            save("speed", part, measure_speed(*SETTINGS[part], sleeps=part == "simulated"))
            continue
        task = ablations.TASKS[part]()
        for seed in options.seeds:
            save(
                part,
                f"seed {seed}",
                {side: measure_accuracy(task, seed, side) for side in ("synchronous", "spectrain")},
            )


def save(section: str, key: str, result: dict) -> None:
    print(section, key, result, flush=True)
    # Timings depend on the machine, so they have a file with its own versions.
    name = "pipeline_depth_speed" if section == "speed" else "pipeline_depth"
    with pathlib.Path(__file__).open() as lock:  # parts may run side by side
        fcntl.flock(lock, fcntl.LOCK_EX)
        path = common.RESULTS / f"{name}.json"
        results = json.loads(path.read_text())["results"] if path.exists() else {}
        results.setdefault(section, {})[key] = result
        common.write(name, {"results": results}, f"speed: intra-op 1, inter-op {STAGES}")


def measure_accuracy(task: ablations.Task, seed: int, side: str) -> float:
    keras.utils.set_random_seed(seed)
    model = ablations.network(task, STAGES - 1, width=128)
    if side == "spectrain":  # results do not depend on the devices, and one is the fastest
        model = PipelineModel(
            model, ["CPU:0"] * STAGES, side, balance=[1] * STAGES, async_microbatches=STAGES
        )
    ablations.annealed(task, ablations.momentum(0.01), ablations.BATCH // 2, model=model)
    return round(100 * model.evaluate(*task.test, batch_size=1000, verbose=0)[1], 2)


@keras.saving.register_keras_serializable()
class Sleeping(keras.layers.Dense):
    """Takes `FORWARD_S` forward and twice that backward, without a core."""

    def call(self, x: tf.Tensor) -> tf.Tensor:
        def delayed(tensor: tf.Tensor, seconds: float) -> tf.Tensor:
            output = tf.numpy_function(
                lambda array: time.sleep(seconds) or array, [tensor], tensor.dtype, stateful=False
            )
            return tf.ensure_shape(output, tensor.shape)

        return tf.custom_gradient(
            lambda y: (delayed(y, FORWARD_S), lambda dy: delayed(dy, 2 * FORWARD_S))
        )(super().call(x))


def measure_speed(stages: int, width: int, batch: int, steps: int, *, sleeps: bool) -> dict:
    x = np.random.default_rng(0).normal(size=(batch * steps, width)).astype("float32")
    options = tf.data.Options()
    options.autotune.enabled = False
    dataset = tf.data.Dataset.from_tensor_slices((x, x)).batch(batch).cache().with_options(options)
    scope = contextlib.nullcontext
    if sleeps:  # in a Python function, which tfdist cannot prove to keep samples apart
        scope = HierarchicalStrategy(pipelined=True, loss_reduction="mean").scope
    models = {}
    watch = Watch()
    for schedule, argument in (("gpipe", "microbatches"), ("spectrain", "async_microbatches")):
        layers = [
            (Sleeping if sleeps else keras.layers.Dense)(width, activation="tanh")
            for _ in range(STAGES)
        ]
        plain = keras.Sequential([keras.Input((width,)), *layers])
        with scope():
            models[schedule] = PipelineModel(
                plain, stages, schedule, balance=[STAGES // stages] * stages, **{argument: stages}
            )
            models[schedule].compile(ablations.momentum(0.01), "mse")
        models[schedule].fit(dataset, shuffle=False, verbose=0)
    rates: dict[str, list[int]] = {schedule: [] for schedule in models}
    for repeat in range(REPEATS):
        for schedule in sorted(models, reverse=bool(repeat % 2)):
            models[schedule].fit(dataset, shuffle=False, verbose=0, callbacks=[watch])
            rates[schedule].append(round(len(x) / watch.epoch_s))
    ratio = statistics.median(rates["spectrain"]) / statistics.median(rates["gpipe"])
    result = {
        "stages": stages,
        "width": width,
        "batch": batch,
        "samples_per_s": rates,
        "ratio": round(ratio, 3),
    }
    return result | {
        "profile": {
            schedule: profile_fit(model, steps, dataset, epochs=4)
            for schedule, model in models.items()
        }
    }


if __name__ == "__main__":
    main()
