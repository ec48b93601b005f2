"""What comes before a model runs on several replicas."""

import sys
from typing import Any

import tensorflow as tf

from tfdist._extended.datasets.chain import static_batch_size, unseeded_shuffle
from tfdist._extended.datasets.own_data import is_own
from tfdist._extended.seeds import share_seeds
from tfdist._keras.layers.finishing import finish_layers
from tfdist._keras.optimizers.adoption import adopt, make_replica_safe
from tfdist._keras.running.calls import Call, current_call, is_trained_on
from tfdist._keras.running.settings import call_settings, lasting_settings
from tfdist._keras.state.training_state import build_optimizer
from tfdist._keras.variables import all_variables, first_copy, unwrap
from tfdist._keras.version import keras
from tfdist.agreement import Agreement
from tfdist.checks import check_call, check_compression, check_reduction, check_shuffle


class Preparation:
    """Refuses what would go wrong without a word, and lets all ranks of a strategy with these settings begin alike."""

    def __init__(self, strategy: Any, agreement: Agreement, settings: dict[str, Any]) -> None:
        self._strategy, self._agreement, self._settings = strategy, agreement, settings
        self._reduction_checked = False

    def begin_fit(self, arguments: dict[str, Any]) -> None:
        """Lets all ranks go on from the same seeds, but where each has data of its own."""
        elasticity, apart = self._strategy.extended.elasticity, self._strategy.extended.apart
        if elasticity is not None:
            elasticity.has_trained = False
        if apart is not None:
            apart.begin_fit(arguments)
        if self._strategy.size > 1 and not is_own(arguments.get("x")):
            share_seeds(self._strategy.extended.ranks, self._agreement)
        if elasticity is not None:
            elasticity.begin_fit()
            if elasticity.skips:
                arguments["epochs"] = arguments.get("initial_epoch", 0)

    def end_fit(self, is_whole: bool) -> None:
        """Leaves all ranks with the same, unless an error has ended it."""
        extended, call = self._strategy.extended, current_call()
        if extended.elasticity is not None:
            if is_whole:  # what the others had sent before they went on may have let it finish
                extended.elasticity.members.end_if_left_out()
            extended.elasticity.has_trained = is_whole
        if extended.apart is not None:
            extended.apart.end_fit(is_whole)
        if is_whole and call is not None:
            extended.ranks.dataset = None  # its arrays may be large, and strategies live as long as the process
            if extended.sharding is not None:
                extended.sharding.gather(call.model.optimizer)
            if extended.elasticity is None:  # else a rank that is lost now would end a training that is done
                extended.compare_weights(call.model)

    def begin(self, dataset: tf.data.Dataset | None) -> None:
        """Compares the ranks before a dataset is read, and gives all the same weights."""
        call = current_call()
        apart = self._strategy.extended.apart
        if apart is not None and call is not None:
            apart.exchange()
        is_client = apart is not None and apart.reads_own_data and is_trained_on(call)
        batch_size = None if dataset is None or is_client else static_batch_size(dataset)
        if call is not None:
            # Imported late, since they subclass Keras: see `_keras/version.py`.
            from tfdist._keras.optimizers.loss_scale import is_keras_loss_scale
            from tfdist.mixed_precision import LossScaleOptimizer

            # By the policy OFF, a batch is that of one rank.
            of_all = None if dataset is None or is_own(dataset) else batch_size
            check_call(call, getattr(dataset, "element_spec", None), of_all, self._strategy.topology)
            optimizer = getattr(call.model, "optimizer", None)
            check_compression(optimizer, self._settings["compression"])
            make_replica_safe(optimizer)
            adopt(optimizer, self._strategy)
            if is_keras_loss_scale(optimizer):
                LossScaleOptimizer.take_over(optimizer)
            if self._strategy.extended.sharding is not None:
                self._strategy.extended.sharding.prepare(optimizer, trains=is_trained_on(call))
        settings: dict[str, Any] = {"global batch size": batch_size, "strategy": self._settings, "versions": versions()}
        elasticity = self._strategy.extended.elasticity
        if elasticity is not None and call is not None and is_trained_on(call):
            elasticity.compare({**settings, **lasting_settings(call)})
        is_prepared = elasticity is not None and elasticity.is_prepared()
        if self._strategy.size == 1 or is_prepared:
            self._reduction_checked = True  # those who join later do not take part in it
            return
        check_shuffle(dataset is not None and unseeded_shuffle(dataset))
        if call is not None:
            settings |= call_settings(call)
            if dataset is None or getattr(apart, "reads_own_data", False) or is_own(call.arguments.get("x")):
                settings[call.method].pop("class_weight", None)  # each rank may have counted the classes of its own rows
            if not self._are_optimizers_alike(call):
                settings["optimizer"].pop("learning_rate", None)  # that of rank 0 is taken, with all else that it has loaded
        self._agreement.compare(call.method if call else "training", settings)
        if not self._reduction_checked:
            self._reduction_checked = True
            if elasticity is None or not elasticity.is_guest:  # the others have done so
                check_reduction(self._strategy)
        variables = self._strategy.extended.new_variables
        variables.broadcast_new()
        if call is not None:
            # Where all exchange in every step, they compare the rest before the first one.
            variables.compare(call.model, is_thorough=call.method == "fit" and apart is not None)
            finish_layers(call.model)

    def _are_optimizers_alike(self, call: Call) -> bool:
        """Whether all ranks have taken as many steps; where one alone has loaded a file, the others' have no variables yet."""
        model, iterations = call.model, getattr(getattr(call.model, "optimizer", None), "iterations", None)
        if iterations is None:
            return True
        steps = int(first_copy(unwrap(iterations)).numpy())
        numbers = self._agreement.gather(f"{call.method}: compare optimizers", len(all_variables(model)) * 2**40 + steps)
        if len({number >> 40 for number in numbers}) > 1:
            with self._strategy.scope():
                build_optimizer(model)
        return len(set(numbers)) == 1


def versions() -> dict[str, str]:
    """Those of what trains."""
    # To import the package here, which names all that is public, would turn the order of imports round.
    return {"tensorflow": tf.__version__, "keras": keras.__version__, "tfdist": sys.modules["tfdist"].__version__}
