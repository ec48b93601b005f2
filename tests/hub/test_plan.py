import tempfile

from tests.hub.launch import run_case


def test_the_memory_of_a_causal_lm():
    run_case("test_plan.causal_lm", ranks=1)


def causal_lm():
    from tests.hub import tiny
    from tests.support.plans.memory import options
    from tfdist.cli.sources.tensors import trace_layers

    model = tiny.causal_lm()
    for lora_rank in (None, 2):
        if lora_rank:
            model.backbone.enable_lora(lora_rank)
        with tempfile.TemporaryDirectory() as folder:
            model.save(f"{folder}/model.keras")
            layers, remarks = trace_layers(f"{folder}/model.keras", tiny.LENGTH, lora_rank)
        parts = options(layers)[""].step_bytes
        # Dense for the tied table too.
        assert parts.gradients == sum(weight.numpy().nbytes for weight in model.trainable_weights)
        assert parts.activations > 0
        assert ["--lora-rank" in remark for remark in remarks] == ([] if lora_rank else [True]), (
            remarks
        )
