"""The checkpoint of a pipeline that ignored `trainable` resumes, and each weight keeps its own
optimizer state.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.compat import cases, frozen_pipeline
from tests.compat.releases import unpack
from tests.support.versions import keras_3_before
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import CheckpointError
from tfdist.optimizers import GlobalClip
from tfdist.pipeline import PipelineModel
from tfdist.state.checkpoint_formats import adapt
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.plain_clone import plain_clone_of
from tfdist.state.training_state import build_optimizers, signature, training_variables


def plain_weights():
    """Two epochs with the weights that the old release trained, and one with those that the script
    asks for.
    """
    model = frozen_pipeline.network()
    optimizer = frozen_pipeline.adam()
    before = list(model.trainable_weights)
    after = list(frozen_pipeline.with_changes(model).trainable_weights)
    model.trainable = True
    optimizer.build(model.weights)
    for trained in (before, before, after):
        for x, y in cases.dataset():
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(model(x) - y))
            optimizer.apply_gradients(list(zip(tape.gradient(loss, trained), trained)))
    return frozen_pipeline.weights(model)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.1.0", "1.0.0"])
def test_it_resumes_as_a_plain_model_would(release, tmp_path, caplog):
    model = frozen_pipeline.train(unpack(f"frozen_pipeline/{release}", tmp_path), 3)
    for actual, expected in zip(frozen_pipeline.weights(model), plain_weights(), strict=True):
        np.testing.assert_allclose(actual.numpy(), expected.numpy(), rtol=1e-4, atol=1e-5)
    assert "may have trained frozen weights" in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(bool(KERAS_3), reason="only Keras 2 ignores what is frozen after `compile`")
def test_a_change_after_compile_is_ignored(tmp_path, caplog):
    folder = unpack("frozen_pipeline/1.0.0", tmp_path)
    frozen_pipeline.train(
        folder, 2, after_compile=lambda model: setattr(model.get_layer("first"), "trainable", False)
    )
    assert "may have trained frozen weights" in caplog.text


def test_a_finished_training_has_the_weights_that_early_stopping_restored(tmp_path):
    (path,) = unpack("frozen_pipeline/1.0.0", tmp_path).glob("*.tfdist")
    last = [
        weight.numpy() for weight in frozen_pipeline.weights(frozen_pipeline.train(tmp_path, 2))
    ]
    with np.load(path) as file:
        arrays = dict(file) | {f"last{index}": 2 * file[f"v{index}"] for index in range(len(last))}
    with path.open("wb") as file:
        np.savez(file, **arrays)
    for actual, expected in zip(
        frozen_pipeline.weights(frozen_pipeline.train(tmp_path, 2)), last, strict=True
    ):
        np.testing.assert_array_equal(actual.numpy(), 2 * expected)


class Constant(keras.optimizers.schedules.LearningRateSchedule):
    """Has no config."""

    def __call__(self, step):
        return 0.1


OPTIMIZERS = {
    "ema": lambda: keras.optimizers.Adam(Constant(), use_ema=True),
    "adafactor": keras.optimizers.Adafactor,
    "other": lambda: (
        keras.optimizers.Muon(exclude_layers=["last/kernel"])
        if KERAS_3
        else keras.optimizers.legacy.Adam(Constant())
    ),
    **cases.OPTIMIZERS,
    # The global norm depends on what is frozen.
    "global_clip": lambda: GlobalClip(cases.sgd(), clipnorm=0.3),
}


def numbered(model):
    """The arrays of a checkpoint in which each variable has a value of its own."""
    return {
        f"v{index}": np.full(variable.shape, index + 1.0)
        for index, variable in enumerate(training_variables(model))
    }


def in_format_3(model, arrays):
    """A checkpoint of these arrays from the end of an epoch."""
    about = {"format": 3, "model": signature(model), "place": {"step": 0}}
    return Checkpoint(about, arrays | {"random": np.zeros(())})


def load(model, arrays):
    for index, variable in enumerate(training_variables(model)):
        variable.assign(tf.cast(arrays[f"v{index}"], variable.dtype))


def after_updates(model):
    """The weights that are trainable with and without the changes, after updates that depend on
    their optimizer state.
    """
    for _ in range(2):
        model.optimizer.apply_gradients(
            [(tf.constant(cases.wave(tuple(w.shape), 1)), w) for w in model.trainable_variables]
        )
    layers = [model.model.get_layer("block").parts[2], model.model.get_layer("last")]
    return np.concatenate([weight.ravel() for layer in layers for weight in layer.get_weights()])


@pytest.mark.slow(except_for=["ema"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_state_of_any_optimizer_is_renumbered(name):
    if name == "other" and keras_3_before("3.13"):
        pytest.skip("Keras's Muon runs on TensorFlow since 3.13")

    def built(network):
        model = PipelineModel(network, ["CPU:0"] * 2, "gpipe", balance=[2, 1])
        model.model.get_layer("first").trainable = False
        build_optimizers(cases.compiled(model, OPTIMIZERS[name]()), Checkpoint({}, {}))
        return model

    old = built(frozen_pipeline.network())
    new = built(frozen_pipeline.with_changes(frozen_pipeline.network()))
    arrays = numbered(old) | {
        "kept own 0/0, 64 bytes/rest": np.ones(16),
        "kept v 0/steps": np.ones(()),
    }
    migrated = adapt(in_format_3(old, arrays), new, "")
    shapes = {
        f"v{index}": tuple(variable.shape) for index, variable in enumerate(training_variables(new))
    }
    assert migrated.shapes == shapes | {"kept v 0/steps": (), "random": ()}
    load(old, arrays)
    load(new, migrated.arrays)
    if name != "ema":
        np.testing.assert_allclose(
            after_updates(new), after_updates(old), rtol=1e-6, equal_nan=False
        )
    else:
        unfrozen = new.model.get_layer("block").parts[-1].kernel
        saved = unfrozen.numpy()
        new.optimizer.finalize_variable_values(new.trainable_variables)
        np.testing.assert_array_equal(unfrozen.numpy(), saved)
        assert isinstance(new.optimizer._learning_rate, Constant)


@pytest.mark.slow(except_for=["repeated1"])
@pytest.mark.parametrize("repeated", [(), (0,), (3,), (0, 3)])
def test_changes_that_the_script_repeats_in_the_copy_did_apply(repeated):
    """Part 0 is frozen and part 3 unfrozen, so that the file need not show which were trained."""

    def change(network, indices):
        for index in indices:
            network.get_layer("block").parts[index].trainable = index == 3
        return network

    def built(changed):
        model = PipelineModel(
            change(frozen_pipeline.network(), changed), ["CPU:0"] * 2, "gpipe", balance=[2, 1]
        )
        change(model.model, repeated)
        build_optimizers(cases.compiled(model, cases.sgd()), Checkpoint({}, {}))
        return model

    def state(model):
        """Each weight's first element, and that of its momentum."""
        momentums = dict(
            zip(map(id, model.trainable_variables), model.optimizer.momentums, strict=True)
        )
        return [
            (
                weight.numpy().flat[0],
                momentums[id(weight)].numpy().flat[0] if id(weight) in momentums else 0,
            )
            for weight in frozen_pipeline.weights(model.model)
        ]

    old = built(())
    new = built((0, 3))
    load(old, numbered(old))
    load(new, adapt(in_format_3(old, numbered(old)), new, "").arrays)
    assert state(new) == [
        (weight, 0 if index in (2, 3) else momentum)
        for index, (weight, momentum) in enumerate(state(old))
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_assignments_to_the_copy_act_as_they_did_on_a_plain_clone(seed):
    changed = frozen_pipeline.with_changes(frozen_pipeline.network())
    old, new = (
        PipelineModel(network, ["CPU:0"] * 2, "gpipe", balance=[2, 1])
        for network in (frozen_pipeline.network(), changed)
    )

    def layers(model):
        return [
            model,
            model.model,
            model.model.get_layer("block"),
            *model.model.get_layer("block").parts,
        ]

    def trained(model):
        clone = plain_clone_of(model)
        ids = clone.trainable if clone else list(map(id, model.trainable_variables))
        return [id(weight) in ids for weight in frozen_pipeline.weights(model.model)]

    for index, value in np.random.default_rng(seed).integers([len(layers(old)), 2], size=(12, 2)):
        layers(old)[index].trainable = layers(new)[index].trainable = bool(value)
        assert trained(new) == trained(old)


class Nested(keras.layers.Layer):
    def __init__(self, **kwargs):
        super().__init__(**kwargs)
        self.inner = keras.Sequential(
            [keras.Input((2,)), keras.layers.Dense(2, trainable=False), keras.layers.Dense(2)]
        )

    def build(self, input_shape):
        self.built = True

    def call(self, x):
        return self.inner(x)


@pytest.mark.slow
def test_unfreezing_what_a_plain_clone_had_not_frozen():
    """Keras 3 skips that assignment, so a sublayer that its constructor froze stayed frozen."""
    counts = []
    for is_frozen in (False, True):
        network = keras.Sequential(
            [keras.Input((2,)), Nested(name="nested"), keras.layers.Dense(1)]
        )
        if is_frozen:
            network.get_layer("nested").inner.trainable = False
        model = PipelineModel(network, ["CPU:0"] * 2, "gpipe", balance=[1, 1])
        model.model.get_layer("nested").inner.trainable = True
        clone = plain_clone_of(model)
        counts.append(len(clone.trainable if clone else model.trainable_variables))
    assert counts[0] == counts[1]


@pytest.mark.slow
@pytest.mark.skipif(bool(KERAS_3), reason="only Keras 2 allows it")
def test_another_layer_may_set_trainable_before_it_is_initialized():
    class Early(keras.layers.Layer):
        def __init__(self):
            self.trainable = False
            super().__init__(trainable=self.trainable)

    model = PipelineModel(
        frozen_pipeline.with_changes(frozen_pipeline.network()),
        ["CPU:0"] * 2,
        "gpipe",
        balance=[2, 1],
    )
    assert plain_clone_of(model)
    assert not Early().trainable


@pytest.mark.slow
def test_it_is_refused_for_another_optimizer(tmp_path):
    with pytest.raises(CheckpointError, match="another model or optimizer"):
        frozen_pipeline.train(unpack("frozen_pipeline/1.0.0", tmp_path), 3, cases.sgd)
