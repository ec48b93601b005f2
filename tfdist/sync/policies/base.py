"""What is common to all ways in which ranks step apart."""

import time
import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import copies, first_copy, total_of, unwrap
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.compatibility import Features
from tfdist.state.host_variable import host_variable
from tfdist.state.store import assign
from tfdist.step.components import SyncPolicy
from tfdist.step.runner import StepRunner


class LocalStepPolicy(SyncPolicy):
    """Lets ranks take steps of a `fit` without waiting for each other.

    ```
    on_fit_begin     begin_epoch     begin_steps     a step, or several, in which this rank sees its own rows only     end_steps    ...
                                  exchange        at the end of an epoch, and before anything else is done with the model
    on_fit_end
    ```

    Attributes:
        exchanges: How often all ranks have exchanged.
        exchange_s: How long this rank has waited for it.
        handed_bytes: What this rank has given to be summed, before compression.
        staleness: By how many steps gradients come later.
    """

    has_local_steps = True
    has_local_state = False
    """Whether each rank has weights and slots of its own between two exchanges."""
    staleness = 0

    def __init__(self, sync: Any, runner: StepRunner) -> None:
        self._sync, self._runner, self._group = sync, runner, runner.group
        self.exchanges, self.exchange_s, self.handed_bytes = 0, 0.0, 0
        self._kept: ReducerState | None = None
        self._is_stepping = self._is_broken_off = False
        self._model: Any = None
        self._written = weakref.WeakKeyDictionary[Any, dict[int, Any]]()
        # Steps count themselves: callbacks, and the end of the data, may keep one from being taken.
        self._taken = host_variable([0, 0], tf.int64)

    @property
    def steps(self) -> int:
        """How many steps this rank has taken apart since the last exchange."""
        return int(self._taken.numpy()[0])

    @property
    def rows(self) -> int:
        """How many rows these had."""
        return int(self._taken.numpy()[1])

    def record_samples(self, rows: Any) -> None:
        self._taken.assign_add(tf.stack([tf.constant(1, tf.int64), tf.cast(rows, tf.int64)]))

    def is_local_step(self, call: Call | None) -> bool:
        """Whether the step that is being traced is one that each rank takes for itself."""
        return self._is_stepping and call is not None and call.method == "fit"

    def on_fit_begin(self, arguments: dict[str, Any]) -> None:
        """Forgets what a `fit` before has left, and may change what this one was given."""
        self._is_broken_off = False

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        if call.method == "train_on_batch":
            self.before_synchronous_step()
        else:
            self.synchronize()

    @property
    def features(self) -> Features:
        return self._sync.features

    def counters(self) -> dict[str, float]:
        return {name: float(getattr(self, name)) for name in ("exchanges", "staleness", "exchange_s", "handed_bytes")}

    def on_fit_end(self, model: Any, *, completed: bool) -> None:
        """After the last epoch, or where an error ends it: others may not come to an exchange then."""
        self._is_stepping, self._is_broken_off = False, not completed
        if not KERAS_3 and self._model is not None:
            self._model.train_function = None  # `train_on_batch` would take it, whose steps are those of all ranks
        if completed:
            self._settle()

    def before_synchronous_step(self) -> None:
        """Before steps that ranks take together are traced: if a `fit` has ended by an error that the script has caught."""
        if self._is_broken_off:
            self._is_broken_off = False
            with tf.init_scope():
                self.synchronize()
                self._settle()

    def _settle(self) -> None:
        """Lets all ranks go on from the same."""

    def begin_steps(self, model: Any) -> None:
        self._model, self._is_stepping = model, True

    def end_steps(self) -> None:
        """After them; not if a callback ends the epoch there."""
        self._is_stepping = False

    def end_epoch(self) -> None:
        self._is_stepping = False
        self.synchronize()

    def synchronize(self) -> None:
        """Lets all ranks have the same model, and metrics that count all rows, if some steps were taken apart since they had."""
        if self.steps:
            self._exchange_all()

    def _exchange_all(self) -> None:
        begun_s = time.perf_counter()
        self._runner.commit(self._exchange, self._variables)
        self._taken.assign([0, 0])
        self.exchanges += 1
        self.exchange_s += time.perf_counter() - begun_s

    def _exchange(self) -> None:
        """Sums first, and then changes variables: a rank may be lost in the midst of the sums."""
        share = self._group.round_barrier(self._purpose, self.rows)
        changes, written = self._changes(share), self._statistics()
        values = [_of_rank(variable, share) for variable in written]
        self.handed_bytes += sum(value.shape.num_elements() * value.dtype.size for value in [*changes, *values])
        sums = self._runner.exchange_deltas(changes, self._kept)
        for variable, value in zip(written, self._runner.exchange_deltas(values), strict=True):
            total = total_of(variable)
            assign(variable, value) if total is None else total.assign(value)
        self._apply(sums)

    def _purpose(self) -> str:
        return f"exchange after {self.steps} steps"

    def _changes(self, share: float) -> list[Any]:
        """What is summed of the weights; `share`: which part of the rows this rank had."""
        return []

    def _apply(self, sums: list[Any]) -> None:
        """Changes the weights by the sums."""

    def _variables(self) -> list[Any]:
        """What `_apply` changes, the same on all ranks."""
        return []

    def state_dict(self, model: Any) -> dict[str, np.ndarray]:
        """What a checkpoint needs besides variables, as arrays; all ranks must call it."""
        saved = {"way": np.array(self._way()), "round": self._group.all_gather_stacked(self._taken.numpy())}
        for index, statistic in _not_trained(self._model).items():
            if not statistic.trainable or id(statistic) in self._written.get(self._model, {}):
                saved[f"statistic{index}"] = self._group.all_gather_stacked(first_copy(statistic).numpy())
        return saved

    def _way(self) -> str:
        """What must be the same to go on from what was saved."""
        return type(self._sync).__name__

    def load_state_dict(self, model: Any, saved: Mapping[str, np.ndarray], /) -> None:
        """Goes on from there; another way to exchange begins anew."""
        if "round" not in saved:
            return
        before = str(saved.get("way", self._way()))
        if before == self._way():
            self._restore(model, saved)
        elif saved["round"][:, 0].any():
            raise ValueError(
                "Between two exchanges, a checkpoint holds what only the same `sync` can go on from: use that, or a checkpoint of "
                f"an epoch's end. Received: {self._way()} after {before}."
            )

    def _restore(self, model: Any, saved: Mapping[str, np.ndarray]) -> None:
        """Does so; other ranks begin with a new round."""
        places, rank = saved["round"], self._group.rank
        is_same = len(places) == self._group.size
        self._taken.assign(places[rank] if is_same else [0, 0])
        for index, statistic in _not_trained(model).items():
            if is_same and f"statistic{index}" in saved:
                assign(statistic, saved[f"statistic{index}"][rank])

    def record_written(self, variables: list[Any]) -> None:
        """Remembers what replicas of the running call write for themselves: variables of metrics and statistics."""
        call = current_call()
        if call is not None:
            self._written.setdefault(call.model, {}).update({id(variable): variable for variable in variables})

    def _statistics(self) -> list[Any]:
        """Those of the model that is trained, on all ranks in the order in which its steps were traced."""
        if self._model is None:
            return []
        trained = {id(unwrap(weight)) for weight in self._model.trainable_weights}  # a constraint writes these too
        return [variable for variable in self._written.get(self._model, {}).values() if id(variable) not in trained]


def statistics_of(model: Any) -> list[Any]:
    """What replicas write that is no metric, as batch normalisation does: between two exchanges each rank has its own."""
    return [weight for weight in _not_trained(model).values() if not weight.trainable]  # others are of layers that are frozen


def _not_trained(model: Any) -> dict[int, Any]:
    """The weights that an optimizer leaves alone, by their places."""
    kept = [] if model is None else [unwrap(weight) for weight in model.non_trainable_weights]
    return {index: weight for index, weight in enumerate(kept) if weight.dtype.is_floating}


def _of_rank(variable: Any, share: float) -> Any:
    """What this rank adds to a metric's count, or to the mean of a statistic."""
    if total_of(variable) is not None:
        return tf.add_n([copy.read_value() for copy in copies(variable)])
    return share * first_copy(variable)
