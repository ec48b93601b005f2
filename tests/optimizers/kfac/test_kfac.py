"""K-FAC against a NumPy reference, and against the Fisher matrix itself."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.comm.reducers.reducers import place_ranks
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.optimizers.kfac import reference
from tests.support.references import tfdist_reference
from tests.support.steps import logged
from tests.support.sync import combinations as local
from tests.support.sync.local_sgd import between_hosts, some_rows
from tests.support.training import assert_same_training, dense, train, train_ours, train_reference
from tfdist import HierarchicalStrategy
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import copies
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation, KFAC
from tfdist.sync import LocalSGD

RNG = np.random.default_rng(0)
RATE = 0.5
DAMPING = 0.02
KL_CLIP = 0.05


def product(y, s):
    """A loss whose gradient with respect to `s` is `y`, for each sample."""
    return tf.reduce_sum(y * s, axis=list(range(1, len(s.shape))))


def step_of(layer, x, y):
    """What the weights of one layer lose in a step."""
    model = keras.Sequential([keras.Input(x.shape[1:], dtype=str(x.dtype)), layer])
    model.compile(KFAC(RATE, 0.0, DAMPING, kl_clip=KL_CLIP), product)
    before = model.get_weights()
    model.fit(x, y, batch_size=len(x), shuffle=False, verbose=0)
    return [old - new for old, new in zip(before, model.get_weights(), strict=True)]


def expected(groups, samples):
    return reference.changes(groups, samples, RATE, DAMPING, KL_CLIP)


def assert_near(actual, wanted):
    assert np.abs(actual - wanted).max() <= 1e-5 * np.abs(wanted).max()


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(5,), (3, 5)])
@pytest.mark.parametrize("use_bias", [True, False])
def test_dense_layers_match_the_reference(shape, use_bias):
    x = RNG.normal(size=(7, *shape)).astype("float32")
    y = RNG.normal(size=(7, *shape[:-1], 4)).astype("float32")
    actual = step_of(keras.layers.Dense(4, use_bias=use_bias), x, y)
    a = x.reshape(-1, 5)
    (wanted,) = expected([(reference.with_one(a) if use_bias else a, y.reshape(-1, 4))], samples=7)
    assert_near(np.concatenate([actual[0], *(bias[None] for bias in actual[1:])]), wanted)


CONVOLUTIONS = [
    {"kernel_size": 3, "padding": "same", "strides": 2},
    {"kernel_size": (2, 3), "padding": "valid", "dilation_rate": 2},
    {"kernel_size": 3, "padding": "same", "groups": 2},
    {"kernel_size": 1, "use_bias": False},
]


@pytest.mark.slow
@pytest.mark.parametrize("settings", CONVOLUTIONS)
def test_convolutions_match_the_reference(settings):
    x = RNG.normal(size=(5, 8, 7, 4)).astype("float32")
    layer = keras.layers.Conv2D(6, **settings)
    y = RNG.normal(size=layer.compute_output_shape(x.shape)).astype("float32")
    kernel, *bias = step_of(layer, x, y)
    groups = []
    for inputs, gradients in zip(
        np.split(x, layer.groups, -1), np.split(y, layer.groups, -1), strict=True
    ):
        a = reference.patches(
            inputs, layer.kernel_size, layer.strides, layer.dilation_rate, layer.padding
        )
        groups.append(
            (reference.with_one(a) if bias else a, gradients.reshape(-1, 6 // layer.groups))
        )
    assert_near(
        np.concatenate([kernel.reshape(-1, 6), *(vector[None] for vector in bias)]),
        np.concatenate(expected(groups, samples=5), 1),
    )


def test_embeddings_match_the_reference():
    x = RNG.integers(0, 6, size=(9, 3)).astype("int32")
    y = RNG.normal(size=(9, 3, 4)).astype("float32")
    (actual,) = step_of(keras.layers.Embedding(8, 4), x, y)
    assert_near(actual, expected([(np.eye(8)[x.ravel()], y.reshape(-1, 4))], samples=9)[0])
    assert not actual[6:].any()


@pytest.mark.slow
def test_factors_are_averaged_and_inverses_follow_them():
    """Three steps; factors in each, inverses in the first and the third, with a damping of their
    own.
    """
    schedule = keras.optimizers.schedules.PiecewiseConstantDecay([1], [DAMPING, 4 * DAMPING])
    x = RNG.normal(size=(12, 3)).astype("float32")
    y = RNG.normal(size=(12, 2)).astype("float32")
    optimizer = KFAC(
        0.1, 0.0, schedule, 0.6, factor_update_steps=1, inverse_update_steps=2, kl_clip=None
    )
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2, use_bias=False)])
    model.compile(optimizer, product)
    weights = model.get_weights()[0].astype("float64")
    running = [0.0, 0.0]
    model.fit(x, y, batch_size=4, shuffle=False, verbose=0)
    for step, decay in enumerate((0, 0.5, 0.6)):  # the mean of the first two
        a = x[4 * step : 4 * step + 4]
        g = y[4 * step : 4 * step + 4]
        running = [
            decay * old + (1 - decay) * new
            for old, new in zip(running, reference.factors(a, g, 4), strict=True)
        ]
        if step % 2 == 0:
            ((inputs, gradients),) = reference.inverses([running], (DAMPING, 4 * DAMPING)[step > 1])
        weights -= 0.1 * inputs @ (a.T @ g / 4) @ gradients
    assert_near(model.get_weights()[0], weights)


@pytest.mark.slow
def test_the_factors_give_the_fisher_matrix_of_independent_inputs_and_gradients():
    """Each input with each label, and a model that does not know them yet."""
    inputs = RNG.normal(size=(6, 4))
    classes = 3
    x = np.repeat(inputs, classes, 0).astype("float32")
    y = np.tile(np.arange(classes), 6).astype("int32")
    layer = keras.layers.Dense(classes, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((4,)), layer])
    model.compile(KFAC(0.1), entropy())
    model.fit(x, y, batch_size=len(x), verbose=0)
    a, g = (factor.numpy()[0] for factor in factors_of(model.optimizer))
    per_sample = [
        np.outer([*row, 1], 1 / classes - np.eye(classes)[label]).ravel()
        for row, label in zip(x, y, strict=True)
    ]
    np.testing.assert_allclose(
        np.kron(a, g), np.mean([np.outer(row, row) for row in per_sample], 0), atol=1e-6
    )


def factors_of(optimizer):
    """A and G of each layer."""
    curvature = optimizer._curvature()
    return [factor for block in curvature._variables for factor in curvature.factors(block)]


def network():
    layers = keras.layers
    shared = layers.Dense(8, "tanh", kernel_initializer=keras.initializers.GlorotUniform(3))
    image = keras.Input((6, 6, 2))
    x = layers.Conv2D(
        4,
        3,
        strides=2,
        padding="same",
        activation="relu",
        kernel_initializer=keras.initializers.HeNormal(1),
    )(image)
    x = layers.Dense(8, kernel_initializer=keras.initializers.HeNormal(2))(layers.Flatten()(x))
    x = layers.LayerNormalization()(shared(shared(x)))
    return keras.Model(image, layers.Dense(3, kernel_initializer=keras.initializers.HeNormal(4))(x))


DATA = (
    np.random.default_rng(1).normal(size=(80, 6, 6, 2)).astype("float32"),
    np.random.default_rng(2).integers(0, 3, size=80).astype("int32"),
)
SETTINGS = {"factor_update_steps": 2, "inverse_update_steps": 4}
OPTIMIZERS = (
    lambda: KFAC(0.05, **SETTINGS),
    lambda: GradientAccumulation(KFAC(0.05, **SETTINGS), 2),
    lambda: LossScaleOptimizer(KFAC(inner=keras.optimizers.Adam(0.01), **SETTINGS), 1024.0, 3),
)


def entropy():
    return keras.losses.SparseCategoricalCrossentropy(from_logits=True)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(2, 1, "horovod"), Layout(3, 1, "tensorflow"))
def test_weights_are_those_of_one_process_after_20_steps():
    strategy = HierarchicalStrategy()
    for optimizer in OPTIMIZERS:
        results = train(
            strategy,
            network,
            DATA,
            fit={"batch_size": 8, "epochs": 2},
            optimizer=optimizer,
            loss=entropy,
            reference=tfdist_reference,
        )
        assert_same_training(results, 1e-4)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_inside_accumulation_and_loss_scaling():
    """Three nested conditions span both devices.

    The infinite sample makes the outermost skip a step.
    """

    def optimizer():
        return LossScaleOptimizer(OPTIMIZERS[1](), 1024.0, 3)

    x = DATA[0].copy()
    y = DATA[1]
    x[30] = np.inf
    results = train(
        HierarchicalStrategy(),
        network,
        (x, y),
        fit={"batch_size": 8, "epochs": 2},
        optimizer=optimizer,
        loss=entropy,
        reference=tfdist_reference,
    )
    assert_same_training(results, 1e-4)
    # Of 20 batches, 2 are skipped.
    assert int(results[0][0].optimizer.inner_optimizer.iterations.numpy()) == 9
    assert all(np.isfinite(weight).all() for weight in results[0][0].get_weights())


class Held(keras.callbacks.Callback):
    """Notes how many factors and inverses this rank has."""

    def on_train_batch_end(self, batch, logs=None):
        slots = [
            slot
            for slot, _ in slots_of(self.model.optimizer)
            if "factor" in slot.name or "inverse" in slot.name
        ]
        self.share = np.mean([copies(slot)[0].numpy().size > 0 for slot in slots])


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_layers_are_sharded_with_the_optimizer():
    held = Held()
    strategy = HierarchicalStrategy(shard_optimizer=True)
    ours = train_ours(
        strategy,
        network,
        DATA,
        fit={"batch_size": 8, "callbacks": [held]},
        optimizer=OPTIMIZERS[0],
        loss=entropy,
    )
    plain = train_reference(
        network,
        DATA,
        fit={"batch_size": 8},
        optimizer=OPTIMIZERS[0],
        loss=entropy,
        reference=tfdist_reference,
    )
    assert_same_training([ours, plain], 1e-4)
    assert 0 < held.share < 1


@pytest.mark.slow
def test_a_custom_training_loop():
    """As in a script for any optimizer; and one that takes the gradients elsewhere."""
    x = RNG.normal(size=(80, 5)).astype("float32")
    y = RNG.integers(0, 3, 80)
    model, _ = two_heads()
    optimizer = KFAC(0.05, **SETTINGS)

    def gradients(x, y):
        with tf.GradientTape() as tape:
            loss = entropy()(y, model(x, training=True))
        return tape.gradient(loss, model.trainable_variables)

    @tf.function
    def step(x, y):
        optimizer.apply_gradients(zip(gradients(x, y), model.trainable_variables, strict=True))

    for at in range(0, 80, 8):
        step(x[at : at + 8], y[at : at + 8])
    same, _ = two_heads()
    same.compile(KFAC(0.05, **SETTINGS), entropy())
    same.fit(x, y, batch_size=8, shuffle=False, verbose=0)
    for mine, theirs in zip(model.get_weights(), same.get_weights(), strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)
    computed = tf.function(gradients)(x, y)
    with refused(UnsupportedError, layer=...) as caught:
        optimizer.apply_gradients(zip(computed, model.trainable_variables, strict=True))
    assert caught.value.received["layer"].startswith("dense")


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"damping": 0.0}, {"damping": 0.0}),
        ({"factor_update_steps": 0}, {"factor_update_steps": 0}),
        ({"inverse_update_steps": 0}, {"inverse_update_steps": 0}),
        ({"learning_rate": 0.1, "inner": "sgd"}, {"learning_rate": 0.1, "inner": "str"}),
        ({"inner": lambda: keras.optimizers.SGD(clipnorm=1.0)}, {"optimizer": "SGD"}),
        ({"inner": KFAC}, {"optimizer": "KFAC"}),
    ],
)
def test_arguments_that_are_refused(settings, facts):
    with refused(InvalidArgumentError, **facts):
        KFAC(**{name: value() if callable(value) else value for name, value in settings.items()})


def two_heads():
    keras.utils.set_random_seed(1)
    body = keras.layers.Dense(4, "tanh")
    heads = [keras.layers.Dense(3), keras.layers.Dense(3)]
    return [keras.Sequential([keras.Input((5,)), body, head]) for head in heads]


def test_heads_that_take_turns_both_learn():
    models = two_heads()
    optimizer = KFAC(0.1)
    variables = [*models[0].trainable_variables, *models[1].layers[-1].trainable_variables]
    optimizer.build(variables)
    before = [variable.numpy() for variable in variables]
    x = RNG.normal(size=(8, 5)).astype("float32")
    y = RNG.integers(0, 3, 8)
    for step in range(4):
        model = models[step % 2]
        with tf.GradientTape() as tape:
            loss = entropy()(y, model(x))
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
    assert all(
        abs(old - new.numpy()).max() > 1e-4 for old, new in zip(before, variables, strict=True)
    )


@pytest.mark.slow
def test_the_last_backward_pass_counts():
    """As in a GAN, whose generator's loss goes back through the discriminator too."""
    model, _ = two_heads()
    x = RNG.normal(size=(8, 5)).astype("float32")
    y = RNG.integers(0, 3, 8)
    factors = []
    for other_loss in (False, True):
        optimizer = KFAC(0.1)
        with tf.GradientTape(persistent=True) as tape:
            loss = entropy()(y, model(x))
            other = -100 * loss
        if other_loss:
            tape.gradient(other, model.trainable_variables)
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.build(model.trainable_variables)
        optimizer.learning_rate = 0.0
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
        factors.append([factor.numpy() for factor in factors_of(optimizer)])
    for one, other in zip(*factors, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-5)


@pytest.mark.slow
def test_layers_that_are_frozen_later():
    model, _ = two_heads()
    optimizer = KFAC(0.1)
    x = RNG.normal(size=(8, 5)).astype("float32")
    y = RNG.integers(0, 3, 8)
    for frozen in (False, True):
        model.layers[0].trainable = not frozen
        model.compile(optimizer, entropy())
        before = model.get_weights()
        model.fit(x, y, batch_size=4, verbose=0)
        changed = [
            abs(old - new).max() > 0 for old, new in zip(before, model.get_weights(), strict=True)
        ]
        assert changed == [not frozen, not frozen, True, True]


@pytest.mark.slow
def test_unsupported_losses_nan_and_reuse_are_refused():
    x = RNG.normal(size=(16, 5)).astype("float32")
    y = RNG.integers(0, 3, 16)
    model, other = two_heads()
    model.compile(
        KFAC(0.1), keras.losses.SparseCategoricalCrossentropy(from_logits=True, reduction="sum")
    )
    with refused(UnsupportedError, reduction="sum", loss="SparseCategoricalCrossentropy"):
        model.fit(x, y, verbose=0)
    model.compile(KFAC(0.1, inverse_update_steps=1), entropy())
    with pytest.raises(tf.errors.OpError, match=r"Received: layer='dense\w*'\."):
        model.fit(
            np.where(np.arange(16)[:, None] == 3, np.nan, x), y, batch_size=4, epochs=2, verbose=0
        )
    optimizer = KFAC(0.1)
    optimizer.build(model.trainable_variables)
    other.compile(optimizer, entropy())
    with refused(UnsupportedError, optimizer=..., variable=...):
        other.fit(x, y, verbose=0)


@pytest.mark.slow
def test_steps_become_smaller_by_a_schedule():
    """The learning rate alone does not bound them."""
    x = RNG.normal(size=(40, 5)).astype("float32")
    y = RNG.integers(0, 3, 40)
    lengths = {}
    for name, kl_clip in {
        "constant": 1e-4,
        "falling": keras.optimizers.schedules.PiecewiseConstantDecay([4], [1e-4, 1e-8]),
    }.items():
        model, _ = two_heads()
        model.compile(KFAC.from_config(KFAC(10.0, 0.0, kl_clip=kl_clip).get_config()), entropy())
        model.fit(x, y, batch_size=8, verbose=0, shuffle=False)
        before = model.get_weights()
        model.fit(x[:8], y[:8], batch_size=8, verbose=0)
        lengths[name] = (
            sum(
                np.square(old - new).sum()
                for old, new in zip(before, model.get_weights(), strict=True)
            )
            ** 0.5
        )
    assert lengths["falling"] == pytest.approx(lengths["constant"] / 100, rel=0.1)


class RoundingKFAC(KFAC):
    def apply_reduced(self, reduced, variables):
        super().apply_reduced(
            [tf.cast(tf.cast(tensor, tf.bfloat16), tf.float32) for tensor in reduced], variables
        )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_compression_rounds_only_the_gradient_and_warns_that_the_error_is_amplified():
    """Both ranks have the same samples, so their sum is rounded once.

    Small integers make the gradient itself exact.
    """
    rng = np.random.default_rng(0)
    x, y = (
        np.tile(rng.integers(-32, 32, (2, width)), (2, 1)).astype("float32") / 32
        for width in (256, 64)
    )

    def change(strategy, cls):
        with strategy.scope():
            model = keras.Sequential(
                [
                    keras.Input((256,)),
                    keras.layers.Dense(64, use_bias=False, kernel_initializer="zeros"),
                ]
            )
            model.compile(cls(1.0, 0.0, damping=3.0, kl_clip=None), product)
            model.fit(x, y, batch_size=4, shuffle=False, verbose=0)
        return model.get_weights()[0]

    with pytest.MonkeyPatch.context() as monkeypatch, logged() as lines:
        place_ranks(monkeypatch, per_host=1)
        strategy = HierarchicalStrategy(compression="bf16")
        compressed = change(strategy, KFAC)
        exact, rounded = (
            change(HierarchicalStrategy(communicator="local"), cls) for cls in (KFAC, RoundingKFAC)
        )
    assert np.linalg.norm(compressed - rounded) < 1e-4 * np.linalg.norm(exact)
    assert np.linalg.norm(rounded - exact) > 10 * 2**-8 * np.linalg.norm(exact)
    assert sum("amplifies" in line for line in lines) == strategy.is_chief


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_local_steps_have_the_factors_of_their_host():
    """On one host, they are the steps of all ranks.

    The second rank has no sample of the last batch.
    """
    arguments = {"optimizer": lambda: KFAC(0.05, damping=0.3, **SETTINGS), "data": some_rows(17)}
    wanted = local.train(None, **arguments)
    for sharding, xla in ((False, local.XLA), ("hosts", {})):
        actual = local.train(
            LocalSGD(3, scope="hosts"), options={"shard_optimizer": sharding}, **arguments, **xla
        )
        assert local.distance(actual, wanted) < 1e-5


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"), Layout(4, 1, "horovod"))
def test_hosts_shard_their_factors_and_resume():
    """One rank of each host owns the only layer."""

    def build():
        return keras.Sequential([keras.Input((6,)), dense(1, 1)])

    arguments = LocalSGD(3, scope="hosts"), lambda: KFAC(0.05, damping=0.3, **SETTINGS), build
    with between_hosts(ranks_a_host=2):
        actual = local.train_and_resume("factors", *arguments, options={"shard_optimizer": "hosts"})
        assert local.distance(actual, local.train(*arguments)) < 1e-5
