"""The compressed all-reduce at the end of a round, as a graph.

Run eagerly, a codec's many small operations would take most of the time.
"""

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.comm.graph_state import graph_state
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.step.runner import StepRunner


class TracedExchange:
    """`StepRunner.exchange_deltas`, retraced when the ranks, residuals or shapes change."""

    def __init__(self, runner: StepRunner) -> None:
        self._runner = runner
        self._world: World | None = None
        self._key: object = None

    def __call__(self, deltas: list[tf.Tensor], state: ReducerState) -> list[tf.Tensor]:
        if not deltas or not self._runner.group.compresses:
            return self._runner.exchange_deltas(deltas)

        def exchange(values: list[tf.Tensor]) -> list[tf.Tensor]:
            # The round has had its barrier, and measures its own time.
            graph_state().update(barrier=values[0], is_untimed=True)
            return self._runner.exchange_deltas(values, state)

        world = self._runner.group.global_world
        key = (id(state.variables), [(delta.shape, delta.dtype) for delta in deltas])
        if world is not self._world or key != self._key:
            self._world = world
            self._key = key
            self._traced = tf.function(exchange, autograph=False)
        return list(self._traced(deltas))
