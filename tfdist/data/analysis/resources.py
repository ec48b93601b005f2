"""Finds the state that tf.data keeps between passes: seed generators and the contents of caches.

A rebuilt pipeline must never hold a second copy of that state, since the copy could diverge from
the script's. So a rebuilt `shuffle` or `cache` shares the resource of the user's transformation. If
the resource cannot be found and passes may differ, the user's transformation is not rebuilt.
"""

import tensorflow as tf
from google.protobuf.message import DecodeError
from tensorflow.core.framework import graph_pb2

from tfdist.data.analysis.dataset_info import DatasetInfo

_IGNORE = tf.data.experimental.ExternalStatePolicy.IGNORE


def original_of(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns the user's shuffle, if this is a rebuilt one; otherwise the dataset itself."""
    return DatasetInfo.original.get(dataset, dataset)


def graph_of(dataset: tf.data.Dataset) -> graph_pb2.GraphDef:
    """Returns the graph that creates a dataset, including its source arrays."""
    return graph_pb2.GraphDef.FromString(
        dataset._as_serialized_graph(external_state_policy=_IGNORE).numpy()
    )


def resource_of(dataset: tf.data.Dataset) -> tf.Tensor | None:
    """Returns the resource handle of a `shuffle` or an in-memory `cache`.

    TensorFlow's kernel creates the resource, whose name appears only in the dataset's serialized
    graph. So the result is None if the dataset cannot be serialized, and outside of eager mode. The
    handle is valid while the dataset lives.
    """
    original = original_of(dataset)
    if not tf.executing_eagerly():
        return None
    if not DatasetInfo.resource.is_set(original):
        DatasetInfo(original).resource = _read_handle(original)
    return DatasetInfo(original).resource


def _read_handle(dataset: tf.data.Dataset) -> tf.Tensor | None:
    try:
        graph = graph_of(dataset)
    except (tf.errors.OpError, DecodeError):
        return None
    nodes = {node.name: node for node in graph.node}
    last = next((nodes[node.input[0]] for node in graph.node if node.op == "_Retval"), None)
    if last is None or last.op not in ("ShuffleDatasetV3", "CacheDatasetV2"):
        return None
    handle = nodes[last.input[-1]].attr["value"].tensor
    with tf.device("CPU:0"):
        return tf.io.parse_tensor(handle.SerializeToString(), tf.resource)
