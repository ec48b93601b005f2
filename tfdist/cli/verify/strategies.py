"""Replaces the strategy that a script asks for, so that the two runs can be compared.

The run in plain Keras gets a stand-in that distributes nothing. The ranks get a real strategy that
draws the same random numbers as one process.
"""

import contextlib

import tensorflow as tf

import tfdist
from tfdist._compat.keras_version import choice
from tfdist._compat.patches import Patch
from tfdist.cli.verify.hooks import Function, intercept, replace_everywhere
from tfdist.cli.verify.recorder import RankRecorder, Recorder
from tfdist.cluster.topology import Topology
from tfdist.integration.install import patch_keras


class _PlainStrategy:
    """The interface of `HierarchicalStrategy` on top of TensorFlow's default strategy."""

    recorder: Recorder
    rank = 0
    local_rank = 0
    is_chief = True
    verbose = 1
    pipelined = 0
    local_size = 1
    print = staticmethod(print)
    gradient_path = "Plain Keras; there are no gradients to exchange."

    def __init__(self, devices: list[str] | None = None, **options: object) -> None:
        self.check_input = options.get("check_input", "auto")
        self.loss_reduction = options.get("loss_reduction", "auto")
        self.recorder.result.has_strategy = True
        if options.get("pipelined"):
            self.recorder.stop("pipelines have no counterpart in plain Keras.")
        if options.get("sync") is not None:
            self.recorder.result.hints.add("A sync policy changes results by design.")

    def __getattr__(self, name: str) -> object:
        return getattr(tf.distribute.get_strategy(), name)

    @property
    def size(self) -> int:
        self.recorder.result.hints.add(
            "The script reads the number of ranks or replicas, which is 1 in plain Keras. The "
            "global batch size and the learning rate must not depend on it."
        )
        return 1

    @property
    def num_replicas_in_sync(self) -> int:
        return self.size

    @property
    def devices(self) -> list[str]:
        return ["/device:GPU:0" if tf.config.get_visible_devices("GPU") else "/device:CPU:0"]

    @property
    def topology(self) -> Topology:
        return Topology(("localhost",), (1,))

    def scope(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext(self)

    def chief_first(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def broadcast(self, model: object, *optimizers: object) -> None:
        """Does nothing, since there is no other rank."""

    def barrier(self) -> None:
        """Does nothing, since there is no other rank."""

    def broadcast_object(self, obj: object, root_rank: int = 0) -> object:
        return obj

    def all_gather_object(self, obj: object) -> list[object]:
        return [obj]

    def explain_step(self, model: object) -> str:
        return "Plain Keras runs the step in one process."

    def explain_input(self, dataset: tf.data.Dataset) -> str:
        return "Plain Keras reads all samples."


def install_stand_ins(patch: Patch, recorder: Recorder) -> None:
    """Replaces tfdist's entry points by ones that neither distribute nor patch Keras."""
    _PlainStrategy.recorder = recorder
    replace_everywhere(patch, tfdist, "per_sample", lambda function: function)
    replace_everywhere(patch, tfdist, "data_parallel", tf.function)
    replace_everywhere(patch, tfdist, "distribute", _PlainStrategy)
    replace_everywhere(patch, tfdist, "HierarchicalStrategy", _PlainStrategy)


def force_exact_options(patch: Patch, recorder: RankRecorder) -> None:
    """Turns on `global_randomness` in each strategy, and creates one if the script has none.

    This is a collective: every rank must call it.
    """

    def create(
        original: Function, strategy: tf.distribute.Strategy, *args: object, **options: object
    ) -> None:
        has_global_batch = options.get("sync") is None and not options.get("pipelined")
        is_partitioned = has_global_batch and options.get("loss_reduction", "auto") == "auto"
        is_partitioned = is_partitioned and bool(options.get("partition_steps", True))
        options.update(global_randomness=is_partitioned)
        if options.pop("shard_input", False):
            recorder.result.notes.add("Turned off shard_input, which changes the order of samples.")
        if not is_partitioned:
            recorder.result.notes.add(
                "The strategy's options make steps run on shards, so random layers differ."
            )
        original(strategy, *args, **options)
        recorder.strategies.append(strategy)

    intercept(patch, tfdist.HierarchicalStrategy, "__init__", create)
    # Patching now puts the hooks around tfdist's `fit`, which must not see the dropped callbacks.
    choice.when_chosen(patch_keras)
    if not recorder.reference.has_strategy:
        recorder.result.notes.add("Called tfdist.distribute(), since the script does not.")
        tfdist.distribute()
