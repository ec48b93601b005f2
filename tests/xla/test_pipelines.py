"""The passes of a pipeline's stages, compiled."""

from tests.harness import Layout, on_ranks
from tests.pipeline.test_pipeline_model import assert_close, chain, compiled, fit
from tests.training import some_data
from tests.xla.programs import recording
from tfdist.pipeline import PipelineModel


@on_ranks(Layout(1, 2))
def test_compiled_stages_train_as_uncompiled_ones():
    data = some_data(rows=22)
    for schedule, recompute in (("gpipe", True), ("spectrain", False)):
        found = []
        for jit_compile in (True, False):
            model = compiled(PipelineModel(chain(), 2, schedule, balance=[2, 2], recompute=recompute), jit_compile=jit_compile)
            with recording() as traces:
                fit(model, data)
            assert bool(traces.segments()) == jit_compile
            assert not {"MatMul", "TanhGrad"} & traces.uncompiled()
            found.append(model.model.get_weights())
        assert_close(*found)
