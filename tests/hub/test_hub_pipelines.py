"""KerasHub's tasks in a pipeline of one process."""

from tests.hub.launch import run_case


def test_a_preprocessor_lora_and_a_tied_head():
    run_case("pipelines.text_and_lora", ranks=1)
