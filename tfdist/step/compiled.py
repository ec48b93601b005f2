"""Runs the phases of a step under XLA."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.comm.graph_state import graph_state
from tfdist.step.context import StepContext
from tfdist.step.outputs import StepResults
from tfdist.step.step import Step
from tfdist.xla.compiler import Jit, run_compiled
from tfdist.xla.scopes import is_compiled_for_gpus


def run_with_xla(
    context: StepContext,
    step: Step,
    run_phases: Callable[[], StepResults],
    jit: Jit,
    *,
    is_repeatable: bool,
) -> StepResults:
    """Compiles a step's compute and update phases with XLA, in segments between the collectives."""
    notes = graph_state()
    repeated: list[str] = []

    def traced() -> StepResults:
        step.restart()
        outputs, logs = run_phases()
        if is_compiled_for_gpus():
            step.record_compilation()
        if type(outputs) is dict:
            # XLA would copy each value that is returned twice.
            repeated.extend(name for name in logs if outputs.get(name) is logs[name])
            outputs = outputs | dict.fromkeys(repeated)
        return outputs, logs

    devices = tf.distribute.get_strategy().extended.worker_devices
    graph = tf.compat.v1.get_default_graph()
    num_earlier_ops = len(graph.get_operations())
    outputs, logs = run_compiled(
        traced, devices, jit, context.log_fallback, is_repeatable=is_repeatable
    )
    if "barrier" in notes:
        # What the outer graph sends after the step needs no barrier of its own. As a result of the
        # step, the barrier's tensor would be copied to the GPU.
        with tf.control_dependencies(graph.get_operations()[num_earlier_ops:]):
            notes["barrier"] = tf.identity(0)
    if type(outputs) is dict:  # a subclass may refuse `update`, as Hugging Face's outputs do
        outputs.update({name: logs[name] for name in repeated})
    return outputs, logs
