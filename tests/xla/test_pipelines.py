"""The passes of a pipeline's stages, compiled."""

from unittest import mock

import keras
import pytest

from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, chain, compiled, fit
from tests.support.training import some_data
from tests.support.xla.programs import recording
from tfdist.integration.fit import jit_compile
from tfdist.pipeline import PipelineModel
from tfdist.step import notices


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_compiled_stages_train_as_uncompiled_ones():
    data = some_data(samples=22)
    for schedule, recompute in (("gpipe", True), ("spectrain", False)):
        weights = []
        for is_compiled in (True, False):
            model = compiled(
                PipelineModel(chain(), 2, schedule, balance=[2, 2], recompute=recompute),
                jit_compile=is_compiled,
            )
            with recording() as traces:
                fit(model, data)
            assert bool(traces.segments()) == is_compiled
            assert not {"MatMul", "TanhGrad"} & traces.uncompiled()
            weights.append(model.model.get_weights())
        assert_close(*weights)


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="Keras 2 has no 'auto'")
@on_ranks(Layout(1, 2))
def test_auto_leaves_stages_uncompiled_that_xla_cannot_take():
    from tests.support.xla.jit_compile import CallsPython

    objects = chain()
    calls_python = keras.Sequential(
        [keras.Input((6,)), CallsPython(), keras.layers.Dense(1, "sigmoid")]
    )
    with mock.patch.object(jit_compile, "has_accelerator", return_value=True):
        with mock.patch.object(notices, "notice") as notice:
            fit(compiled(PipelineModel(calls_python, 2, balance=[1, 1])), some_data(samples=16))
        assert "PyFunc" in notice.call_args.args[-1]
        pipeline = PipelineModel(objects, 2, balance=[2, 2])
        pipeline.model.layers[-1].supports_jit = False
        with recording() as traces:
            fit(compiled(pipeline), some_data(samples=16))
        assert not traces
        with pytest.warns(UserWarning, match="jit_compile"):
            compiled(pipeline, jit_compile=True)
