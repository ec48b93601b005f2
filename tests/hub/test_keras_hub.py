import pytest

from tests.hub.launch import run_case


@pytest.mark.smoke(only=["plain"])
@pytest.mark.parametrize(
    "case",
    [
        "plain",
        "shard_optimizer",
        "shard_weights",
        "gpipe",
        "resumed",
        "xla",
        "bfloat16",
        "lora-accumulation",
    ],
)
def test_causal_lm(case):
    run_case("features.causal_lm", case)


@pytest.mark.smoke(only=["shard_weights"])
@pytest.mark.parametrize("case", ["plain", "shard_weights"])
def test_classifier(case):
    run_case("features.classifier", case)


def test_the_example_trains_as_without_its_added_line():
    run_case("scripts.example")


def test_the_guide():
    run_case("scripts.guide", ranks=1)


def test_a_rematerialized_model_trains_and_its_preset_is_written_once():
    run_case("saving.save_once")


def test_generating_leaves_weights_sharded():
    run_case("scripts.token_loop")


@pytest.mark.smoke  # it creates a tokenizer, which depends on another package
def test_files_are_replaced_whole():
    run_case("saving.save_over_files", ranks=1)


@pytest.mark.parametrize("case", ["vit", "gpt2", "bert", "lstm", "resnet50"])
def test_standard_architectures_need_no_gather(case):
    run_case("gathers.none", case)
