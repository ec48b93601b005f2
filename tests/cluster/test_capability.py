import pytest

from tests.support.cli.findings import CURRENT, facts
from tfdist.cli.findings import find
from tfdist.cluster.capability import find_conflict, read_build_cuda


@pytest.mark.parametrize(
    ("tensorflow", "cuda", "capability", "needed"),
    [
        ("2.22.1", "12.5.1", (9, 0), None),
        ("2.22.1", "12.5.1", (10, 0), "12.8"),
        ("2.22.1", "12.5.1", (10, 1), "12.8"),
        ("2.22.1", "12.5.1", (10, 3), "12.9"),
        ("2.22.1", "12.5.1", (11, 0), "13.0"),
        ("2.22.1", "12.5.1", (12, 0), None),
        ("2.22.1", "12.5.1", (12, 1), "12.9"),
        ("2.22.1", "12.5.1", (13, 0), "12.9"),
        ("2.22.1", "12.8.0", (10, 0), None),
        ("2.22.1", "12.8.0", (10, 3), "12.9"),
        ("2.22.1", "12.10", (10, 3), None),
        ("2.22.1", "", (10, 0), None),
        ("2.20.0", "12.5.1", (10, 0), None),
    ],
)
def test_the_cuda_that_a_gpu_needs(tensorflow, cuda, capability, needed):
    conflict = find_conflict(tensorflow, cuda, [(7, 5), capability])
    assert (conflict and conflict.needed_cuda) == needed


def test_the_cuda_of_a_build_is_in_its_facts_or_its_header(tmp_path):
    assert read_build_cuda({"cuda_version": "12.3"}, str(tmp_path)) == "12.3"
    assert read_build_cuda({}, str(tmp_path)) == ""
    header = tmp_path / "third_party/gpus/cuda/cuda_config.h"
    header.parent.mkdir(parents=True)
    header.write_text('#define TF_CUDA_VERSION "12.5.1"\n#define TF_CUDART_VERSION "12"\n')
    assert read_build_cuda({}, str(tmp_path)) == "12.5.1"


def test_a_conflict_is_a_failure_of_tfdist_check():
    packages = CURRENT | {"tensorflow": "2.22.1"}
    first, *_ = find(facts(packages=packages, built_with_cuda="12.5.1", capabilities=((10, 0),)))
    assert first.level == "failure"
    assert "capability 10.0" in first.what
    assert "CUDA 12.8" in first.remedy
