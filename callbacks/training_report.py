"""A training report: metrics, throughput, and where the wall time went."""

import importlib.util
import logging
import math
import os
import time
from collections.abc import Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import steps_per_execution
from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.optimizers.learning_rate import current_learning_rate
from tfdist.arguments import local_folder
from tfdist.callbacks._parts.rate_product import RateProduct
from tfdist.callbacks._parts.report import accounting, page, plots
from tfdist.callbacks._parts.report.accounting import EpochTime, StepTimes
from tfdist.callbacks._parts.report.headline import headline, input_advice
from tfdist.callbacks._parts.report.history import History
from tfdist.callbacks._parts.report.prometheus import Endpoint
from tfdist.callbacks._parts.report.samples import dataset_batch_size, missing_from_last_batch
from tfdist.callbacks._parts.report.scalars import write_scalars
from tfdist.callbacks._parts.report.timer import FitTimer, Lap
from tfdist.callbacks._parts.report.trace import Trace, traced_steps
from tfdist.callbacks._parts.step_batch import declared_batch_size, gather_from_readers
from tfdist.callbacks.step_time import steps_taken
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of, is_ours
from tfdist.errors import InvalidArgumentError, MissingPackageError
from tfdist.integration.fit.loop import first_epoch
from tfdist.integration.fit.model_methods import patch_model_methods
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.integration.optimizers.loss_scale import scale_of
from tfdist.step.runner import runner_of, StepRunner

_log = logging.getLogger(__name__)
_PER_STEP = {"exchange_s", "handed_bytes"}  # counters that only grow


class TrainingReport(keras.callbacks.Callback):
    """Shows where the wall time of `fit` goes, and names the largest cost and its remedy.

    It writes TensorBoard scalars after each epoch, and `report.html` and `report.png` at the end.
    The page divides the whole run into start-up, input, computation, communication, waiting, each
    callback, validation and saving. Each epoch has these values:

    ```
    logs of the epoch          loss, metrics, and whatever earlier callbacks add
    learning_rate              that of the logs, or of the next batch
    batch_size                 samples per update
    updates                    the optimizer's iterations so far
    step_s                     the epoch's wall time per step, without start-up, which ends with
                               the first step of `fit`
      = input_s                  until the slowest rank had its batch
      + wait_s                   for a slower rank, for any other reason
      + wire_s                   communication that did not overlap with computation
      + compute_s                the rest of the step itself
      + callbacks_s              all callbacks but those that save
      + saving_s                 checkpoint callbacks
      + validation_s
      + other_s                  work between steps, and changes of membership
    input_rank                 the rank that waited longest for its batches, if there are several
    rows_per_s                 samples of all ranks per second of that wall time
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

    If input takes more than a tenth of a step and more than 2 ms, a log line says so at once.

    Put this callback last in the list, on all ranks. Rank 0 gathers the timings of all ranks and
    writes the report; if rank 0 is lost, its successor does. TensorBoard shows each rank's timings
    as a separate run. If only rank 0 has the callback, waiting for the other ranks' input counts as
    `wait_s`.

    Args:
        directory: The output directory. It is created if necessary, and an existing report is
            replaced.
        port: Where rank 0 serves the latest values to Prometheus during `fit`:
            `http://HOST:PORT/metrics`. Defaults to `None`.
        host: The address on which `port` listens. The server authenticates nobody, so the default
            is `"127.0.0.1"`; `"0.0.0.0"` admits other machines.
        profile_batch: The step, or the first and the last step, of which each rank writes a trace
            for TensorBoard's profiler to `directory/rank-N`. Steps count from 1 in each `fit`,
            across epochs. Defaults to 0, for no trace.

    Attributes:
        is_on_all_ranks: Whether each of several ranks has this callback; set when `fit` starts.

    Raises:
        ImportError: If matplotlib, or with `port` the Prometheus client, is not installed.
        InvalidArgumentError: If `profile_batch` is neither a step nor a range of steps.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     history = model.fit(x, y, epochs=2, verbose=0, callbacks=[TrainingReport(folder)])
        ...     sorted(name for name in os.listdir(folder) if name.startswith("report"))
        ['report.html', 'report.png']

    Limits:
        With TensorFlow's own strategies, and with `distribute_datasets_from_function`, input counts
        as computation and `input_s` is omitted. docs/throughput/report.md lists the other limits.
    """

    is_replicated = True  # a joining worker receives its scalar attributes

    def __init__(
        self,
        directory: str | os.PathLike[str],
        port: int | None = None,
        *,
        host: str = "127.0.0.1",
        profile_batch: int | tuple[int, int] = 0,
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
        self.is_on_all_ranks = False
        self._traced_steps = traced_steps(profile_batch)
        self._trace = Trace(self._traced_steps)
        self._history = History()
        self._of_ranks: list[StepTimes] = []
        self._writers: dict[str, tf.summary.SummaryWriter] = {}
        self._endpoint: Endpoint | None = None
        self._timer: FitTimer | None = None  # while `fit` runs
        self._first = 0
        self._next_step = 0
        self._batch_size: int | None = None
        self._batches_of_update = 0  # until the epoch's first step
        self._counters_before: dict[str, float] = {}
        self._num_ranks = 0
        self._is_resumed = False
        self._has_advised = False

    def on_timing_begin(
        self, callbacks: Sequence[keras.callbacks.Callback], started_s: float
    ) -> FitTimer:
        """Starts to measure; `fit` calls it before any `on_train_begin`."""
        self._timer = FitTimer(self._runner(), self, callbacks, started_s)
        return self._timer

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        group_of(self.model.distribute_strategy).measure_steps(self._running_timer().clock)
        retrace_train_step(self.model)
        self._trace = Trace(self._traced_steps)
        self._num_ranks = self._world_size()
        rows = self._history.rows
        if rows and not self._is_resumed and first_epoch() <= rows[-1]["epoch"]:
            self._history = History()  # this `fit` does not continue the earlier one
        self._is_resumed = self._is_resumed or bool(self._history.rows)
        self._has_advised = False
        if self._is_chief():
            self._open_endpoint()  # now, so that a port in use fails before the first epoch

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._running_timer().begin_epoch()
        self._counters_before = self._counters()
        self._batches_of_update = self._next_step = 0

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._first = batch
        if not self._batches_of_update:
            # By the end of the epoch, a ramp has set the sizes of the next one.
            self._batch_size = dataset_batch_size()
            self._batches_of_update = batches_of_update(self.model.optimizer)[1]
        if self._traced_steps and self._trace.is_due(steps_per_execution(self.model)):
            strategy = self.model.distribute_strategy
            self._trace.start(self.directory / f"rank-{strategy.rank if is_ours(strategy) else 0}")
        self._running_timer().begin_step()

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        timer = self._running_timer()
        steps = steps_taken(self._first, last_step(batch, self.model), self.params)
        self._next_step = self._first + steps
        if timer.is_starting:
            self._counters_before = self._counters()
        timer.end_step(steps)
        self._trace.end_step(steps)

    def on_test_begin(self, logs: dict[str, float] | None = None) -> None:
        if self._timer is not None:  # a script may pass its callbacks to `evaluate` too
            self._timer.begin_validation()

    def on_test_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if self._timer is not None:
            self._timer.begin_validation_step()

    def on_test_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if self._timer is not None:
            self._timer.end_validation_step()

    def on_test_end(self, logs: dict[str, float] | None = None) -> None:
        if self._timer is not None:
            self._timer.end_validation()

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        lap = self._running_timer().end_epoch()
        job_steps = self._gather(lap)
        seconds = accounting.compare_ranks(lap.seconds, lap.steps, self._of_ranks)
        batch_size, samples = self._count_samples(job_steps)
        self._history.epochs.append(
            EpochTime(
                int(epoch),
                samples + (batch_size * lap.opening_steps if lap.opening_steps else 0),
                accounting.add_up([lap.opening, seconds]),
                self._events(has_regrouped=accounting.REGROUPING in seconds),
                accounting.slow_rank(self._of_ranks),
            )
        )
        row = {
            **self._training_values(logs or {}, batch_size),
            "rows_per_s": samples / sum(seconds.values()) if job_steps else math.nan,
            **self._times(accounting.per_step(seconds, lap.steps)),
            "handed_bytes": lap.handed_bytes / (lap.steps or math.nan),
            **self._counter_values(lap.steps),
        }
        self._history.rows.append({"epoch": epoch, **row})
        if self._is_chief():
            self._write(epoch, row)
            message = input_advice(self._history.rows[-1])
            if message and not self._has_advised:
                notice(_log, "%s", message)
                self._has_advised = True

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        timer = self._running_timer()
        self._trace.end_training()
        self._close()
        writes = self._is_chief() and bool(self._history.rows)
        replicas = self.model.distribute_strategy.num_replicas_in_sync
        title = f"{self.model.name}, {replicas} {'replica' if replicas == 1 else 'replicas'}"
        if writes:  # first, so that the page includes the time of drawing
            self.directory.mkdir(parents=True, exist_ok=True)
            plots.draw(self.directory / "report.png", title, self._history.rows)
        self._history.endings = accounting.add_up([self._history.endings, timer.end_training()])
        if writes:
            self._write_page(title)

    def on_fit_exit(self) -> None:
        """Stops measuring and serving after an error, for which Keras calls no `on_train_end`."""
        if self._timer is not None:
            self._close()

    def get_state(self) -> dict[str, object]:
        """Returns the state to save in a checkpoint: the epochs so far."""
        return self._history.to_state()

    def set_state(self, state: Mapping[str, object]) -> None:
        """Restores the result of `get_state`."""
        self._history = History.from_state(state)
        self._is_resumed = True

    def _running_timer(self) -> FitTimer:
        # A wrapper that forwards only Keras's hooks has not called `on_timing_begin`.
        return self._timer or self.on_timing_begin([], time.perf_counter())

    def _runner(self) -> StepRunner:
        return runner_of(self.model.distribute_strategy)

    def _world_size(self) -> int:
        strategy = self.model.distribute_strategy
        return int(strategy.size) if is_ours(strategy) else 1

    def _is_chief(self) -> bool:
        return bool(getattr(self.model.distribute_strategy, "is_chief", True))

    def _close(self) -> None:
        group_of(self.model.distribute_strategy).measure_steps(None)
        self.model.train_function = None
        self._timer = None
        self._is_resumed = self.is_on_all_ranks = False
        self._trace.stop()
        for writer in self._writers.values():
            writer.close()
        if self._endpoint is not None:
            self._endpoint.close()
        self._writers = {}
        self._endpoint = None

    def _gather(self, lap: Lap) -> int:
        """Collects the times of all ranks, and returns the job's steps after start-up."""
        table = np.array([[lap.steps, *accounting.per_step(lap.seconds, lap.steps)]])
        if self.is_on_all_ranks:
            table = group_of(self.model.distribute_strategy).all_gather_stacked(table[0])
        self._of_ranks = [StepTimes(*times) for times in table[:, 1:].tolist()]
        # Asynchronous ranks take whole batches, and the others share each one.
        return int(table[:, 0].sum()) if self._runner().sync.is_asynchronous else lap.steps

    def _count_samples(self, steps: int) -> tuple[float, float]:
        """Returns the size of a full global batch, and the samples of the epoch's last `steps`.

        Both are NaN if the input does not declare its batch size.
        """
        size = self._batch_size or declared_batch_size() or 0
        sizes = gather_from_readers(size) if self.is_on_all_ranks else [size]
        if not all(sizes):
            return math.nan, math.nan
        is_complete = self._next_step == self.params.get("steps")
        missing = missing_from_last_batch(size, self._next_step) if is_complete else 0
        if self.is_on_all_ranks:
            missing = sum(gather_from_readers(missing))
        return sum(sizes), sum(sizes) * steps - missing

    def _events(self, *, has_regrouped: bool) -> tuple[str, ...]:
        before, self._num_ranks = self._num_ranks, self._world_size()
        events = ["training resumed"] if self._is_resumed else []
        self._is_resumed = False
        if before != self._num_ranks:
            events.append(f"the number of ranks changed from {before} to {self._num_ranks}")
        elif has_regrouped:
            events.append(f"the ranks regrouped, and their number stayed {before}")
        return tuple(events)

    def _training_values(self, logs: Mapping[str, float], batch_size: float) -> dict[str, float]:
        optimizer = self.model.optimizer
        numbers = {name: float(value) for name, value in logs.items() if np.ndim(value) == 0}
        product = RateProduct.of(self.model)
        scale = scale_of(optimizer)
        batches = self._batches_of_update or batches_of_update(optimizer)[1]
        return {
            "learning_rate": product.rate if product else current_learning_rate(optimizer),
            **numbers,
            "batch_size": numbers.get("batch_size", float(batch_size * batches)),
            "updates": float(optimizer.iterations.numpy()),
            **({} if scale is None else {"loss_scale": float(scale.numpy())}),
        }

    def _times(self, times: StepTimes) -> dict[str, float]:
        values = times._asdict()
        if not any(rank.input_s for rank in self._of_ranks):  # it could not be measured
            del values["input_s"]
        if (rank := accounting.input_rank(self._of_ranks)) is not None:
            values["input_rank"] = rank
        return values

    def _write_page(self, title: str) -> None:
        history = self._history
        is_asynchronous = self._runner().sync.is_asynchronous
        largest = headline(history.total(), history.epochs, is_asynchronous=is_asynchronous)
        image = (self.directory / "report.png").read_bytes()
        path = self.directory / "report.html"
        text = page.render(title, largest, history, self._of_ranks, image)
        path.write_text(text, encoding="utf-8")
        notice(_log, "%s See %s.", largest.finding, path)

    def _write(self, epoch: int, row: dict[str, float]) -> None:
        """Writes an epoch's values to TensorBoard and, if `port` is set, to Prometheus.

        With several ranks, it also writes each rank's step times, as a TensorBoard run `rank-N`.
        """
        runs = {"": row}
        if len(self._of_ranks) > 1:
            runs |= {str(rank): times._asdict() for rank, times in enumerate(self._of_ranks)}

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

    def _counter_values(self, steps: int) -> dict[str, float]:
        counters = self._counters()
        for name in counters.keys() & _PER_STEP:
            growth = counters[name] - self._counters_before.get(name, 0.0)
            counters[name] = growth / (steps or math.nan)
        return counters

    def _counters(self) -> dict[str, float]:
        counters: dict[str, float] = {}
        for component in self._runner().components:
            counters.update(component.counters())
        return counters
