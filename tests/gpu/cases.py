"""The trainings that run on GPUs, one for each feature or group of features.

This module does not import tfdist, so that a reference can run without it. A field that needs
tfdist takes the package as its argument, which is None in a plain Keras reference.
"""

import dataclasses
import enum
from collections.abc import Callable, Container

import keras
import tensorflow as tf
from keras import layers


class Reference(enum.Enum):
    """The CPU training that a case must equal."""

    KERAS = "one process that never imported tfdist"
    ONE_DEVICE = "one process without a strategy, for tfdist's own optimizers and callbacks"
    SAME_LAYOUT = (
        "as many ranks and devices, through host memory, for methods that differ from one "
        "process by design"
    )


def momentum_sgd(tfdist=None):
    return keras.optimizers.SGD(0.05, momentum=0.9)


def adam(tfdist=None):
    return keras.optimizers.Adam()


@dataclasses.dataclass(frozen=True)
class Case:
    """A training.

    Attributes:
        strategy: Returns the arguments of `tfdist.distribute`.
        first_layers: Returns the layers before the dense ones.
        step: "keras", "custom" for a `train_step`, or "loop" for a training loop.
        pipeline: The arguments of `PipelineModel`.
        layouts: As "processes x GPUs"; those in which the feature does something.
        on_two_hosts: Whether the ranks claim to be on two hosts, since only traffic between hosts
            is compressed.
        tolerance: Of the relative error of each result.
        uses_host: Whether docs/reference/gpu_runtime.md says that tensors of this feature
            pass through host memory.
        host_bytes: The sizes of other tensors than gradients that it says are copied to the host.
        compiles: Whether plain Keras can compile the model.
        draws_noise: Whether the reference must be compiled alike, since XLA draws other numbers.
    """

    strategy: Callable = lambda tfdist: {}
    optimizer: Callable = momentum_sgd
    callbacks: Callable = lambda tfdist: []
    first_layers: Callable = list
    has_tokens: bool = False
    policy: str = "float32"
    step: str = "keras"
    steps_per_execution: int = 1
    pipeline: dict | None = None
    evaluates: bool = False
    layouts: tuple[str, ...] = ("1x2", "2x1", "2x2")
    on_two_hosts: bool = False
    reference: Reference = Reference.KERAS
    tolerance: float = 1e-4
    uses_host: bool = False
    host_bytes: Container[int] = ()
    compiles: bool = True
    draws_noise: bool = False

    @property
    def last_batch(self):
        """One sample, so that other replicas have none; but pipelines refuse a batch that is too
        small for their microbatches.
        """
        pipeline = self.pipeline or {}
        if pipeline.get("microbatches", pipeline.get("async_microbatches", 1)) > 1:
            return 4
        return 1


class AddPositions(layers.Layer):
    """Looks up a table once for the whole batch, as transformers do."""

    def build(self, shape):
        self.table = layers.Embedding(shape[1], shape[2])
        self.table.build(None)

    def call(self, x):
        return x + self.table(tf.range(x.shape[1]))


def embeddings():
    return [layers.Embedding(12, 32), AddPositions(), layers.Flatten()]


def narrow_layers():
    """About three share a block of weights, and their shards need padding."""
    return [layers.Dense(19, "tanh") for _ in range(9)]


def convolutions():
    return [
        layers.Reshape((4, 4, 2, 2)),
        layers.Conv3D(4, 2, activation="tanh"),
        layers.Reshape((3, 3, 4)),
        layers.Conv2D(8, 2),
        layers.MaxPool2D(),
        layers.Flatten(),
    ]


def lstm():
    return [layers.Reshape((4, 16)), layers.LSTM(8)]


def batch_norm(**options):
    return lambda: [layers.Reshape((2, 32)), layers.BatchNormalization(**options), layers.Flatten()]


def options(**arguments):
    return lambda tfdist: arguments


def lars(tfdist):
    return tfdist.optimizers.LARS(0.1, trust_coefficient=0.1)


def dgc(**arguments):
    return lambda tfdist: tfdist.optimizers.DGC(0.05, sparsity=0.9, dense_below=200, **arguments)


def growing_loss_scale(tfdist):
    return keras.optimizers.LossScaleOptimizer(
        momentum_sgd(), initial_scale=2.0**10, dynamic_growth_steps=2
    )


def large_batch_callbacks(tfdist):
    return [
        tfdist.callbacks.LearningRateScaling(base_batch_size=4),
        tfdist.callbacks.LearningRateWarmup(epochs=1, start=0.5),
        tfdist.callbacks.CosineAnnealing(T_0=2),
        tfdist.callbacks.PolynomialDecay(epochs=3),
        tfdist.callbacks.StepDecay({1: 0.5}),
        tfdist.callbacks.CyclicalLearningRate(minimum=0.5),
        tfdist.callbacks.OptimizerRestart(epochs=[1]),
    ]


def monitoring_callbacks(tfdist):
    return [
        tfdist.callbacks.GradientNoise(eta=1e-5),
        tfdist.callbacks.NoiseScaleMonitor(),
        tfdist.callbacks.RollbackOnDivergence(every_steps=2),
        tfdist.callbacks.StepTime(),
        tfdist.callbacks.TrainingReport("report"),
    ]


def blend(tfdist):
    optimizers = tfdist.optimizers
    return optimizers.GlobalClip(
        optimizers.Blend(optimizers.RMSpropToSGD(0.05), momentum_sgd()), global_clipnorm=0.1
    )


def between_hosts(strategy, layouts=("2x1", "2x2"), **fields):
    """A method that saves traffic between hosts, and thereby differs from one process."""
    return Case(
        strategy, layouts=layouts, on_two_hosts=True, reference=Reference.SAME_LAYOUT, **fields
    )


INPUT_BYTES = range(128, 2048 + 1, 128)  # up to 8 samples of 32 or 64 floats
GPIPE = {"schedule": "gpipe", "microbatches": 2}

# A lossy format turns a difference in the last bit into one of its own precision, so these cases
# have a wider tolerance.
CASES = {
    # Models and steps
    "plain": Case(evaluates=True),
    "adamw": Case(
        options(fusion_bytes=0),
        lambda tfdist: keras.optimizers.AdamW(global_clipnorm=0.1, use_ema=True, ema_momentum=0.5),
    ),
    "embeddings": Case(optimizer=adam, first_layers=embeddings, has_tokens=True),
    "embeddings_sgd": Case(first_layers=embeddings, has_tokens=True, layouts=("2x1",)),
    "convolutions": Case(first_layers=convolutions),
    "lstm": Case(first_layers=lstm, evaluates=True, compiles=False),
    "sync_batch_norm": Case(first_layers=batch_norm(synchronized=True)),
    "batch_norm": Case(
        options(sync_batch_norm=False), first_layers=batch_norm(), reference=Reference.SAME_LAYOUT
    ),
    # For global draws or statistics, a model of built-in layers is partitioned too.
    "partitioned_lstm": Case(
        options(global_randomness=True), first_layers=lstm, evaluates=True, compiles=False
    ),
    "partitioned_batch_norm": Case(first_layers=batch_norm()),
    "steps_per_execution": Case(steps_per_execution=2, host_bytes=INPUT_BYTES),
    "custom_step": Case(step="custom"),
    "custom_loop": Case(step="loop"),
    "float16": Case(optimizer=growing_loss_scale, policy="mixed_float16", tolerance=5e-3),
    "float16_norm_buckets": Case(
        options(fusion_bytes=2**12),
        growing_loss_scale,
        first_layers=batch_norm(synchronized=True),
        policy="mixed_float16",
        layouts=("2x1",),
        tolerance=5e-3,
    ),
    "bfloat16": Case(policy="mixed_bfloat16", tolerance=4e-2),
    # Optimizers and callbacks
    "hierarchical_lars": Case(
        options(algorithm="hierarchical"),
        lars,
        large_batch_callbacks,
        on_two_hosts=True,
        reference=Reference.ONE_DEVICE,
    ),
    "scaled_schedule": Case(
        optimizer=lambda tfdist: keras.optimizers.SGD(
            keras.optimizers.schedules.CosineDecay(0.05, 20), momentum=0.9
        ),
        callbacks=lambda tfdist: [tfdist.callbacks.LearningRateWarmup(4, unit="step")],
        layouts=("1x2", "2x1"),
        reference=Reference.ONE_DEVICE,
    ),
    "accumulation": Case(
        optimizer=lambda tfdist: tfdist.optimizers.GradientAccumulation(adam(), 2),
        callbacks=lambda tfdist: [tfdist.callbacks.BatchSizeRamp({1: 2}, method="accumulate")],
        reference=Reference.ONE_DEVICE,
    ),
    "blend": Case(
        optimizer=blend,
        callbacks=lambda tfdist: [
            tfdist.callbacks.OptimizerHandover(center_epoch=1, period_epochs=1)
        ],
        reference=Reference.ONE_DEVICE,
    ),
    "monitoring": Case(
        callbacks=monitoring_callbacks, reference=Reference.SAME_LAYOUT, draws_noise=True
    ),
    "kfac": Case(
        optimizer=lambda tfdist: tfdist.optimizers.KFAC(
            0.05, damping=0.3, factor_update_steps=1, inverse_update_steps=2
        ),
        reference=Reference.ONE_DEVICE,
        host_bytes=[4 * width**2 for width in (65, 72, 73, 32)],  # the factors to invert
    ),
    "dgc": Case(
        optimizer=dgc(rampup=(0.75,), rampup_steps=2, flush_momentum=False),
        reference=Reference.SAME_LAYOUT,
    ),
    "dgc_lars": between_hosts(
        options(),
        ("2x1",),
        optimizer=dgc(rampup=(), flush_momentum=True, trust_coefficient=0.1, values="float16"),
        tolerance=1e-3,
    ),
    # Communication
    "ring": Case(options(algorithm="ring"), layouts=("2x1", "2x2"), uses_host=True),
    "hierarchical_hosts": Case(
        options(algorithm="hierarchical"), layouts=("4x1",), on_two_hosts=True
    ),
    "hierarchical_buckets": between_hosts(
        options(algorithm="hierarchical", compression="fp16", fusion_bytes=2**12),
        ("4x1",),
        tolerance=1e-3,
    ),
    "fp16": between_hosts(options(compression="fp16"), tolerance=1e-3),
    "bf16": between_hosts(options(compression="bf16"), tolerance=1e-3),
    "int8": between_hosts(options(compression="int8"), tolerance=1e-2),
    "powersgd": between_hosts(options(compression="powersgd"), tolerance=1e-3),
    # Sharding
    "shard_optimizer": Case(options(shard_optimizer=True), adam, layouts=("2x1", "2x2")),
    "shard_optimizer_norms": Case(
        options(shard_optimizer=True),
        lambda tfdist: keras.optimizers.Lamb(0.01, epsilon=1e-3, global_clipnorm=0.1),
        layouts=("2x1", "2x2"),
    ),
    "shard_weights": Case(
        options(shard_weights=True, fusion_bytes=0),
        adam,
        first_layers=embeddings,
        has_tokens=True,
        layouts=("2x1",),
    ),
    "shard_weights_packed": Case(
        options(shard_weights=True, fusion_bytes=2048),
        first_layers=narrow_layers,
        evaluates=True,
        layouts=("2x1",),
    ),
    "shard_optimizer_int8": between_hosts(
        options(shard_optimizer=True, compression="int8"), ("2x1",), tolerance=1e-2
    ),
    "shard_weights_int8": between_hosts(
        options(shard_weights=True, compression="int8", fusion_bytes=2**16),
        ("2x1",),
        evaluates=True,
        tolerance=1e-2,
    ),
    # Sync policies
    "local_sgd": between_hosts(lambda tfdist: {"sync": tfdist.sync.LocalSGD(2)}),
    "local_sgd_embeddings": between_hosts(
        lambda tfdist: {"sync": tfdist.sync.LocalSGD(2)},
        ("2x2",),
        first_layers=embeddings,
        has_tokens=True,
    ),
    "local_sgd_lstm": between_hosts(
        lambda tfdist: {"sync": tfdist.sync.LocalSGD(2)},
        ("2x1",),
        first_layers=lstm,
        compiles=False,
    ),
    "diloco": between_hosts(lambda tfdist: {"sync": tfdist.sync.DiLoCo(2)}),
    "fragments_int8": between_hosts(
        lambda tfdist: {"sync": tfdist.sync.LocalSGD(4, fragments=2), "compression": "int8"},
        tolerance=1e-2,
        uses_host=True,
    ),
    "bounded_staleness": between_hosts(
        lambda tfdist: {"sync": tfdist.sync.BoundedStaleness(1)}, uses_host=True
    ),
    "asynchronous": Case(
        lambda tfdist: {"sync": tfdist.sync.Asynchronous(max_staleness=0)},
        adam,
        first_layers=embeddings,
        has_tokens=True,
        layouts=("2x1",),
        uses_host=True,
    ),
    "asynchronous_float16": Case(
        lambda tfdist: {"sync": tfdist.sync.Asynchronous(max_staleness=0)},
        growing_loss_scale,
        policy="mixed_float16",
        layouts=("2x1",),
        tolerance=5e-3,
        uses_host=True,
    ),
    "federated": between_hosts(
        # Every case gives all ranks the same arrays, which clients may have only on purpose.
        lambda tfdist: {"sync": tfdist.sync.FederatedAveraging(proximal=0.5), "check_input": "off"},
        ("1x2", "2x1", "2x2"),
    ),
    "local_sgd_sharded": between_hosts(
        lambda tfdist: {"sync": tfdist.sync.LocalSGD(2, scope="hosts"), "shard_optimizer": "hosts"},
        ("4x1",),
    ),
    # Pipelines
    "gpipe": Case(options(pipelined=True), pipeline=GPIPE, layouts=("1x2", "2x2"), evaluates=True),
    "gpipe_lstm": Case(
        options(pipelined=True),
        first_layers=lstm,
        pipeline={"schedule": "gpipe", "microbatches": 1},
        layouts=("2x2",),
        compiles=False,
    ),
    "spectrain": Case(
        options(pipelined=True),
        pipeline={"schedule": "spectrain", "async_microbatches": 2},
        layouts=("1x2", "2x2"),
        reference=Reference.SAME_LAYOUT,
    ),
    "1f1b_over_ranks": Case(
        options(pipelined=2),
        pipeline={"schedule": "1f1b", "microbatches": 2},
        layouts=("2x1",),
        uses_host=True,
    ),
    "spectrain_over_ranks": between_hosts(
        options(pipelined=2), ("2x1",), pipeline={"schedule": "spectrain"}, uses_host=True
    ),
    "pipeline_int8": between_hosts(
        options(pipelined=2, compression="int8", shard_optimizer=True),
        ("4x1",),
        pipeline=GPIPE,
        tolerance=1e-2,
        uses_host=True,
    ),
    "pipeline_local_sgd": between_hosts(
        lambda tfdist: {"pipelined": True, "sync": tfdist.sync.LocalSGD(2)},
        ("2x2",),
        pipeline=GPIPE,
    ),
}
