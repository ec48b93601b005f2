"""A rank that saves never disturbs the files that another has saved."""

import pathlib
from unittest import mock

import h5py
import keras
import keras_hub
import pytest

import tfdist
from tests.hub import tiny


def contents():
    return {path: path.is_file() and path.read_bytes() for path in pathlib.Path("saved").rglob("*")}


def written_bytes():
    with open("/proc/self/io") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("wchar"))


def save_once():
    """Before the first step ranks have all values, and after it only shards."""
    strategy = tfdist.distribute(shard_weights=True)
    with keras.RematScope("list_of_layers", layer_names=["transformer_layer_0"]):
        backbone = keras_hub.models.LlamaBackbone(8192, 1, 2, 64, 16, num_key_value_heads=2)
    model = keras_hub.models.LlamaCausalLM(backbone, preprocessor=None)
    for folder in ("built", "trained"):
        if folder == "trained":
            model.fit(tiny.next_tokens(), shuffle=False, verbose=0)
        before = written_bytes()
        model.save_to_preset(folder)
        assert pathlib.Path(folder, "model.weights.h5").exists()
        total = sum(strategy.all_gather_object(written_bytes() - before))
        assert round(total / (4 * model.count_params())) == 1


def save_over_files():
    tfdist.distribute()
    model = tiny.causal_lm(takes_text=True)
    model.save_to_preset(preset_dir=pathlib.Path("saved"))
    before = contents()
    for part in (model, model.backbone, model.preprocessor, model.preprocessor.tokenizer):
        # KerasHub has opened the file by then.
        with (
            mock.patch("json.dumps", side_effect=OSError("full")),
            pytest.raises(OSError, match="full"),
        ):
            part.save_to_preset("saved")
        assert contents() == before
    assert keras_hub.tokenizers.Tokenizer.from_preset("saved").vocabulary_size() == len(tiny.TOKENS)

    model.backbone.enable_lora(2)
    model.backbone.save_lora_weights("a.lora.h5")
    with h5py.File("a.lora.h5"):  # locks it
        model.backbone.save_lora_weights("a.lora.h5")
    other = tiny.causal_lm().backbone
    other.load_lora_weights("a.lora.h5")
    for ours, loaded in zip(model.trainable_weights, other.trainable_weights, strict=True):
        assert (ours.numpy() == loaded.numpy()).all()
