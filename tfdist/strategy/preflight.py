"""Preflight: the checks and broadcasts before and after a Keras method."""

from __future__ import annotations

import functools
import sys
from typing import Any

import tensorflow as tf

from tfdist._compat.behavior import keras_features
from tfdist._compat.calls import Call, current_call, is_running, is_trained_on
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import all_variables, finalize_layers, first_copy, unwrap
from tfdist.comm.coordinator import Coordinator
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.analysis.chain import static_batch_size, unseeded_shuffle
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.data.randomness.unseeded import renew_input_seed
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.settings import call_settings, lasting_settings
from tfdist.integration.optimizers.adoption import adopt, make_replica_safe
from tfdist.state.seeds import share_seeds
from tfdist.state.training_state import build_optimizer
from tfdist.step.features import callback_features, model_features, optimizer_features
from tfdist.step.runner import StepRunner
from tfdist.strategy.checks import check_call, warn_of_idle_replicas, warn_of_keras_distribution
from tfdist.strategy.startup_check import check_reduction


class Preflight:
    """Refuses what would silently train wrongly, and starts all ranks from the same state."""

    def __init__(
        self,
        strategy: tf.distribute.Strategy,
        runner: StepRunner,
        coordinator: Coordinator,
        settings: dict[str, object],
    ) -> None:
        self._strategy = strategy
        self._runner = runner
        self._coordinator = coordinator
        self._settings = settings
        self._reduction_checked = False

    def before_fit(self, arguments: dict[str, object]) -> None:
        """Gives all ranks the same seeds, unless each has data of its own."""
        for component in self._runner.components:
            component.on_fit_begin(arguments)
        check_compatible(self._runner.features, callback_features(arguments.get("callbacks")))
        renew_input_seed()
        if self._runner.group.active_world.size > 1 and not is_per_rank(arguments.get("x")):
            share_seeds(self._runner.group, self._coordinator)
        for component in self._runner.components:
            component.on_fit_ready(arguments)

    def after_fit(self, model: keras.Model, *, completed: bool) -> None:
        """Leaves all ranks with the same state, unless an error has ended `fit`."""
        for component in self._runner.components:
            component.on_fit_end(model, completed=completed)
        if completed:
            # Elastic jobs skip the comparison, since losing a rank in it would fail a finished
            # training.
            if not self._runner.group.global_world.is_elastic:
                self._runner.compare_weights(model)

    def after_outermost_call(self) -> None:
        """Drops the dataset, which may hold large arrays or a method of the model.

        Strategies live as long as the process.
        """
        self._runner.inputs.dataset = None

    def before_train_on_batch(self, call: Call) -> None:
        """Prepares a step that reads no dataset."""
        if Feature.SHARDING in self._runner.features:
            optimizer = getattr(call.model, "optimizer", None)
            check_compatible(
                {Feature.SHARDING: True, **keras_features()},
                optimizer_features(optimizer),
            )
        self._runner.batch_norm.before_single_batch(call)
        for component in self._runner.components:
            component.on_train_on_batch(call)

    def before_dataset(self, dataset: tf.data.Dataset | None) -> None:
        """Compares the ranks before a dataset is read, and gives all ranks the same weights."""
        call = current_call()
        runner = self._runner
        is_client = runner.sync.has_client_data and is_trained_on(call)
        batch_size = None if dataset is None or is_client else static_batch_size(dataset)
        if call is not None:
            self._prepare_model(call, dataset, batch_size)
        settings: dict[str, Any] = {
            "global batch size": batch_size,
            "strategy": self._settings,
            "versions": versions(),
        }
        if call is not None and is_trained_on(call):
            runner.recovery.compare_settings(lambda: {**settings, **lasting_settings(call)})
        if runner.recovery.is_prepared():
            self._reduction_checked = True  # workers that join later do not take part in it
            return
        if self._runner.group.active_world.size == 1:
            if tf.executing_eagerly():
                self._check_reduction(call)
            self._reduction_checked = True
            return
        if dataset is not None and unseeded_shuffle(dataset):
            raise UnsupportedError(
                "All ranks must shuffle identically, but this dataset was shuffled without a "
                "seed before the strategy was created. Create the strategy first, or use "
                "shuffle(..., seed=1).",
                seed=None,
            )
        if call is not None:
            settings |= call_settings(call)
            if (
                dataset is None
                or runner.sync.has_client_data
                or is_per_rank(call.arguments.get("x"))
            ):
                # Each rank may have counted the classes of its own samples.
                settings[call.method].pop("class_weight", None)
            if not self._are_optimizers_alike(call):
                # Rank 0 broadcasts the learning rate with the rest of its state.
                settings["optimizer"].pop("learning_rate", None)
        self._coordinator.compare(call.method if call else "training", settings)
        self._compare_input(dataset)
        self._check_reduction(call)
        if runner.may_partition(call):
            reads = runner.partitioning.count_reads
            gather = functools.partial(self._coordinator.gather, "compare uses of the size")
            runner.group.run_setup(lambda: reads.agree(gather), default=None)
        if runner.global_generator is not None and tf.executing_eagerly():
            runner.global_generator.broadcast(self._strategy)
        runner.initial_values.broadcast_new()
        if call is not None:
            # Ranks that exchange in every step compare the rest before the first one.
            runner.initial_values.compare(
                call.model, is_thorough=call.method != "fit" or runner.sync.has_local_steps
            )
            finalize_layers(call.model)

    def _check_reduction(self, call: Call | None) -> None:
        if not self._reduction_checked:
            self._reduction_checked = True
            if not self._runner.group.is_joining:  # the others have done so
                check_reduction(self._strategy, call.model if call else None)

    def _compare_input(self, dataset: tf.data.Dataset | None) -> None:
        """Has the next step compare the floats of a dataset that all ranks should have."""
        runner = self._runner
        runner.agreement.reread_refused()
        if dataset is None or is_per_rank(dataset) or runner.sync.has_client_data:
            return
        if runner.compares_values and tf.executing_eagerly():
            runner.agreement.add_dataset(dataset)

    def _prepare_model(
        self, call: Call, dataset: tf.data.Dataset | None, batch_size: int | None
    ) -> None:
        # Imported late, since it subclasses Keras: see `_compat/keras_version.py`.
        from tfdist.integration.optimizers.loss_scale import is_keras_loss_scale

        optimizer = getattr(call.model, "optimizer", None)
        trains = is_trained_on(call)
        # The batch size of a per-rank dataset is not the global one.
        global_size = None if dataset is None or is_per_rank(dataset) else batch_size
        is_global = dataset is not None and not is_per_rank(dataset)
        is_partitioned = (
            is_global
            and not self._runner.runs_directly(call)
            and not self._runner.sync.has_local_steps
        )
        check_call(
            call,
            getattr(dataset, "element_spec", None),
            self._strategy.topology,
            is_partitioned=is_partitioned,
        )
        # The first axis of a partitioned step's batch need not be its samples.
        has_shards = not self._runner.inputs.trains_on_whole_batches
        if trains and has_shards and not is_partitioned and self._strategy.is_chief:
            warn_of_idle_replicas(global_size, self._strategy.topology)
        self._check_features(call.model, trains=trains)
        if trains:
            self._prepare_batch_norm(call)
        if self._strategy.is_chief:
            warn_of_keras_distribution()
        make_replica_safe(optimizer)
        adopt(optimizer, self._strategy)
        if is_keras_loss_scale(optimizer):
            from tfdist.mixed_precision import LossScaleOptimizer

            LossScaleOptimizer.take_over(optimizer)
        for component in self._runner.components:
            component.on_call_begin(call, trains=trains)

    def _prepare_batch_norm(self, call: Call) -> None:
        runner = self._runner
        if not runner.sync.has_local_steps:
            runner.batch_norm.watch(call, can_synchronize=True)
        elif runner.sync.has_client_data or runner.inputs.trains_on_whole_batches:
            runner.batch_norm.check_local_steps(call, is_sharded=False)
        else:
            runner.batch_norm.check_local_steps(call, is_sharded=True)
            runner.batch_norm.watch(call, can_synchronize=False)

    def _check_features(self, model: keras.Model, *, trains: bool) -> None:
        features = dict(model_features(model))
        if trains:
            features |= optimizer_features(getattr(model, "optimizer", None))
            compression = self._settings["compression"]
            features[Feature.POWER_SGD] = compression if isinstance(compression, dict) else False
            features[Feature.FP16] = compression == "fp16"
        # A model's own `fit` is a custom training loop, whose steps are never local or repeated.
        if not is_running():
            features |= {Feature.ELASTIC: None, Feature.STALE_GRADIENTS: None}
        check_compatible(features)

    def _are_optimizers_alike(self, call: Call) -> bool:
        """Returns whether all ranks have the same number of variables and of optimizer steps.

        If only one rank has loaded a file, this builds the optimizers of the others.

        This is a collective: every rank must call it.
        """
        model = call.model
        iterations = getattr(getattr(call.model, "optimizer", None), "iterations", None)
        if iterations is None:
            return True
        steps = int(first_copy(unwrap(iterations)).numpy())
        # One integer carries both counts, with the steps in its low 40 bits.
        packed = len(all_variables(model)) * 2**40 + steps
        numbers = self._coordinator.gather(f"{call.method}: compare optimizers", packed)
        if len({number >> 40 for number in numbers}) > 1:
            with self._strategy.scope():
                build_optimizer(model)
        return len(set(numbers)) == 1


def versions() -> dict[str, str]:
    """Returns the versions of TensorFlow, Keras and tfdist."""
    # Importing the top-level package here would invert the layers.
    return {
        "tensorflow": tf.__version__,
        "keras": keras.__version__,
        "tfdist": sys.modules["tfdist"].__version__,
    }
