"""Reads the counter in which TensorFlow adds up the time that it spends tracing functions."""

from tensorflow.python.eager.polymorphic_function import tracing_compilation


class TracingWatch:
    """Tells whether any `tf.function` of this process has been traced.

    Example:
        >>> watch = TracingWatch()
        >>> _ = tf.function(lambda: tf.ones(()))()
        >>> watch.has_traced(), watch.has_traced()
        (True, False)
    """

    def __init__(self) -> None:
        self._counter = tracing_compilation._graph_building_time_counter.get_cell()
        self._last = self._counter.value()

    def has_traced(self) -> bool:
        """Returns whether a function was traced since the previous call."""
        before, self._last = self._last, self._counter.value()
        return self._last != before
