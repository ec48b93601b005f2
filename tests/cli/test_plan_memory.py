import json

import keras
import pytest

from tests.support.cli.plan import NETWORK, run
from tests.support.errors import refused
from tests.support.plans.memory import dense, options
from tfdist.cli.sources.tensors import layers_of
from tfdist.errors import InvalidArgumentError
from tfdist.plans.memory import Size, weights_of


@pytest.fixture
def plan(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "network.json").write_text(json.dumps(NETWORK))
    (tmp_path / "model.json").write_text(json.dumps([20_000_000] * 48))

    def plan(line, exit_code=0):
        result = run("plan", *line.split(), "--network", "network.json")
        assert result.exit_code == exit_code, (result.output, result.exception)
        return " ".join(result.output.replace("│", " ").split())

    return plan


@pytest.mark.parametrize(
    ("limits", "verdict"),
    [
        ("", "pass the free --memory-gb"),
        ("--memory-gb 32", "fits on CPUs: tfdist.distribute(),"),
        ("--memory-gb 8", "fits on CPUs: tfdist.distribute(shard_weights='hosts')"),
        ("--device-memory-gb 4", "fits on GPUs: tfdist.distribute(shard_optimizer='hosts')"),
        (
            "--device-memory-gb 0.4",
            "With 16 or more ranks, tfdist.distribute(shard_weights=True) would fit",
        ),
        ("--device-memory-gb 1 --memory-gb 1", "nor would sharding over 4096 ranks"),
    ],
)
def test_the_verdict(plan, limits, verdict):
    text = plan(f"model.json --memory {limits}")
    assert verdict in text
    assert "weights 960 960 960 240 120 1,080" in text
    assert "Activations are left out" in text
    assert "…" not in text


def test_a_file_with_nested_frozen_shared_and_sparse_layers(plan):
    shared = keras.layers.Dense(8, use_bias=False)
    tokens = keras.Input((None,), dtype="int32", name="tokens")
    frozen = keras.Sequential([keras.Input((None, 8)), keras.layers.Dense(8, trainable=False)])
    keras.Model(
        {"tokens": tokens}, shared(frozen(shared(keras.layers.Embedding(1000, 8)(tokens))))
    ).save("model.keras")
    report = json.loads(
        plan("model.keras --memory --sequence-length 5 --batch-size 16 --slots 1 --json")
    )
    parts = report["memory"]["options"][0]["step_bytes"]
    assert parts["weights"] == 4 * (8000 + 64 + 72)
    assert parts["optimizer_state"] == report["gradient_bytes"] == 4 * (8000 + 64)
    assert parts["gradients"] == 4 * (2 * 16 * 5 * 8 + 64)
    assert "input_shapes=[(None, None)]" in plan("model.keras --memory", 2)
    assert "needs a KerasHub model" in plan("model.keras --memory --lora-rank 2", 2)


def test_wrong_options(plan):
    assert "options=['--device-memory-gb']" in plan("model.json --device-memory-gb 1", 2)
    assert "finite" in plan("model.json --memory --device-memory-gb inf", 2)
    assert "not a list of sizes" in plan("model.json --memory --sequence-length 4", 2)
    with refused(InvalidArgumentError, model="unbuilt"):
        layers_of(keras.Sequential([keras.layers.Dense(1)], name="unbuilt"))


@pytest.mark.parametrize("batch_size", [None, 1, 4])
def test_the_benchmarks_model_is_traced_as_its_test_describes_it(batch_size):
    model = keras.Sequential(
        [keras.Input((16,), batch_size), *(keras.layers.Dense(16, "tanh") for _ in range(3))]
    )
    layers, remarks = layers_of(model)
    assert (len(layers), options(layers), remarks) == (3, options(dense(3, 16)), [])
    model.layers[0].trainable = model.layers[1].trainable = False
    assert [layer.saved for layer in layers_of(model)[0]] == [[], [Size(64)], [Size(64)]]


@pytest.mark.skipif(not hasattr(keras.layers.Dense, "enable_lora"), reason="Keras 2 has no LoRA")
def test_lora_saves_its_merged_kernel_whatever_the_batch_size():
    layers, _ = layers_of(
        keras.Sequential(
            [keras.Input((16,)), *(keras.layers.Dense(16, lora_rank=2) for _ in range(2))]
        )
    )
    assert [weight.shape for weight in weights_of(layers) if not weight.is_trainable] == [
        (16, 16)
    ] * 2
    assert Size(4 * 16 * 16, 0) in layers[1].saved


def test_what_cannot_be_counted_is_reported():
    (remark,) = layers_of(keras.Sequential([keras.Input((5, 3)), keras.layers.SimpleRNN(4)]))[1]
    assert "underestimated" in remark


def test_mixed_precision_saves_cast_weights_unless_they_are_sharded():
    model = keras.Sequential(
        [keras.Input((128,)), *(keras.layers.Dense(128, dtype="mixed_bfloat16") for _ in range(2))]
    )
    estimates = options(layers_of(model)[0], batch_size=1024)
    assert (
        estimates[""].step_bytes.activations
        - estimates["shard_weights=True"].step_bytes.activations
        == 2 * 128**2
    )
