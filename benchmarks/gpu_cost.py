"""What a training step costs on GPUs, beside plain Keras at the same batch per GPU.

    .venv-gpu/bin/python benchmarks/gpu_cost.py --hub .venv-hub/bin/python
    .venv-gpu/bin/python benchmarks/gpu_cost.py --models small_conv --sides plain 2x1 --keep dumps

It needs no GPU: it uses the dry-run mode of tests/gpu/emulator, in which XLA and TensorFlow's
allocator are real and large kernels are skipped. Since no values are computed, tfdist's start-up
check is stubbed, gradients count as finite, and the comparison of weights reads zeros. Each token
looks up another row of a sharded table.

The sides `shard_optimizer`, `shard_weights` and `sync_batch_norm` are 2x1 with that option.
The last runs only if it is named. `horovodrun` is tfdist over Horovod's NCCL. `1.4.0` is 2x1 with
that release. `restart` and `plain_restart` are second launches with XLA's persistent cache.

`horovod` is Horovod itself, without tfdist, on Keras 2 with XLA's auto-clustering. Its baseline is
`plain_keras_2`. Both make the gradients of tables dense.

Memory and counts are those of the busiest GPU in a step. Kernel bytes are the mean of rank 0's
GPUs, and cover only XLA's programs. Compilations, CPU time (from `fit`, with HLO dumps) and bytes
to the host between epochs are per process.

In a modelled step, products and convolutions take 30 or 200 ms together, and an all-reduce of the
dense gradients a tenth of that. On two hosts, they take 200 ms, and the all-reduce 5 ms within the
hosts and 80 or 320 ms between them. Other kernels take no time, and the host's time is real. A turn
is five steps. If a side's baseline is named too, their turns alternate; on two hosts it is `flat`.
"""

import argparse
import contextlib
import itertools
import json
import pathlib
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
from gpu_cost_parts import jobs
from gpu_cost_parts.cases import (
    Case,
    Durations,
    KERNELS_MS,
    NETWORKS_MS,
    SIDES,
    WITHIN_HOSTS_MS,
    WORKLOADS,
)

from tools.figures.gpu_cost import gpu_cost, gpu_first_step, gpu_hosts, gpu_step

STORED = common.RESULTS / "gpu_cost.json"
Turn = dict[str, float]
_VERSIONS = ("2x1", "1.4.0")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    models = [name for name in WORKLOADS if not name.startswith("small_")]
    sides = [name for name, side in SIDES.items() if side.hosts == 1]
    sides.remove("sync_batch_norm")
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, default=models)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=sides)
    parser.add_argument("--rounds", type=int, default=7, help="timed turns; 0 only counts")
    parser.add_argument(
        "--kernels-ms", nargs="+", type=float, default=KERNELS_MS, help="on one host"
    )
    parser.add_argument(
        "--within-hosts-ms",
        type=float,
        default=WITHIN_HOSTS_MS,
        help="on two hosts, the time of an all-reduce of the gradients within one",
    )
    parser.add_argument(
        "--networks-ms",
        nargs="+",
        type=float,
        default=NETWORKS_MS,
        help="the same between them, for each network to model",
    )
    parser.add_argument("--hub", default=sys.executable, help="a Python with KerasHub")
    parser.add_argument(
        "--keep",
        type=pathlib.Path,
        help="keep the log, HLO, and a trace and profile of one step in KEEP/MODEL-SIDE",
    )
    parser.add_argument(
        "--output", type=pathlib.Path, default=STORED, help="the file to merge results into"
    )
    return parser.parse_args()


def measure(
    model: str,
    baseline_side: str,
    options: argparse.Namespace,
    folder: pathlib.Path,
    failed: list[str],
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the sides that have one baseline, with their figures.

    To bound memory, one side at a time alternates with the baseline. Only the two versions of
    tfdist also alternate with each other.
    """
    python = pathlib.Path(options.hub if WORKLOADS[model].needs_hub else sys.executable).absolute()
    sides = [side for side in options.sides if SIDES[side].baseline == baseline_side]
    if WORKLOADS[model].needs_tfdist:
        sides = [side for side in sides if SIDES[side].uses_tfdist]
    if WORKLOADS[model].needs_hub:
        sides = [side for side in sides if not SIDES[side].uses_keras_2]
    others = [side for side in sides if side != baseline_side]
    for side in [side for side in others if SIDES[side].uses_horovod]:
        if not python.with_name("horovodrun").exists():
            print(f"Skipping {model} on {side}: {python} has no Horovod.", flush=True)
            others.remove(side)

    def start(side: str, num_turns: int) -> contextlib.AbstractContextManager[jobs.Job]:
        case = Case(model, side, num_turns, folder / f"{model}-{side}", options.within_hosts_ms)
        return jobs.start(case, str(python))

    settings = [Durations(kernels_ms) for kernels_ms in options.kernels_ms]
    if SIDES[baseline_side].hosts > 1:
        settings = [Durations(max(KERNELS_MS), network_ms) for network_ms in options.networks_ms]
    schedule = [durations for durations in settings for _ in range(options.rounds)]
    groups = [[side] for side in others]
    if set(_VERSIONS) <= set(others):
        groups = [list(_VERSIONS), *(group for group in groups if group[0] not in _VERSIONS)]
    with contextlib.ExitStack() as stack:
        baseline = None
        if baseline_side in sides:
            num_turns = len(schedule) * max(1, len(others))
            baseline = stack.enter_context(start(baseline_side, num_turns))
        baseline_turns: list[Turn] = []
        for group in groups:
            name = f"{model} on {' or '.join(group)}"
            with reporting_failure(name, failed), contextlib.ExitStack() as running:
                started = {
                    side: running.enter_context(start(side, len(schedule))) for side in group
                }
                turns_of: dict[str, list[Turn]] = {side: [] for side in group}
                for durations, (side, job) in itertools.product(schedule, started.items()):
                    turn = take_turn(job, durations)
                    turns_of[side].append(turn)
                    if baseline:
                        baseline_turns.append(take_turn(baseline, durations))
                        for figure in ("step_ms", "cpu_ms"):
                            turn[f"baseline_{figure}"] = baseline_turns[-1][figure]
                for side, job in started.items():
                    figures = job.finish() | {"turns": turns_of[side]}
                    if baseline:  # a later run may replace the stored baseline
                        figures["baseline_first_step_cpu_s"] = baseline.figures["first_step_cpu_s"]
                    yield side, figures
        if baseline:
            turns = baseline_turns or [take_turn(baseline, durations) for durations in schedule]
            yield baseline_side, baseline.finish() | {"turns": turns}


def take_turn(job: jobs.Job, durations: Durations) -> Turn:
    turn = job.take_turn(durations)
    return {name: round(value, 1) for name, value in turn.items()} | durations._asdict()


@contextlib.contextmanager
def reporting_failure(name: str, failed: list[str]) -> Iterator[None]:
    """Lets the other cases run after one has failed."""
    try:
        yield
    except jobs.JobError as error:
        print(error, file=sys.stderr, flush=True)
        failed.append(name)


def load(path: pathlib.Path) -> dict[str, Any]:
    return json.loads(path.read_text())["models"] if path.exists() else {}


def store(path: pathlib.Path, model: str, side: str, figures: dict[str, Any]) -> None:
    models = load(path)
    sides = models.get(model, {}) | {side: figures}
    models[model] = {name: sides[name] for name in SIDES if name in sides}
    if path == STORED:
        common.write("gpu_cost", {"models": models})
    else:
        path.write_text(json.dumps({"models": models}, indent=1) + "\n")


def main() -> None:
    options = parse_arguments()
    failed: list[str] = []
    for model in options.models:
        with tempfile.TemporaryDirectory() as temporary, reporting_failure(model, failed):
            folder = pathlib.Path(options.keep or temporary).resolve()
            for baseline in dict.fromkeys(SIDES[side].baseline for side in options.sides):
                for side, figures in measure(model, baseline, options, folder, failed):
                    print(model, side, json.dumps(figures), flush=True)
                    store(options.output, model, side, figures)
    for table in (gpu_step, gpu_first_step, gpu_cost, gpu_hosts):
        header, *rows = table({"models": load(options.output)})
        if rows:
            print("\n".join(" | ".join(row) for row in (header, *rows)))
    if failed:
        sys.exit(f"These have failed: {', '.join(failed)}.")


if __name__ == "__main__":
    main()
