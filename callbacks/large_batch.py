"""The recipe for large batches, as one callback."""

from __future__ import annotations

import logging
from typing import cast, ClassVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import (
    count_updates,
    current_learning_rate,
    has_rate_variable,
)
from tfdist._compat.optimizers.nested import innermost
from tfdist.arguments import check_known, check_number
from tfdist.callbacks._parts.chosen_values import choose, scripts_value
from tfdist.callbacks._parts.recompile import is_sgd, use_dgc, use_lars
from tfdist.callbacks._parts.run_size import size_of_run
from tfdist.callbacks.batch_size_ramp import BatchSizeRamp
from tfdist.callbacks.cosine_annealing import CosineAnnealing
from tfdist.callbacks.learning_rate_scaling import LearningRateScaling
from tfdist.callbacks.learning_rate_warmup import LearningRateWarmup
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.callbacks.rollback_on_divergence import RollbackOnDivergence
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.errors import InvalidArgumentError, UnsupportedError, UsageError
from tfdist.integration.fit.loop import running_fit
from tfdist.integration.fit.timed_callbacks import HelperInfo
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.optimizers.dgc import DGC
from tfdist.optimizers.lars import LARS
from tfdist.plans.large_batch import METHODS, plan_lars, plan_scaled, Recipe, Run
from tfdist.step.batch_norm.choice import batch_norm_layers
from tfdist.strategy.one_api import api_in_use

_log = logging.getLogger(__name__)
_Callbacks = list[keras.callbacks.Callback]
_METHOD_OF = {"trust_coefficient": "lars", "sparsity": "dgc", "max_batch_size": "ramp"}
_OPTIMIZER_DEFAULTS = {"trust_coefficient": 0.001, "sparsity": 0.999, "rampup_steps": 500}


class LargeBatch(RateFactor):
    """Turns a setup that works at a small batch size into one for the batch size of `fit`.

    From the batch size of `fit` and the number of updates, it chooses the learning rate, a warmup,
    a cosine decay and the momentum of batch normalization, and logs them. The methods are:

    ```
    "scaling"   your optimizer, at a higher rate
    "lars"      LARS in place of your optimizer
    "ramp"      as "scaling", but the batch grows to four times its size before the rate decays
    "dgc"       DGC in place of your SGD, for slow networks
    ```

    The model keeps the new optimizer and momentum after `fit`. A warmup or decay callback of your
    own takes the place of the chosen one. `CheckpointAndResume` continues with the saved values.

    Args:
        method: One of the above.
        base_batch_size: The batch size that the optimizer's learning rate was tuned for. "lars"
            does not need it.
        rate_factor: Multiplies the optimizer's learning rate. This argument and the next five
            default to `None`, which lets the callback choose the value.
        warmup_epochs: The length of the warmup; 0 for none.
        batch_norm_momentum: The momentum to give each trainable `BatchNormalization` layer whose
            own momentum is higher.
        trust_coefficient: For "lars".
        sparsity: For "dgc".
        max_batch_size: For "ramp".
        batch_size: The global batch size of a step, if the input does not declare it.

    Raises:
        InvalidArgumentError: If an argument is out of range, or belongs to another method.
        UnsupportedError: In `fit`, if the length of the data is unknown, or if the optimizer or
            another callback contradicts the method.

    Example:
        >>> recipe = LargeBatch("lars")
        >>> history = model.fit(x, y, batch_size=16, epochs=5, verbose=0, callbacks=[recipe])
        >>> type(model.optimizer).__name__
        'LARS'
    """

    needs_steps = False
    # They follow from the number of epochs, so a resumed script need not repeat them.
    chosen_settings: ClassVar[dict[str, tuple[str, ...]]] = {
        "layers": ("momentum",),
        "optimizer": (*_OPTIMIZER_DEFAULTS, "rampup"),
    }

    def __init__(
        self,
        method: str,
        base_batch_size: int | None = None,
        *,
        rate_factor: float | None = None,
        warmup_epochs: float | None = None,
        batch_norm_momentum: float | None = None,
        trust_coefficient: float | None = None,
        sparsity: float | None = None,
        max_batch_size: int | None = None,
        batch_size: int | None = None,
    ) -> None:
        super().__init__()
        check_known("method", method, METHODS)
        self.method = method
        self.base_batch_size = base_batch_size
        self.rate_factor = rate_factor
        self.warmup_epochs = warmup_epochs
        self.batch_norm_momentum = batch_norm_momentum
        self.trust_coefficient = trust_coefficient
        self.sparsity = sparsity
        self.max_batch_size = max_batch_size
        self.batch_size = batch_size
        self._check_arguments()
        self._recipe: Recipe | None = None
        self._run: Run | None = None  # from the setup of a `fit` until its first epoch
        self._added: _Callbacks = []
        self._planned_batch_size: int | None = None

    def _check_arguments(self) -> None:
        if self.base_batch_size is None and self.method != "lars":
            raise InvalidArgumentError(
                "Pass `base_batch_size`, the batch size that the learning rate was tuned for.",
                method=self.method,
            )
        given = {name: value for name, value in self.get_config().items() if value is not None}
        for name, method in _METHOD_OF.items():
            if name in given and self.method != method:
                raise InvalidArgumentError(
                    f'`{name}` belongs to the method "{method}": leave it out.', method=self.method
                )
        for names, is_valid, expected in (
            ("base_batch_size max_batch_size batch_size", lambda n: n >= 1, "1 or more"),
            ("rate_factor trust_coefficient", lambda n: n > 0, "a number above 0"),
            ("warmup_epochs", lambda n: n >= 0, "0 or more"),
            ("batch_norm_momentum sparsity", lambda n: 0 <= n < 1, "a number in [0, 1)"),
        ):
            for name in given.keys() & names.split():
                check_number(name, given[name], is_valid, expected)

    def factor(self, epoch: float) -> float:
        return 1.0 if self._recipe is None else self._recipe.rate_factor

    def on_fit_setup(self) -> None:
        """Chooses the values, prepares the model, and adds the other callbacks to the `fit`."""
        call = running_fit()
        model = call.model
        if getattr(model, "optimizer", None) is None:
            return  # Keras asks for `compile`
        callbacks = tf.nest.flatten(call.arguments["callbacks"])
        self._check_setup(model, callbacks)
        is_joining = group_of(model.distribute_strategy).is_joining
        if not is_joining:  # such a worker has skipped the earlier calls of `fit`
            self._check_first_epoch(model.optimizer, call.arguments.get("initial_epoch") or 0)
        run = size_of_run(call, self.batch_size)
        if self.max_batch_size and self.max_batch_size < run.batch_size:
            raise InvalidArgumentError(
                "The ramp starts at the batch size of `fit`: pass a larger `max_batch_size`.",
                max_batch_size=self.max_batch_size,
                batch_size=run.batch_size,
            )
        self._planned_batch_size = None if is_joining else run.batch_size
        if self.method == "lars":
            use_lars(model)
        elif self.method == "dgc":
            use_dgc(model)
        recipe = self._choose(model.optimizer, run)
        call.arguments["callbacks"] = self._with_schedules(callbacks, recipe, run.epochs)
        if self._apply(recipe, model):
            model.train_function = None
        self._run = run

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        if self._run is None:
            raise UsageError(
                "LargeBatch must prepare the model before `fit` starts. Call `tfdist.distribute()` "
                "first, or create the callback on an earlier line, and pass it in a plain list.",
                method=self.method,
            )
        super().on_train_begin(logs)

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_begin(epoch, logs)
        if self._run is not None and group_of(self.model.distribute_strategy).rank == 0:
            notice(_log, "%s", self._describe(self._run))
        self._run = None

    def get_state(self) -> dict[str, object]:
        if self._recipe is None:
            return super().get_state()
        own = {"recipe": self._recipe._asdict(), "batch_size": self._planned_batch_size}
        return {**super().get_state(), **own}

    def set_state(self, state: dict[str, object]) -> None:
        super().set_state(state)
        saved = cast("dict[str, float]", state.get("recipe"))
        if self._recipe is None or not saved:
            return
        if self._planned_batch_size not in (None, state["batch_size"]):
            return  # the saved rate would not suit this batch size
        self._planned_batch_size = cast(int, state["batch_size"])
        # A script that names another method keeps what the two have in common.
        chosen = self._recipe._asdict()
        kept = {name: saved[name] for name in chosen if None not in (chosen[name], saved[name])}
        if self._apply(Recipe(**{**chosen, **kept, **self._overrides()}), self.model):
            retrace_train_step(self.model)

    def _check_setup(self, model: keras.Model, callbacks: _Callbacks) -> None:
        if api_in_use.is_horovod:
            raise UnsupportedError(
                "LargeBatch needs the global batch, and a Horovod script describes one rank. Use "
                "`tfdist.distribute()`, or `hvd.callbacks.LearningRateWarmupCallback`.",
                method=self.method,
            )
        if not has_rate_variable(model.optimizer):
            raise UnsupportedError(
                "A LearningRateSchedule counts the updates of the small batch. Give the optimizer "
                "its highest rate as a number; LargeBatch adds the warmup and the decay.",
                optimizer=type(model.optimizer).__name__,
            )
        inner = innermost(model.optimizer)
        if isinstance(inner, DGC) and inner.trust_coefficient:
            raise UnsupportedError(
                "LargeBatch has no values for DGC combined with LARS. Leave out the optimizer's "
                "`trust_coefficient`, or use LearningRateWarmup and CosineAnnealing instead.",
                trust_coefficient=inner.trust_coefficient,
            )
        if self.method != "lars" and isinstance(inner, LARS):
            raise UnsupportedError(
                'The rate of LARS must not be scaled. Use the method "lars", or compile the model '
                "with another optimizer.",
                method=self.method,
            )
        for callback in callbacks:
            is_ramp_decay = self.method == "ramp" and _is_keras_decay(callback)
            is_own_part = isinstance(callback, LearningRateScaling | BatchSizeRamp | LargeBatch)
            if callback is not self and (is_own_part or is_ramp_decay):
                raise UnsupportedError(
                    "LargeBatch does the work of this callback: remove one of the two.",
                    callback=type(callback).__name__,
                    method=self.method,
                )

    def _check_first_epoch(self, optimizer: keras.optimizers.Optimizer, epoch: int) -> None:
        """Refuses to give a new optimizer only the end of the schedule, without a warmup."""
        kept_class = {"lars": LARS, "dgc": DGC}.get(self.method, object)
        has_trained = isinstance(innermost(optimizer), kept_class) and count_updates(optimizer)
        if epoch and not has_trained:
            raise UnsupportedError(
                "LargeBatch plans from epoch 0, so this new optimizer would get only the end of "
                "the decay. For a new phase, such as fine-tuning, leave out `initial_epoch` and "
                "pass the `epochs` of that phase. To resume, use CheckpointAndResume.",
                initial_epoch=epoch,
            )

    def _overrides(self) -> dict[str, float]:
        arguments = ((name, getattr(self, name, None)) for name in Recipe._fields)
        return {name: value for name, value in arguments if value is not None}

    def _choose(self, optimizer: keras.optimizers.Optimizer, run: Run) -> Recipe:
        inner = innermost(optimizer)
        if self.method == "lars":
            recipe = plan_lars(run, current_learning_rate(optimizer), inner.momentum)
        else:
            base_batch_size = cast(int, self.base_batch_size)
            has_linear_rule = is_sgd(inner) or isinstance(inner, DGC)
            recipe = plan_scaled(self.method, run, base_batch_size, is_sgd=has_linear_rule)
        # The script has set these itself, or loaded them with the model.
        own = {
            name: scripts_value(inner, name)
            for name, default in _OPTIMIZER_DEFAULTS.items()
            if getattr(recipe, name) is not None and scripts_value(inner, name) != default
        }
        return Recipe(**{**recipe._asdict(), **own, **self._overrides()})

    def _with_schedules(self, callbacks: _Callbacks, recipe: Recipe, epochs: int) -> _Callbacks:
        """Adds the warmup and the decay after this callback, unless the script has its own."""
        own = list(filter(_is_schedule, callbacks))
        decays = [one for one in own if not isinstance(one, LearningRateWarmup)]
        self._added = []
        if len(decays) == len(own) and recipe.warmup_epochs:
            self._added.append(LearningRateWarmup(recipe.warmup_epochs))
        if self.method == "ramp":
            decay = decays[0] if decays else CosineAnnealing(epochs)
            callbacks = [one for one in callbacks if one is not decay]
            self._added.append(BatchSizeRamp(decay))
        elif not decays and not any(map(_is_keras_decay, callbacks)):
            self._added.append(CosineAnnealing(epochs))
        for callback in self._added:
            if getattr(callback, "schedule", None) not in decays:
                HelperInfo.owner.put(callback, self)
        after = callbacks.index(self) + 1
        return [*callbacks[:after], *self._added, *callbacks[after:]]

    def _apply(self, recipe: Recipe, model: keras.Model) -> bool:
        """Sets a recipe's values on the callbacks, the optimizer and batch normalization.

        Returns whether the optimizer or a layer has changed, so that the step must be traced again.
        """
        self._recipe = recipe
        for callback in self._added:
            if isinstance(callback, LearningRateWarmup):
                callback.epochs = recipe.warmup_epochs
                callback.start = min(0.1, 1 / recipe.rate_factor)
            elif isinstance(callback, BatchSizeRamp):
                callback.max_batch_size = recipe.max_batch_size

        inner = innermost(model.optimizer)
        settings = {name: getattr(recipe, name) for name in _OPTIMIZER_DEFAULTS}
        if recipe.sparsity is not None:
            rampup = cast("tuple[float, ...]", scripts_value(inner, "rampup"))
            settings["rampup"] = tuple(value for value in rampup if value < recipe.sparsity)
        changes = [choose(inner, settings)]
        for layer in batch_norm_layers(model):
            own = cast(float, scripts_value(layer, "momentum"))
            changes.append(choose(layer, {"momentum": min(own, recipe.batch_norm_momentum)}))
        return any(changes)

    def _describe(self, run: Run) -> str:
        recipe = cast(Recipe, self._recipe)
        values = recipe._asdict()
        if not any(isinstance(callback, LearningRateWarmup) for callback in self._added):
            del values["warmup_epochs"]
        if not batch_norm_layers(self.model):
            del values["batch_norm_momentum"]
        chosen = ", ".join(
            f"{name}={value:g}" for name, value in values.items() if value is not None
        )
        rate = current_learning_rate(self.model.optimizer) * recipe.rate_factor
        added = " and ".join(type(callback).__name__ for callback in self._added) or "no callback"
        return (
            f'LargeBatch("{self.method}"), for {run.updates} updates of {run.batch_size} samples: '
            f"{chosen}. The learning rate is {rate:.3g} before warmup and decay. It adds {added}."
        )


def _is_schedule(callback: keras.callbacks.Callback) -> bool:
    others = LargeBatch | RollbackOnDivergence
    return isinstance(callback, RateFactor) and not isinstance(callback, others)


def _is_keras_decay(callback: keras.callbacks.Callback) -> bool:
    schedulers = keras.callbacks.LearningRateScheduler | keras.callbacks.ReduceLROnPlateau
    return isinstance(callback, schedulers)
