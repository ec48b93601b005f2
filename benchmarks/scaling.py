"""Times a training step of two ranks against the peers', and against two plain processes.

    sudo .venv/bin/python benchmarks/scaling.py
    .venv/bin/python benchmarks/scaling.py --models resnet50 --sides tfdist-xla sharded-xla jax

tfdist    tfdist.distribute()              jax           Keras on JAX with DataParallel
sharded   tfdist with shard_optimizer      keras-torch   Keras on PyTorch with DataParallel
by-hand   a minimal loop, for the MLPs     ddp           PyTorch DDP
import    `horovod` on tfdist.horovod      horovod       Horovod with Keras 2

Like DDP and Horovod, `tfdist` normalizes each rank's samples alone. `sync-bn` keeps tfdist's
default, which normalizes shards as small as these over the global batch.

On one host, each side starts as its users start it, unpinned: by a plain `tfdist run -np 2`, by
`torchrun` or `horovodrun`, or for JAX as one process. Only the loop is pinned, as mpirun does.
`-10g` runs on two test hosts at 10 Gbit/s, which needs root. They share this machine's cores, so
their ranks and their baselines are pinned.

A side brings its baseline with it. On one host, each peer also alternates with tfdist at the
model's faster XLA setting, at which `tfdist-10g` and `sync-bn` run too. `-xla` compiles tfdist's
step. `-compiled` (torch.compile) and `-unfused` are further settings of peers; the tables show the
best.

Each comparison is merged into the output with its commit when it ends, so models can be measured
one at a time. Printed ratios are of times.
"""

import argparse
import contextlib
import functools
import json
import pathlib
import signal
import statistics
import subprocess
import sys
import time

import common
import hosts
import psutil
from scaling_sides.jobs import Job, JobError
from scaling_sides.sides import DEFAULT, PINNED, SIDES
from scaling_sides.workloads import ONLY_DEFAULT_LAUNCH, WORKLOADS

from tools.figures import scaling as figures

MODELS = [name for name in WORKLOADS if name not in ONLY_DEFAULT_LAUNCH]
OURS = ("tfdist", "tfdist-xla")
MLPS = ("mlp", "gated_mlp")
WITH_BATCH_NORM = ("resnet50", "efficientnet", "mobilenet")
WITHOUT_PEERS = ("gated_mlp",)
SELECTABLE = [name for name, side in SIDES.items() if side.baseline]
RATE_MBIT = 10_000
# The machine's speed drifts within seconds, so a fast model takes several short turns in a round.
TURN_S = 0.15
ROUND_S = 1.0
MIN_TURNS = 3
TORCH_COMPILE_WARM_UP_STEPS = 3
PEER_PACKAGES = ("tensorflow", "tensorflow-cpu", "keras", "jax", "torch", "horovod")


def main() -> None:
    options = parse_options()
    # Suspended workers would outlive this process.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    results = Results(options)
    for model in options.models or MODELS:
        start_s = time.monotonic()
        with contextlib.closing(ModelRun(model, options, results)) as run:
            run.compare_steps()
        print(f"{model} took {time.monotonic() - start_s:.0f} s.", flush=True)

    if not options.no_store:
        figures.draw(figures.stored(options.output), options.output.with_suffix(".png"))
    if results.failures:
        sys.exit(f"These have failed: {'; '.join(results.failures)}.")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=MODELS)
    parser.add_argument("--sides", nargs="+", choices=SELECTABLE)
    parser.add_argument("--skip", nargs="+", choices=SELECTABLE, default=[], metavar="SIDE")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument(
        "--output",
        type=lambda path: pathlib.Path(path).absolute(),
        default=figures.PATH,
        help="the JSON file to merge into; the chart is drawn beside it",
    )
    parser.add_argument("--no-store", action="store_true", help="only print the results")
    parser.add_argument("--no-fork", action="store_true", help="import anew in every worker")
    environments = pathlib.Path(sys.prefix).parent
    parser.add_argument(
        "--peers",
        default=environments / ".venv-peers/bin/python",
        help="a Python with PyTorch and JAX: make .venv-peers/ready",
    )
    parser.add_argument(
        "--keras-2",
        default=environments / ".venv-addons/bin/python",
        help="a Python with Keras 2 and Horovod: make .venv-addons/tested",
    )
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.output.suffix != ".json" or not options.output.parent.is_dir():
        parser.error("--output must be a .json file in a folder that exists")
    return options


def python_of(name: str, options: argparse.Namespace) -> pathlib.Path:
    """Returns the interpreter that has a side's framework."""
    pythons = {"tensorflow": sys.executable, "keras2": options.keras_2}
    return pathlib.Path(pythons.get(SIDES[name].framework, options.peers)).absolute()


@functools.cache
def peer_versions(python: pathlib.Path) -> dict[str, str]:
    """Returns the versions of the frameworks in another environment."""
    script = (
        "import importlib.metadata as m, json;"
        "print(json.dumps({d.name.replace('_', '-'): d.version for d in m.distributions()}))"
    )
    versions = json.loads(subprocess.check_output([python, "-I", "-c", script]))
    return {name: versions[name] for name in PEER_PACKAGES if name in versions}


class Results:
    """Prints and stores comparisons, and collects failures."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.failures = []
        self._options = options
        self._origin = {
            "command": common.command(),
            "revision": common.package_commit(),
            "cpu": common.cpu_name(),
        }

    def add(self, model: str, launch: str, times_s: dict[str, list[float]]) -> None:
        """Takes two sides' times in each round."""
        pair = " / ".join(times_s)
        ratios = [above / below for above, below in zip(*times_s.values(), strict=True)]
        medians = " / ".join(common.rounded(1000 * statistics.median(s)) for s in times_s.values())
        print(f"{model:13}{pair:52}{figures.with_range(ratios)}  {medians} ms", flush=True)
        if self._options.no_store:
            return

        rounded = {side: [round(s, 6) for s in values] for side, values in times_s.items()}
        comparison = {**self._origin, "launch": launch, "times_s": rounded}
        for side in times_s:
            if SIDES[side].framework != "tensorflow":
                comparison["peer_versions"] = peer_versions(python_of(side, self._options))
        output = self._options.output
        stored = figures.stored(output)
        stored["step"].setdefault(model, {})[pair] = comparison
        # Comparisons are merged from several runs, which may be on different machines.
        runs = [run for pairs in stored["step"].values() for run in pairs.values() if "cpu" in run]
        stored["cpus"] = {run["revision"]: run["cpu"] for run in runs}
        # An absolute name takes the place of the results folder.
        common.write(str(output.with_suffix("")), stored, threads="by each comparison's launch")


class ModelRun:
    """The comparisons on one model. Jobs are slow to start, so comparisons share them."""

    def __init__(self, model: str, options: argparse.Namespace, results: Results) -> None:
        self._model = model
        self._options = options
        self._results = results
        self._jobs: dict[str, Job] = {}
        self._failed: set[str] = set()
        self._stack = contextlib.ExitStack()
        self._lab = None
        self._launch = DEFAULT

    def close(self) -> None:
        self._end_jobs()
        self._stack.close()

    def compare_steps(self) -> None:
        options = self._options
        sides = [
            side
            for side in options.sides or SELECTABLE
            if applies(side, self._model, by_default=not options.sides) and side not in options.skip
        ]
        ours = [side for side in OURS if side in sides]
        pairs = [(side, SIDES[side].baseline) for side in ours]
        if len(ours) == len(OURS):
            pairs.append(OURS)
        times_s = self._compare(pairs)
        faster = min(
            (side for side in ours if side in times_s),
            key=lambda side: statistics.median(times_s[side]),
            default=None,
        )
        others = [side for side in sides if side not in ours]
        self._compare_groups([side for side in others if SIDES[side].hosts == 1], faster)

        self._end_jobs()
        self._launch = PINNED
        self._compare_groups([side for side in others if SIDES[side].hosts > 1], faster)

    def _compare_groups(self, sides: list[str], faster: str | None) -> None:
        groups = plan_groups(sides, faster)
        for index, pairs in enumerate(groups):
            needed = {side for group in groups[index:] for pair in group for side in pair}
            self._end_jobs(keep=needed)
            self._compare(pairs)

    def _compare(self, pairs: list[tuple[str, str]]) -> dict[str, list[float]]:
        """Alternates all sides of the pairs, and returns their times; none after a failure."""
        pairs = [pair for pair in pairs if all(self._prepare(side) for side in reversed(pair))]
        sides = [side for side in SIDES if any(side in pair for pair in pairs)]
        if not sides:
            return {}
        with self._recording_failure(*sides):
            times_s = self._alternate(sides, self._options.rounds)
            for pair in pairs:
                self._results.add(self._model, self._launch, {side: times_s[side] for side in pair})
            return times_s
        return {}

    def _alternate(self, sides: list[str], rounds: int) -> dict[str, list[float]]:
        """Returns each side's median step time in each round."""
        step_s = statistics.median(self._jobs[side].step_s for side in sides)
        steps = max(1, round(TURN_S / step_s))
        turns = max(MIN_TURNS, round(ROUND_S / (steps * step_s)))
        order = list(sides)
        times_s = {side: [] for side in sides}
        for _ in range(rounds):
            round_s = {side: [] for side in sides}
            for _ in range(turns):
                for side in order:
                    round_s[side].append(self._jobs[side].take_turn(steps))
                order.reverse()
            for side in sides:
                times_s[side].append(statistics.median(round_s[side]))
        return times_s

    def _prepare(self, side: str) -> bool:
        """Starts and warms up a side's job unless it exists; returns whether it works."""
        if side not in self._jobs and side not in self._failed:
            if SIDES[side].method == "horovod":  # its cycle time depends on the plain step
                self._prepare(SIDES[side].baseline)
            with self._recording_failure(side):
                job = self._jobs[side] = self._start(side)
                if SIDES[side].torch_compile:  # it compiles again when a guard fails
                    job.take_turn(TORCH_COMPILE_WARM_UP_STEPS)
                # JAX may compile its second step again, and DDP rebuilds its buckets in it.
                if job.take_turn(1) < TURN_S or SIDES[side].framework == "jax":
                    job.take_turn(max(1, round(TURN_S / job.step_s)))
        return side not in self._failed

    def _start(self, name: str) -> Job:
        side = SIDES[name]
        options = self._options
        baseline = self._jobs.get(side.baseline)
        start_s = time.monotonic()
        job = Job(
            name,
            self._model,
            python_of(name, options),
            lab=self._test_hosts() if side.hosts > 1 else None,
            plain_step_s=baseline.step_s if baseline else TURN_S,
            fork=not options.no_fork,
            launch=self._launch,
        )
        print(
            f"  {name} started in {time.monotonic() - start_s:.0f} s: first step "
            f"{job.first_step_s:.1f} s, {job.memory_gb():.1f} GB",
            flush=True,
        )
        return job

    def _test_hosts(self) -> hosts.Lab:
        if self._lab is None:
            if reason := hosts.why_not():
                raise JobError(reason)
            self._lab = self._stack.enter_context(hosts.Lab(2, RATE_MBIT))
        return self._lab

    def _end_jobs(self, keep=frozenset()) -> None:
        for side in self._jobs.keys() - keep:
            self._jobs.pop(side).close()

    @contextlib.contextmanager
    def _recording_failure(self, *sides: str):
        try:
            yield
        except (RuntimeError, OSError, psutil.Error) as error:
            print(f"{self._model}: {error}", file=sys.stderr, flush=True)
            self._results.failures.append(f"{self._model} with {', '.join(sides)}")
            self._failed.update(sides)
            self._end_jobs(keep=self._jobs.keys() - self._failed)


def applies(name: str, model: str, *, by_default: bool) -> bool:
    side = SIDES[name]
    if side.method == "by-hand":
        return model in MLPS
    if side.method == "sync-bn":
        return model in WITH_BATCH_NORM
    if model not in WITHOUT_PEERS:
        return True
    if by_default:
        return name in OURS
    return side.framework in ("tensorflow", "jax", "keras-torch")


def plan_groups(names: list[str], faster: str | None) -> list[list[tuple[str, str]]]:
    """Returns groups of pairs to compare; all sides at once would not fit into memory.

    Args:
        names: The sides, except `OURS`.
        faster: The faster one of `OURS`, if any has run.
    """
    groups = {}
    for name in names:
        side = SIDES[name]
        is_peer = side.framework != "tensorflow"
        runs_once = not is_peer and (side.hosts > 1 or side.method == "sync-bn")
        if faster and runs_once and side.xla != SIDES[faster].xla:
            continue
        group = groups.setdefault((side.framework, side.xla, side.torch_compile), [])
        group.append((side.baseline, name) if side.method == "by-hand" else (name, side.baseline))
        if side.method == "import":
            group.append((name, "horovod-unfused"))
        elif faster and is_peer and side.hosts == 1:
            group.append((name, faster))
    return list(groups.values())


if __name__ == "__main__":
    main()
