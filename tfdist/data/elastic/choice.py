"""Decides whether a dataset needs the code for elastic jobs, which other jobs do not import."""

import tensorflow as tf

from tfdist.comm.process_group import group_of, is_ours
from tfdist.data.analysis.dataset_info import Reread
from tfdist.data.datasets.dataset import RankDataset


def for_elastic_steps(
    dataset: object, strategy: tf.distribute.Strategy, reread: Reread | None
) -> object:
    """Adapts the distributed dataset of a Keras method if the job is elastic."""
    is_elastic = is_ours(strategy) and group_of(strategy).global_world.is_elastic
    if not (is_elastic and isinstance(dataset, RankDataset)):
        return dataset
    from tfdist.data.elastic.elastic_input import adapt

    return adapt(dataset, strategy, reread)
