"""With each feature, two ranks train, generate and save what one plain Keras process does."""

import warnings

import keras
import keras_hub
import numpy as np

from tests.hub import tiny
from tests.hub.cases import distribute, fine_tune, for_one_process
from tests.hub.launch import this_case
from tests.support.references import plain_reference
from tfdist.comm.process_group import group_of
from tfdist.sharding.weights.variable import sharded_among


def causal_lm():
    compare(tiny.causal_lm, tiny.next_tokens)


def classifier():
    compare(tiny.classifier, tiny.labelled)


def train(build, data, features):
    # The bias of the attention keys has a gradient of zero, whose rounding errors a small epsilon
    # would turn into full steps.
    model, history = fine_tune(build, data, features, epochs=2, learning_rate=0.01, epsilon=1e-3)
    results = {
        **history,
        "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]),
    }
    if build is tiny.causal_lm and set(features) <= {"plain", "shard_weights", "xla"}:
        model.sampler = keras_hub.samplers.GreedySampler()
        results["generated"] = model.generate(tiny.inputs(), stop_token_ids=None)["token_ids"]
        if "shard_weights" in features:
            assert not any(sharded.is_on_device for sharded in sharded_weights(model))
    return model, results | {"logits": logits(model)}


def sharded_weights(model):
    sharded = sharded_among(model.weights)
    assert sharded
    return sharded


def logits(model):
    return keras.ops.convert_to_numpy(model(tiny.inputs())).astype("float32")


def compare(build, data):
    features = this_case()
    plain = for_one_process(features)
    expected = plain_reference((build.__name__, plain), lambda: train(build, data, plain)[1])
    strategy = distribute(features, **({"fusion_bytes": 0} if "shard_weights" in features else {}))
    model, results = train(build, data, features)
    tolerance = 1e-2 if "bfloat16" in features else 1e-5
    errors = {
        name: np.abs(np.subtract(values, expected[name])).max() for name, values in results.items()
    }
    assert all(error <= tolerance for error in errors.values()), errors

    model.save_to_preset("of_all")
    if strategy.is_chief:
        model.save_to_preset("of_chief")
    group_of(strategy).barrier(lambda: "load the presets")
    # KerasHub saves a classifier's optimizer but does not load it, and cannot read the name of a
    # mixed policy from a preset.
    warnings.filterwarnings("ignore", "Skipping variable loading for optimizer")
    loaded = type(model).from_preset(
        "of_all" if strategy.is_chief else "of_chief", dtype=model.dtype_policy.name
    )
    np.testing.assert_allclose(logits(loaded), results["logits"], rtol=0, atol=1e-5)
