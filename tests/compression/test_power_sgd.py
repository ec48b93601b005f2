import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.errors import refused
from tfdist.compression import compression_of, config_of, PowerSGD
from tfdist.errors import InvalidArgumentError


@pytest.mark.parametrize(
    ("shape", "rank", "matrix"),
    [
        ((), 2, None),
        ((100,), 1, None),
        ((100, 100), 2, (100, 100)),
        ((3, 3, 64, 128), 2, (576, 128)),
        ((8, 8), 2, (8, 8)),
        ((7, 7), 2, None),  # 49 numbers, where 28 would be sent
        ((1000, 1), 1, None),
    ],
)
def test_matrix_shape(shape, rank, matrix):
    assert PowerSGD(rank=rank).matrix_shape(shape) == matrix


@pytest.mark.slow
@given(st.lists(st.integers(1, 200), min_size=2, max_size=4), st.integers(1, 8), st.floats(1, 10))
def test_compressed_matrices_become_smaller(shape, rank, min_ratio):
    matrix = PowerSGD(rank=rank, min_ratio=min_ratio).matrix_shape(shape)
    if matrix is not None:
        rows, columns = matrix
        assert rank * (rows + columns) * min_ratio <= rows * columns
        assert columns == shape[-1]


@pytest.mark.parametrize("settings", [{"rank": 0}, {"start_step": -1}, {"min_ratio": 0.5}])
def test_invalid_settings(settings):
    with refused(InvalidArgumentError, **settings):
        PowerSGD(**settings)


def test_names():
    assert compression_of("powersgd") == PowerSGD()
    assert compression_of(None) == compression_of("none") == "none"
    assert config_of(PowerSGD(rank=3))["rank"] == 3
    with refused(InvalidArgumentError, compression="zip") as caught:
        compression_of("zip")
    assert "'powersgd'" in str(caught.value)
