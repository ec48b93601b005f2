import logging

import keras
import numpy as np
import pytest
import tensorflow as tf
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.optimizers.common import apply
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.optimizers.dgc import gradients_of, make, SHAPE, state_of, step_under
from tfdist import HierarchicalStrategy
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import group_of
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.optimizers import DGC, residuals


def twin(steps, m, rate, nesterov, chosen_of):
    """Algorithm 1 of the paper in NumPy, given the elements that were chosen in each step."""
    w = np.zeros(SHAPE)
    u = np.zeros(SHAPE)
    v = np.zeros(SHAPE)
    for g, chosen in zip(steps, chosen_of, strict=True):
        u = m * u + g
        v = v + (g + m * u if nesterov else u)
        w = w - rate * np.where(chosen, v, 0)
        u = np.where(chosen, 0, u)
        v = np.where(chosen, 0, v)
    return w, u, v


@pytest.mark.essential
@pytest.mark.parametrize("nesterov", [False, True])
def test_equals_its_twin(nesterov):
    w = tf.Variable(tf.zeros(SHAPE))
    optimizer = make(learning_rate=0.5, nesterov=nesterov)
    steps = gradients_of(0, 6)
    chosen_of = []
    for gradient in steps:
        before = w.numpy()
        apply(optimizer, [gradient], [w])
        chosen_of.append(w.numpy() != before)
    assert 0.05 < np.mean(chosen_of) < 0.14
    expected_w, u, v = twin([g.numpy() for g in steps], 0.9, 0.5, nesterov, chosen_of)
    np.testing.assert_allclose(w.numpy(), expected_w, atol=1e-5)
    np.testing.assert_allclose(state_of(optimizer, w, "velocity"), u, atol=1e-5)
    np.testing.assert_allclose(state_of(optimizer, w), v, atol=1e-5)


@pytest.mark.essential
def test_golden_steps():
    """Worked out by hand: of four elements one is sent, with m = 0.5 and g = (4, 3, 2, 1) in each
    step.

    ```
    step   u                      v                          sent
    1      4     3     2     1    4      3      2      1     0
    2      4     4.5   3     1.5  4      7.5    5      2.5   1
    3      6     3     3.5   1.75 10     3      8.5    4.25  0
    4      4     4.5   3.75  1.9  4      7.5    12.25  6.1   2
    5      6     5.25  2     1.9  10     12.75  2      8.1   1
    ```
    """
    w = tf.Variable(tf.zeros([2, 2]))
    optimizer = make(momentum=0.5, sparsity=0.75)
    steps = []
    for _ in range(5):
        apply(optimizer, [tf.constant([[4.0, 3.0], [2.0, 1.0]])], [w])
        steps.append((-w.numpy()).reshape(-1).tolist())
    assert steps == [
        [4, 0, 0, 0],
        [4, 7.5, 0, 0],
        [14, 7.5, 0, 0],
        [14, 7.5, 12.25, 0],
        [14, 20.25, 12.25, 0],
    ]


@pytest.mark.slow
@settings(deadline=None, max_examples=25)
@given(
    st.integers(0, 2**31),
    st.sampled_from([0.5, 0.9, 0.99]),
    st.sampled_from([0.0, 0.9]),
    st.sampled_from(["float32", "float16"]),
    st.sampled_from([1e-6, 1.0, 1e4]),
)
def test_sent_values_and_residual_conserve_the_gradient(seed, sparsity, momentum, values, scale):
    w = tf.Variable(tf.zeros(SHAPE))
    optimizer = make(momentum=momentum, sparsity=sparsity, values=values)
    velocity = np.zeros(SHAPE)
    residual = np.zeros(SHAPE)
    for gradient in gradients_of(seed, 4):
        before = w.numpy().astype(np.float64)
        apply(optimizer, [scale * gradient], [w])
        sent = before - w.numpy()
        velocity = momentum * velocity + scale * gradient.numpy()
        tolerance = 1e-5 * max(np.abs(residual + velocity).max(), np.abs(before).max())
        np.testing.assert_allclose(
            sent + state_of(optimizer, w), residual + velocity, atol=tolerance
        )
        velocity = state_of(optimizer, w, "velocity").astype(np.float64)
        residual = state_of(optimizer, w).astype(np.float64)


@pytest.mark.essential
@pytest.mark.parametrize("nesterov", [False, True])
def test_zero_sparsity_is_momentum_sgd(nesterov):
    ours = tf.Variable(tf.ones(SHAPE))
    theirs = tf.Variable(tf.ones(SHAPE))
    dgc = make(learning_rate=0.1, sparsity=0.0, nesterov=nesterov, weight_decay=0.01)
    sgd = keras.optimizers.SGD(0.1, momentum=0.9, nesterov=nesterov, weight_decay=0.01)
    for gradient in gradients_of(1, 8):
        apply(dgc, [gradient], [ours])
        apply(sgd, [gradient], [theirs])
    np.testing.assert_allclose(ours.numpy(), theirs.numpy(), atol=1e-5)


def test_small_variables_and_those_of_one_dimension_are_dense():
    variables = [tf.Variable(tf.zeros(shape)) for shape in ((30, 20), (600,), (10, 10))]
    optimizer = make(momentum=0.0, dense_below=200)
    apply(optimizer, [tf.random.stateless_normal(v.shape, (1, 2)) for v in variables], variables)
    changed = [float(np.mean(v.numpy() != 0)) for v in variables]
    assert changed[0] < 0.14
    assert changed[1:] == [1, 1]


@pytest.mark.parametrize("dtype", ["float64", "bfloat16"])
def test_weights_of_other_types(dtype):
    variables = [tf.Variable(tf.ones(shape, dtype)) for shape in ((30, 20), (600,))]
    optimizer = make(learning_rate=0.5, momentum=0.0, sparsity=0.0, dense_below=200)
    apply(optimizer, [tf.ones_like(variable) for variable in variables], variables)
    assert all(np.all(tf.cast(variable, "float32") == 0.5) for variable in variables)


def test_non_finite_values_leave_no_residual():
    w = tf.Variable(tf.zeros(SHAPE))
    optimizer = make(momentum=0.0)
    gradient = gradients_of(8, 1)[0].numpy()
    gradient[3, 4], gradient[5, 6] = np.inf, np.nan
    apply(optimizer, [tf.constant(gradient)], [w])
    assert np.isfinite(state_of(optimizer, w)).all()
    assert not np.isfinite(w.numpy()[[3, 5], [4, 6]]).any()


def test_the_sample_moves_with_the_steps(monkeypatch):
    offsets = []
    plain = residuals.select
    monkeypatch.setattr(
        residuals,
        "select",
        lambda *arguments: offsets.append(int(arguments[-1])) or plain(*arguments),
    )
    w = tf.Variable(tf.zeros(SHAPE))
    optimizer = make()
    for gradient in gradients_of(7, 3):
        apply(optimizer, [gradient], [w])
    assert offsets == [0, 1, 2]


@pytest.mark.slow
def test_the_ramp():
    w = tf.Variable(tf.zeros((100, 100)))
    optimizer = make(momentum=0.0, sparsity=0.99, rampup=(0.0, 0.5, 0.9), rampup_steps=2)
    traces = []

    @tf.function
    def step(gradient):
        traces.append(None)
        optimizer.apply_gradients([(gradient, w)])

    optimizer.build([w])
    changed = []
    for gradient in gradients_of(2, 8, (100, 100)):
        before = w.numpy()
        step(gradient)
        changed.append(float(np.mean(w.numpy() != before)))
    np.testing.assert_allclose(changed, [1, 1, 0.5, 0.5, 0.1, 0.1, 0.01, 0.01], rtol=0.4)
    assert len(traces) == 1


def test_slices():
    w = tf.Variable(tf.zeros((10, 2)))
    optimizer = make(momentum=0.0, sparsity=0.5)
    gradient = tf.IndexedSlices(
        tf.constant([[1.0, 2.0], [3.0, 4.0]]), tf.constant([3, 7]), tf.constant([10, 2])
    )
    apply(optimizer, [gradient], [w])
    np.testing.assert_array_equal(w.numpy()[[3, 7]], [[-1, -2], [-3, -4]])


@pytest.mark.parametrize(
    ("kwargs", "norm"), [({"clipnorm": 0.5}, 0.5), ({"global_clipnorm": 0.25}, 0.25)]
)
def test_clipping(kwargs, norm):
    w = tf.Variable(tf.zeros(SHAPE))
    optimizer = make(momentum=0.0, sparsity=0.0, **kwargs)
    apply(optimizer, gradients_of(3, 1), [w])
    assert np.linalg.norm(w.numpy()) == pytest.approx(norm, rel=1e-5)


@pytest.mark.parametrize(
    "arguments",
    [
        {"sparsity": 1.0},
        {"rampup": (0.9, 0.5)},
        {"momentum": -0.1},
        {"dense_below": -1},
        {"values": "int8"},
        {"clipnorm": -1.0},
        {"clipnorm": 1.0, "global_clipnorm": 1.0},
        {"clipvalue": 1.0},
        {"learning_rate": 1},
        {"flush_momentum": True, "momentum_masking": False},
        {"flush_momentum": True, "momentum_correction": False},
        {"trust_coefficient": 0.0},
        {"trust_coefficient": 0.1, "momentum_correction": False},
        {"exclude_from_layer_adaptation": ["bias"]},
        {"weight_decay_multipliers": {"bias": 0.0}},
    ],
)
def test_wrong_arguments(arguments):
    with refused(InvalidArgumentError, **arguments):
        DGC(**arguments)


def total_residual(strategy, optimizer, w):
    own = state_of(optimizer, w)
    return group_of(strategy).all_gather_stacked(own).sum(0)


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 2, "horovod"), Layout(4, 1, "mpi"))
def test_over_ranks_nothing_is_lost():
    strategy = HierarchicalStrategy()
    replicas = strategy.num_replicas_in_sync
    for sparsity, values in ((0.9, "float32"), (0.9, "float16"), (0.5, "float32")):
        with strategy.scope():
            w = tf.Variable(tf.zeros(SHAPE))
            optimizer = make(momentum=0.0, sparsity=sparsity, values=values)
            optimizer.build([w])
        step = step_under(strategy, optimizer, w)
        expected = np.zeros(SHAPE)
        for gradients in gradients_of(4, 4, (replicas, *SHAPE)):
            step(gradients)
            expected -= gradients.numpy().sum(0)
            weights = strategy.experimental_local_results(w)
            np.testing.assert_allclose(
                weights[0].numpy() - total_residual(strategy, optimizer, w), expected, atol=1e-4
            )
            for copy in weights:  # the same bits everywhere
                everywhere = group_of(strategy).all_gather_stacked(copy.numpy())
                assert (everywhere == weights[0].numpy()).all()
        assert (total_residual(strategy, optimizer, w) == 0).all() == (
            1 - sparsity >= 1 / strategy.size
        )
    # Each rank's gradient is clipped to the norm over the square root of their number.
    with strategy.scope():
        w = tf.Variable(tf.zeros(SHAPE))
        optimizer = make(momentum=0.0, sparsity=0.0, clipnorm=0.5)
        optimizer.build([w])
    step_under(strategy, optimizer, w)(tf.ones((replicas, *SHAPE)))
    assert np.linalg.norm(strategy.experimental_local_results(w)[0].numpy()) == pytest.approx(
        0.5 * strategy.size**0.5, rel=1e-5
    )


@pytest.mark.slow(except_for=["mpi-4x1"])
@pytest.mark.essential(only=["mpi-4x1"])
@on_ranks(Layout(1, 1), Layout(4, 1, "mpi"))
def test_decay_is_that_of_the_dense_run():
    """Also of weights that have no gradient (the decay of several implementations went the way of
    the gradient).
    """
    strategy = HierarchicalStrategy()
    x = np.ones((16, 400), "float32")
    y = np.zeros((16, 1), "float32")
    x[:, 200:] = 0
    weights = {}
    for name, optimizer in {
        "sgd": lambda: keras.optimizers.SGD(0.1, momentum=0.9, weight_decay=0.01),
        "dense": lambda: make(learning_rate=0.1, sparsity=0.0, weight_decay=0.01),
        "sparse": lambda: make(learning_rate=0.1, sparsity=0.99, weight_decay=0.01),
    }.items():
        with strategy.scope():
            layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")
            model = keras.Sequential([keras.Input((400,)), layer])
            model.compile(optimizer(), lambda t, p: 1e-3 * p[:, 0])
        model.fit(x, y, batch_size=16, epochs=10, verbose=0)
        weights[name] = model.get_weights()[0][:, 0]
    np.testing.assert_allclose(weights["dense"], weights["sgd"], atol=1e-5)
    np.testing.assert_allclose(weights["sparse"][200:], weights["sgd"][200:], atol=1e-5)
    assert weights["sgd"][0] < weights["sparse"][:200].mean() < weights["sgd"][-1]


class Said(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        self.lines.append(f"{record.levelname}: {record.getMessage()}")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_files_hold_what_a_rank_keeps():
    strategy = HierarchicalStrategy()
    said = Said()
    logging.getLogger("tfdist.optimizers.dgc").addHandler(said)
    with strategy.scope():
        w = tf.Variable(tf.zeros(SHAPE))
        optimizer = make()
        loaded = make()
        optimizer.build([w])
        loaded.build([w])
    step_under(strategy, optimizer, w)(gradients_of(5, 1, (2, *SHAPE))[0])
    mine = state_of(optimizer, w)
    store = {}
    optimizer.save_own_variables(store)
    loaded.load_own_variables(store)
    np.testing.assert_array_equal(state_of(loaded, w), mine)
    np.testing.assert_array_equal(
        state_of(loaded, w, "velocity"), state_of(optimizer, w, "velocity")
    )
    assert not said.lines
    # One file for all: the other rank's residual is dropped, and this rank's is counted once.
    variables = optimizer.variables() if callable(optimizer.variables) else optimizer.variables
    strategy.extended.runner.initial_values.broadcast([unwrap(variable) for variable in variables])
    np.testing.assert_array_equal(state_of(optimizer, w), mine)
    of_rank_0 = {
        key: strategy.extended.group.broadcast_array(np.asarray(value))
        for key, value in store.items()
    }
    loaded.load_own_variables(of_rank_0)
    assert [line[:37] for line in said.lines] == [
        "WARNING: The residuals of rank 0 of 2"
    ] * strategy.rank
    total = total_residual(strategy, loaded, w)
    np.testing.assert_array_equal(total, strategy.extended.group.broadcast_array(mine))


def test_tensorflow_strategies_with_several_processes_are_refused():
    class Extended:
        def _in_multi_worker_mode(self):
            return True

    class SeveralProcesses:
        extended = Extended()

    with refused(UnsupportedError, strategy="SeveralProcesses"):
        _ = group_of(SeveralProcesses()).size


@pytest.mark.parametrize(
    ("sparsity", "rampup", "rampup_steps", "facts"),
    [
        (1.0, (), 1, {"sparsity": 1.0}),
        (-0.1, (), 1, {"sparsity": -0.1}),
        (True, (), 1, {"sparsity": True}),
        (0.9, (0.5, 0.4), 1, {"rampup": (0.5, 0.4), "sparsity": 0.9}),
        (0.9, (0.95,), 1, {"rampup": (0.95,), "sparsity": 0.9}),
        (0.9, (1.5,), 1, {"rampup[0]": 1.5}),
        (0.9, (0.5,), 0, {"rampup_steps": 0}),
        (0.9, (0.5,), 2.0, {"rampup_steps": 2.0}),
    ],
)
def test_wrong_ramps(sparsity, rampup, rampup_steps, facts):
    with refused(InvalidArgumentError, **facts):
        DGC(sparsity=sparsity, rampup=rampup, rampup_steps=rampup_steps)
