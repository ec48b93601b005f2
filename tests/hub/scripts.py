"""The example and the guide, on a tiny preset with a tokenizer."""

import pathlib
import re
import runpy
import sys
from unittest import mock

import keras
import keras_hub
import numpy as np

from tests.hub import tiny
from tests.support.harness import ROOT
from tests.support.rank import this_rank
from tests.support.references import plain_reference


def tiny_preset():
    folder = f"tiny{this_rank()}"
    keras.utils.set_random_seed(0)
    tiny.causal_lm(takes_text=True).save_to_preset(folder)
    return folder


def weights_of(preset):
    return np.concatenate(
        [weight.ravel() for weight in keras_hub.models.Backbone.from_preset(preset).get_weights()]
    )


def example():
    # The plain process has another working directory.
    preset = str(pathlib.Path(tiny_preset()).absolute())
    text = pathlib.Path(f"text{this_rank()}").absolute()
    text.write_text(
        "the quick brown fox jumps over the lazy dog and then it runs back to the woods to sleep "
        "in a den"
    )

    def run(out):
        sys.argv[1:] = (
            f"--preset {preset} --text {text} --lora 2 --steps 3 --batch-size 3 --length 8 "
            f"--prompt a --out {out}"
        ).split()
        runpy.run_path(str(ROOT / "examples" / "fine_tune_gpt2.py"), run_name="__main__")
        return weights_of(out)

    def run_plain():
        with (
            mock.patch.dict(sys.modules, tfdist=mock.MagicMock()),
            mock.patch.object(keras_hub.models.CausalLM, "generate"),
        ):
            return run("plain")

    expected = plain_reference("fine_tune_gpt2", run_plain)
    np.testing.assert_allclose(run("tuned"), expected, rtol=0, atol=1e-5)
    assert np.abs(expected - weights_of(preset)).max() > 1e-3


def token_loop():
    """The guide's loop gives the tokens of `generate`, and neither leaves weights on the device."""
    import tfdist
    from tfdist.sharding.weights.variable import sharded_among

    page = (ROOT / "docs/scaling/large_models.md").read_text()
    names = {}
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[1], names)
    tfdist.distribute(shard_weights=True, fusion_bytes=0)
    model = tiny.causal_lm(takes_text=True)
    random = np.random.default_rng(0)
    for weight in model.weights:
        if weight.ndim > 1 and weight.name != "bias":
            # Large position embeddings keep the model from repeating one token.
            scale = 10 if "position" in weight.path else 1
            values = random.normal(0, scale, weight.shape)
            values[0] = 0  # nor does it choose token 0, which ends the text
            weight.assign(values)
    model.compile(sampler="greedy", jit_compile=False)
    sharded = sharded_among(model.weights)

    expected = model.generate("the", max_length=8, stop_token_ids=None)
    assert len(set(expected.removeprefix("the"))) > 1, expected
    assert all(weight.is_whole and not weight.is_on_device for weight in sharded)
    assert names["complete"](model, "the", 8) == expected
    assert not any(weight.is_whole for weight in sharded)
    assert model.generate("the", max_length=8, stop_token_ids=None) == expected
    assert not any(weight.is_on_device or weight.is_changed for weight in sharded)
    with mock.patch.object(sharded[0].store, "gather", side_effect=AssertionError):
        assert model.generate("the", max_length=8, stop_token_ids=None) == expected
    model.predict_on_batch(["the"])
    assert not any(weight.is_whole for weight in sharded)


def guide():
    preset = tiny_preset()
    (block,) = re.findall(
        r"```python\n(.*?)```", (ROOT / "docs/scaling/keras_hub.md").read_text(), re.DOTALL
    )
    exec(block.replace("hf://distilbert/distilgpt2", preset), {})
    assert (weights_of("tuned") != weights_of(preset)).any()
