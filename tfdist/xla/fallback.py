"""Guards the call of a segment, so that it runs uncompiled if XLA's compiler fails on it.

A graph cannot catch an error, and a step that has sent or changed something cannot be repeated. So
before a guarded segment first runs, Python tries it on copies of its inputs:

```
if not tried:   the trial, which sets `tried` and perhaps `failed`
if failed:      the uncompiled segment
else:           the compiled segment, whose executable the trial has left in TensorFlow's cache
```

A segment has no collectives, so each rank decides alone. The flags `tried` and `failed` are named
variables, and a flag is set if its variable exists. That can be tested without a copy from a GPU.
The branches are plain `Switch` and `Merge` nodes with control edges, since `tf.cond` would add a
node for each of a segment's many inputs.
"""

import functools
import logging
from collections.abc import Sequence

import numpy as np
import tensorflow as tf
from tensorflow.core.framework.attr_value_pb2 import AttrValue
from tensorflow.core.framework.function_pb2 import FunctionDef
from tensorflow.core.framework.node_def_pb2 import NodeDef
from tensorflow.python.eager import context, execute
from tensorflow.python.ops import script_ops
from tensorflow.python.ops.handle_data_util import get_resource_handle_data

from tfdist.cluster.notice import notice

_log = logging.getLogger(__name__)
MUST_COMPILE = "_XlaMustCompile"
UNCOMPILED = "tfdist_uncompiled"
"""How the name of a segment's uncompiled copy begins."""
failed_segments: list[str] = []
"""The names of the segments whose trial has failed; process-wide, as the trials are."""
_MAX_TRIAL_ELEMENTS = 2**28
"""Inputs with more elements are not copied for a trial, which could exhaust a GPU's memory."""
_INT32 = AttrValue(type=tf.int32.as_datatype_enum)


def can_guard(inputs: Sequence[tf.Tensor], results: Sequence[tf.Tensor]) -> bool:
    """Returns whether a segment's inputs can be copied, and its results merged."""
    dtypes = [*map(_value_dtype, inputs), *(tensor.dtype for tensor in results)]
    return all(dtype.is_numpy_compatible for dtype in dtypes)


def merged_result(call_name: str, index: int) -> str:
    """Returns the tensor name by which other nodes refer to a result of a guarded call."""
    return f"{call_name}/result_{index}:output:0"


def guard(
    call: NodeDef, inputs: Sequence[tf.Tensor], functions: dict[str, FunctionDef]
) -> list[NodeDef]:
    """Returns the nodes that replace the call of a compiled segment.

    The last node has the call's name, so that other nodes can wait for it. The functions that the
    new nodes call are added to `functions`.
    """
    segment = functions[call.attr["f"].func.name]
    are_variables = tuple(tensor.dtype == tf.resource for tensor in inputs)
    trial = _trial_of(
        segment.signature.name, call.device, are_variables, len(segment.signature.output_arg)
    )
    trial_function = _trial_function(segment, inputs, trial)
    uncompiled_function = _uncompiled_function(segment)
    for function in (trial_function, uncompiled_function):
        functions[function.signature.name] = function

    builder = _GuardBuilder(call)
    if_new, if_tried = builder.branch("tried", trial.tried_flag, [])
    after_trial = builder.call("trial", trial_function, if_new)
    decided = builder.merge("decided", [after_trial, if_tried])

    if_works, if_failed = builder.branch("failed", trial.failed_flag, [f"^{decided}"])
    after_compiled = builder.call("compiled", segment, if_works)
    after_uncompiled = builder.call("uncompiled", uncompiled_function, if_failed)
    for index, result in enumerate(segment.signature.output_arg):
        sources = [f"{call.name}/{name}:output:{index}" for name in ("compiled", "uncompiled")]
        dtype = AttrValue(type=result.type)
        builder.add(f"result_{index}", "Merge", sources, T=dtype, N=AttrValue(i=2))

    done = builder.merge("done", [after_compiled, after_uncompiled])
    last = NodeDef(name=call.name, op="NoOp", input=[f"^{done}"], device=call.device)
    return [*builder.nodes, last]


class _GuardBuilder:
    """The nodes of one guard.

    A pivot is an integer node that runs only if its branch is taken. A node is put into a branch by
    making it wait for the pivot.
    """

    def __init__(self, call: NodeDef) -> None:
        self._call = call
        self.nodes: list[NodeDef] = []

    def add(self, name: str, op: str, inputs: Sequence[str], **attributes: AttrValue) -> str:
        """Adds a node on the segment's device, and returns its full name."""
        full_name = f"{self._call.name}/{name}"
        self.nodes.append(
            NodeDef(name=full_name, op=op, input=inputs, device=self._call.device, attr=attributes)
        )
        return full_name

    def branch(self, name: str, flag: str, controls: Sequence[str]) -> tuple[str, str]:
        """Returns the pivots for when a flag is not set, and for when it is."""
        handle = self.add(
            f"{name}/handle",
            "VarHandleOp",
            [],
            shared_name=AttrValue(s=flag.encode()),
            dtype=AttrValue(type=tf.float32.as_datatype_enum),
            shape=AttrValue(shape={}),
        )
        is_set = self.add(name, "VarIsInitializedOp", [f"{handle}:resource:0", *controls])
        value = AttrValue(tensor=tf.make_tensor_proto(0))
        zero = self.add(f"{name}/zero", "Const", [], dtype=_INT32, value=value)
        sources = [f"{zero}:output:0", f"{is_set}:is_initialized:0"]
        switch = self.add(f"{name}/switch", "Switch", sources, T=_INT32)

        if_false = self.add(f"{name}/false", "Identity", [f"{switch}:output_false:0"], T=_INT32)
        if_true = self.add(f"{name}/true", "Identity", [f"{switch}:output_true:0"], T=_INT32)
        return if_false, if_true

    def call(self, name: str, function: FunctionDef, pivot: str) -> str:
        """Calls a function on the segment's inputs in a branch, and returns a pivot after it."""
        attributes = dict(self._call.attr)
        attributes["f"] = AttrValue(func={"name": function.signature.name})
        dtypes = [result.type for result in function.signature.output_arg]
        attributes["Tout"] = AttrValue(list={"type": dtypes})
        if MUST_COMPILE in function.attr:
            # Executables are cached by a function's attributes, and the trial's call has this one.
            attributes["f"].func.attr[MUST_COMPILE].b = True
        else:
            del attributes[MUST_COMPILE]
            # The configuration lets operations without a GPU kernel run on the CPU.
            config = context.context().function_call_options.config_proto_serialized
            attributes["config_proto"] = AttrValue(s=config)

        call = self.add(name, self._call.op, [*self._call.input, f"^{pivot}"], **attributes)
        return self.add(f"after_{name}", "Identity", [f"{pivot}:output:0", f"^{call}"], T=_INT32)

    def merge(self, name: str, pivots: Sequence[str]) -> str:
        """Adds a node that runs after any one of the pivots, and returns its name."""
        sources = [f"{pivot}:output:0" for pivot in pivots]
        return self.add(name, "Merge", sources, T=_INT32, N=AttrValue(i=len(pivots)))


class _Trial:
    """The first run of a segment on a device, which changes none of its variables.

    Attributes:
        admit_token: The name by which a `PyFunc` node calls `admit`.
        run_token: The name by which a `PyFunc` node calls `run`.
    """

    def __init__(
        self, name: str, device: str, are_variables: Sequence[bool], num_results: int
    ) -> None:
        self._name = name
        self.device = device
        self._are_variables = are_variables
        self._num_results = num_results
        self.tried_flag = f"{name}/tried"
        self.failed_flag = f"{name}/failed"
        # TensorFlow refers to Python functions weakly.
        self._callbacks = (self.admit, self.run)
        self.admit_token, self.run_token = map(script_ops._py_funcs.insert, self._callbacks)

    def admit(self, *sizes: np.int64) -> bool:
        """Returns whether inputs of these sizes are small enough to copy for a trial.

        If they are not, the trial is skipped and the segment stays compiled.
        """
        if sum(sizes) <= _MAX_TRIAL_ELEMENTS:
            return True
        self._set(self.tried_flag)
        return False

    def run(self, *values: np.ndarray) -> None:
        """Tries the compiled segment, and records the outcome in the flags."""
        with context.eager_mode(), tf.device(self.device):
            try:
                self._execute(self._copy_to_device(values))
            except tf.errors.OpError:
                _log.debug("%s stays compiled without a trial.", self._name, exc_info=True)
        self._set(self.tried_flag)

    def _copy_to_device(self, values: Sequence[np.ndarray]) -> list[tf.Tensor]:
        arguments = []
        for value, is_variable in zip(values, self._are_variables, strict=True):
            argument = tf.constant(value)
            if is_variable:
                argument = _create_variable(context.anonymous_name(), argument)
            arguments.append(argument)
        return arguments

    def _execute(self, arguments: list[tf.Tensor]) -> None:
        try:
            # This runs on the current thread. A `tf.function` around it would wait for another one
            # of TensorFlow's, which may all be in trials.
            execute.quick_execute(self._name, self._num_results, arguments, None, context.context())
        except tf.errors.ResourceExhaustedError:
            raise  # it may fit without the copies
        except tf.errors.OpError as error:
            # If the step is at fault and not XLA, the uncompiled segment raises too.
            _log_failure(error.message.strip().partition("\n")[0][:200])
            failed_segments.append(self._name)
            self._set(self.failed_flag)

    def _set(self, flag: str) -> None:
        with context.eager_mode(), tf.device(self.device):
            _create_variable(flag, tf.constant(1.0))


# The cache keeps a trial alive for the graphs that call it.
_trial_of = functools.cache(_Trial)


@functools.cache
def _log_failure(reason: str) -> None:
    """Logs each reason for a failed compilation once per process.

    Every rank logs, since it may be the only rank that runs its pipeline stage.
    """
    notice(_log, "A part of the step runs uncompiled: XLA has failed to compile it (%s).", reason)


def _create_variable(name: str, value: tf.Tensor) -> tf.Tensor:
    """Returns the handle of a variable on the current device that no strategy mirrors."""
    handle = tf.raw_ops.VarHandleOp(dtype=value.dtype, shape=value.shape, shared_name=name)
    tf.raw_ops.AssignVariableOp(resource=handle, value=value)
    return handle


def _value_dtype(tensor: tf.Tensor) -> tf.DType:
    """Returns the dtype of a tensor or, where it is known, of the variable behind a handle."""
    if tensor.dtype == tf.resource:
        contents = get_resource_handle_data(tensor).shape_and_type
        if contents:
            return tf.as_dtype(contents[0].dtype)
    return tensor.dtype


def _trial_function(
    segment: FunctionDef, inputs: Sequence[tf.Tensor], trial: _Trial
) -> FunctionDef:
    """Returns a function that passes the values of a segment's inputs to its trial."""
    function = FunctionDef()
    function.signature.name = f"tfdist_trial_{trial.run_token}"
    function.signature.is_stateful = True
    function.signature.input_arg.extend(segment.signature.input_arg)
    # Inlining the trial function would cost time in every step.
    function.attr["_noinline"].b = True

    def add(name: str, op: str, sources: Sequence[str], **dtypes: tf.DType) -> None:
        node = function.node_def.add(name=name, op=op, input=sources, device=trial.device)
        for attribute, dtype in dtypes.items():
            node.attr[attribute].type = dtype.as_datatype_enum

    sizes = {}
    values = {}
    for index, tensor in enumerate(inputs):
        dtype = _value_dtype(tensor)
        source = segment.signature.input_arg[index].name
        if tensor.dtype == tf.resource:
            add(f"read_{index}", "ReadVariableOp", [source], dtype=dtype)
            source = f"read_{index}:value:0"
        add(f"size_{index}", "Size", [source], T=dtype, out_type=tf.int64)
        sizes[f"size_{index}:output:0"] = tf.int64
        add(f"admitted_{index}", "Switch", [source, "admit:output:0"], T=dtype)
        values[f"admitted_{index}:output_true:0"] = dtype

    function.node_def.append(_python_call("admit", trial.admit_token, sizes, [tf.bool]))
    function.node_def.append(_python_call("run", trial.run_token, values, []))
    function.signature.control_output.append("effect")
    function.control_ret["effect"] = "run"
    return function


def _python_call(
    name: str, token: str, inputs: dict[str, tf.DType], results: Sequence[tf.DType]
) -> NodeDef:
    attributes = {
        "token": AttrValue(s=token.encode()),
        "Tin": AttrValue(list={"type": [dtype.as_datatype_enum for dtype in inputs.values()]}),
        "Tout": AttrValue(list={"type": [dtype.as_datatype_enum for dtype in results]}),
    }
    return NodeDef(
        name=name, op="PyFunc", input=list(inputs), device="/device:CPU:0", attr=attributes
    )


def _uncompiled_function(segment: FunctionDef) -> FunctionDef:
    function = FunctionDef()
    function.CopyFrom(segment)
    digest = segment.signature.name.rpartition("_")[2]
    function.signature.name = f"{UNCOMPILED}_{digest}"
    del function.attr[MUST_COMPILE]
    return function
