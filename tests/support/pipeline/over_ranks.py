"""A builder of pipelines whose stages span ranks."""

import tfdist
from tests.support.pipeline.pipeline_model import (
    chain,
    compiled,
)
from tfdist.pipeline import PipelineModel


def over(ranks, build=chain, schedule="gpipe", optimizer=None, microbatches=2):
    strategy = tfdist.HierarchicalStrategy(pipelined=ranks, sync_batch_norm=False)
    with strategy.scope():
        model = compiled(
            PipelineModel(build(), None, schedule, microbatches, "parameters"), optimizer
        )
    return strategy, model
