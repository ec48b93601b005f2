"""distilgpt2 on two ranks has the losses of one process.

It is downloaded, so only `make hub-pretrained` runs this file.
"""

import re

import pytest

from tests.hub.launch import run_case


@pytest.mark.timeout(960)
@pytest.mark.parametrize(
    "case", ["plain", "lora", "shard_optimizer", "shard_weights", "gpipe", "resumed"]
)
def test_distilgpt2(case, capsys):
    lines = re.findall(r"largest difference.*", run_case("distilgpt2.compare", case, timeout_s=900))
    with capsys.disabled():
        print(f"\n{case}: {lines[0]}")
