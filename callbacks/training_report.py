"""A training report: metrics, throughput, and a breakdown of the step time."""

import importlib.util
import logging
import math
import os
import time
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.optimizers.learning_rate import current_learning_rate
from tfdist.arguments import local_folder
from tfdist.callbacks._parts.rate_product import RateProduct
from tfdist.callbacks._parts.report_writers import draw, Endpoint, write_page, write_scalars
from tfdist.callbacks._parts.step_batch import declared_batch_size
from tfdist.callbacks.step_time import steps_taken
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.comm.step_clock import StepClock
from tfdist.errors import InvalidArgumentError, MissingPackageError
from tfdist.integration.fit.model_methods import patch_model_methods
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.integration.optimizers.loss_scale import scale_of
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
_INPUT_BOUND_SHARE = 0.1
# Fetching a prefetched batch takes up to 1.5 ms on busy CPUs: much of a small model's step, and
# unavoidable.
_FETCH_OVERHEAD_S = 0.002
_PER_STEP = {"exchange_s", "handed_bytes"}  # counters that only grow


class TrainingReport(keras.callbacks.Callback):
    """Writes TensorBoard scalars after each epoch, and `report.png` and `report.html` at the end.

    ```
    logs of the epoch          loss, metrics, and whatever earlier callbacks add
    learning_rate              that of the logs, or of the next batch
    batch_size                 samples per update
    updates                    the optimizer's iterations so far
    step_s                     mean over the epoch's steps, without the first step of `fit`,
                               which is traced
      = input_s                  until the slowest rank had its batch
      + wait_s                   until all ranks reached the barrier, for any other reason
      + wire_s                   all-reduce time that did not overlap with computation
      + compute_s                the remainder
    input_rank                 the rank that waited longest for its batches, if there are several
    rows_per_s                 samples per second of all ranks together
    loss_scale                 with mixed precision
    handed_bytes               per step: bytes this rank passed the backend to all-reduce or
                               all-gather, before compression
    ranks, regroup_s           in elastic training: the number of processes, and how long
                               reconfiguration has stalled the steps
    exchanges, staleness       with `sync`: the number of synchronizations, and the delay of
                               gradients in steps
    exchange_s                 with `sync`: this rank's waiting time for synchronization, per step
    batch_share_0, ...         with `Asynchronous`: each rank's share of the epoch's batches;
    max_staleness              `staleness` is then the mean over them, and this the largest
    ```

    If input takes more than a tenth of a step and more than 2 ms, one log line and `report.html`
    say so, with advice.

    Put it last in the list, on all ranks. Rank 0 writes, or its successor if it is lost, and
    gathers the timings of the others, which TensorBoard shows as one run each. If only rank 0 has
    the callback, waiting for their input counts as `wait_s`.

    Args:
        directory: The output directory. It is created if necessary, and an existing report is
            replaced.
        port: Where rank 0 serves the latest values to Prometheus during `fit`:
            `http://HOST:PORT/metrics`. Defaults to `None`.
        host: The address on which `port` listens. The server authenticates nobody, so the default
            is `"127.0.0.1"`; `"0.0.0.0"` admits other machines.

    Attributes:
        is_on_all_ranks: Whether each of several ranks has this callback; set when `fit` starts.

    Raises:
        ImportError: If matplotlib, or with `port` the Prometheus client, is not installed.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     history = model.fit(x, y, epochs=2, verbose=0, callbacks=[TrainingReport(folder)])
        ...     sorted(name for name in os.listdir(folder) if name.startswith("report"))
        ['report.html', 'report.png']

    Limits:
        Horovod starts an all-reduce when all ranks have requested it, so its `wire_s` includes some
        waiting. With TensorFlow's own strategies the whole step is `compute_s` and `input_s` is
        omitted; likewise with `distribute_datasets_from_function`. With `steps_per_execution` on
        Keras 3, a batch may be read during the previous step, which also counts as input.
    """

    is_replicated = True  # a joining worker receives its scalar attributes

    def __init__(
        self, directory: str | os.PathLike[str], port: int | None = None, *, host: str = "127.0.0.1"
    ) -> None:
        super().__init__()
        if not (isinstance(host, str) and host):  # the server would listen on all interfaces
            raise InvalidArgumentError('`host` must be an address, such as "0.0.0.0".', host=host)
        patch_model_methods()
        if importlib.util.find_spec("matplotlib") is None:
            raise MissingPackageError(
                "`TrainingReport` needs matplotlib: pip install 'tfdist[report]'."
            )
        self.directory = local_folder(directory)
        self.port = port
        self.host = host
        self._rows: list[dict[str, float]] = []
        self._of_ranks: list[dict[str, float]] = []
        self._writers: dict[str, tf.summary.SummaryWriter] = {}
        self._endpoint: Endpoint | None = None
        self._clock: Any = None  # a `StepClock` while `fit` runs
        self._steps = 0
        self._first = 0
        self._is_first = True
        self._start_s = 0.0
        self._spent_s = 0.0
        self._before = self._now = (0.0, 0.0, 0.0, 0)
        self._counters_before: dict[str, float] = {}
        self._counts = False
        self._has_advised = False
        self.is_on_all_ranks = False

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        self._clock = StepClock()
        group_of(self.model.distribute_strategy).measure_steps(self._clock)
        retrace_train_step(self.model)
        self._is_first = True
        self._has_advised = False
        if self._is_chief():
            self._open_endpoint()  # now, so that a port in use fails before the first epoch

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._begin_count()

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._start_s = time.perf_counter()
        self._first = batch
        self._clock.begin_step()

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._clock.end_step()
        self._spent_s += time.perf_counter() - self._start_s
        self._steps += steps_taken(self._first, last_step(batch, self.model), self.params)
        if self._is_first:
            self._begin_count()
        self._is_first = False

    def on_test_begin(self, logs: dict[str, float] | None = None) -> None:
        self._end_count()  # validation reads batches and passes barriers too

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._end_count()
        numbers = {
            name: float(value) for name, value in (logs or {}).items() if np.ndim(value) == 0
        }
        product = RateProduct.of(self.model)
        used = product.rate if product else current_learning_rate(self.model.optimizer)
        rate = {"learning_rate": used}
        row = {**rate, **numbers, **self._sizes(numbers), **self._times(), **self._counter_values()}
        self._rows.append({"epoch": epoch, **row})
        if self._is_chief():
            self._write(epoch, row)
            message = input_advice(self._rows[-1])
            if message and not self._has_advised:
                notice(_log, "%s", message)
                self._has_advised = True

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        group_of(self.model.distribute_strategy).measure_steps(None)
        self.model.train_function = None
        self._clock = None
        self.is_on_all_ranks = False
        for writer in self._writers.values():
            writer.close()
        if self._endpoint is not None:
            self._endpoint.close()
        self._writers = {}
        self._endpoint = None
        if self._rows and self._is_chief():
            self._write_report()

    def get_state(self) -> dict[str, object]:
        """Returns the state to save in a checkpoint: the epochs so far."""
        return {"rows": self._rows}

    def set_state(self, state: dict[str, Any]) -> None:
        """Restores the result of `get_state`."""
        self._rows = list(state["rows"])

    def _is_chief(self) -> bool:
        return bool(getattr(self.model.distribute_strategy, "is_chief", True))

    def _write_report(self) -> None:
        """Writes `report.png` and `report.html` for all epochs so far."""
        epochs = [int(row["epoch"]) for row in self._rows]
        names = dict.fromkeys(name for row in self._rows for name in row)
        columns = {}
        for name in names:
            if name != "epoch":
                columns[name] = [row.get(name, math.nan) for row in self._rows]

        replicas = self.model.distribute_strategy.num_replicas_in_sync
        title = f"{self.model.name}, {replicas} replicas"
        draw(self.directory / "report.png", title, epochs, columns)
        advice = input_advice(self._rows[-1])
        write_page(self.directory / "report.html", title, epochs, columns, advice)

    def _write(self, epoch: int, row: dict[str, float]) -> None:
        """Writes the job's values and, if there are several ranks, one run for each."""
        runs = {"": row}
        if len(self._of_ranks) > 1:
            runs |= {str(rank): times for rank, times in enumerate(self._of_ranks)}

        endpoint = self._open_endpoint()
        for rank, numbers in runs.items():
            if rank not in self._writers:
                folder = self.directory / f"rank-{rank}" if rank else self.directory
                self._writers[rank] = tf.summary.create_file_writer(str(folder))
            write_scalars(self._writers[rank], epoch, numbers)
            if endpoint is not None:
                endpoint.write(numbers, rank)

    def _open_endpoint(self) -> Endpoint | None:
        if self._endpoint is None and self.port is not None:
            self._endpoint = Endpoint(self.host, self.port)
        return self._endpoint

    def _counter_values(self) -> dict[str, float]:
        counters = self._counters()
        steps = self._steps or math.nan
        for name in counters.keys() & _PER_STEP:
            counters[name] = (counters[name] - self._counters_before.get(name, 0.0)) / steps
        return counters

    def _counters(self) -> dict[str, float]:
        counters: dict[str, float] = {}
        for component in runner_of(self.model.distribute_strategy).components:
            counters.update(component.counters())
        return counters

    def _begin_count(self) -> None:
        self._steps = 0
        self._spent_s = 0.0
        self._counters_before = self._counters()
        self._before = self._clock.read()
        self._counts = True

    def _end_count(self) -> None:
        if self._counts:
            self._now = self._clock.read()
            self._counts = False

    def _sizes(self, numbers: dict[str, float]) -> dict[str, float]:
        samples = declared_batch_size() or math.nan
        batch = numbers.get("batch_size", samples * batches_of_update(self.model.optimizer)[1])
        scale = scale_of(self.model.optimizer)
        loss_scale = {} if scale is None else {"loss_scale": float(scale.numpy())}
        per_s = samples * self._steps / (self._spent_s or math.nan)
        return {
            "batch_size": float(batch),
            "rows_per_s": per_s,
            "updates": float(self.model.optimizer.iterations.numpy()),
            **loss_scale,
        }

    def _times(self) -> dict[str, float]:
        steps = self._steps or math.nan
        counted = zip(self._now, self._before, strict=True)
        input_s, wait_s, wire_s, handed_bytes = (
            (after - before) / steps for after, before in counted
        )
        step_s = self._spent_s / steps
        local = {
            "step_s": step_s,
            "compute_s": step_s - input_s - wait_s - wire_s,
            "wire_s": wire_s,
        }
        row = np.array([*local.values(), wait_s, input_s])
        if self.is_on_all_ranks:
            rows = group_of(self.model.distribute_strategy).all_gather_stacked(row)
        else:
            rows = row[np.newaxis]
        self._of_ranks = [
            dict(zip((*local, "wait_s", "input_s"), row, strict=True)) for row in rows.tolist()
        ]
        return {
            **local,
            "handed_bytes": handed_bytes,
            **split_waiting_time(input_s, wait_s, [times["input_s"] for times in self._of_ranks]),
        }


def split_waiting_time(
    input_s: float, wait_s: float, inputs_s: Sequence[float]
) -> dict[str, float]:
    """Splits this rank's waiting time per step into the slowest rank's input time and the rest.

    Example:
        >>> split_waiting_time(0.25, 0.75, [0.25, 0.75])
        {'input_s': 0.75, 'wait_s': 0.25, 'input_rank': 1}
    """
    slowest_s = max(inputs_s)
    if not slowest_s:
        return {"wait_s": wait_s}
    for_others_s = min(wait_s, slowest_s - input_s)
    times = {"input_s": input_s + for_others_s, "wait_s": wait_s - for_others_s}
    if len(inputs_s) > 1:
        times["input_rank"] = inputs_s.index(slowest_s)
    return times


def input_advice(row: Mapping[str, float]) -> str:
    """Returns advice if input takes over a tenth of a step and over 2 ms, or else ""."""
    input_s = row.get("input_s", 0.0)
    share = input_s / row["step_s"]
    if not (share > _INPUT_BOUND_SHARE and input_s > _FETCH_OVERHEAD_S):
        return ""
    where = f", longest on rank {row['input_rank']:.0f}" if "input_rank" in row else ""
    advice = (
        "Use strategy.explain_input(dataset) to find unsharded transformations. If the costly "
        "ones are sharded, check"
    )
    if "batch_share_0" in row:
        advice = "With `Asynchronous`, every rank reads every batch. Check"
    return (
        f"Training waits for its input: {share:.0%} of a step in epoch "
        f"{row['epoch'] + 1:.0f}{where}. {advice} that maps have num_parallel_calls "
        "and that prefetch comes last, or cache the decoded samples (docs/training/input.md)."
    )
