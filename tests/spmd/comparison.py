"""Compares a function on simulated shards with the same function on the global batch."""

import collections
import contextlib
import dataclasses
import json
import os
from collections.abc import Callable

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.spmd.simulation import run_partitioned
from tests.support.versions import keras_3_before
from tfdist.spmd.rules import RULES

NUM_REPLICAS = 3
BATCH_SIZES = {"uneven": 5, "empty": 2, "static": 5}
CASES_PER_RULE = 3
TOLERANCE = 1e-5


def assert_equal_on_shards(fn, inputs, weights=(), static=False):
    """Asserts that partitioning changes no value, gradient or variable, and returns the plan.

    Args:
        fn: A function of tensors that returns a structure of tensors. AutoGraph is off in it.
        inputs: Its arguments: arrays with samples on axis 0.
        weights: The Keras or TensorFlow variables that it uses, including seed state. They are
            compared and reset after each run. Trainable ones are also differentiated.
        static: Whether the batch size is known during tracing.
    """
    return Comparison(fn, inputs, weights, static).check()


class Comparison:
    """A function's unpartitioned result, to be compared with any number of partitioned runs.

    It takes the arguments of `assert_equal_on_shards`. Pass `differentiable=False` for a function
    whose gradient raises an error in plain TensorFlow.
    """

    def __init__(self, fn, inputs, weights=(), static=False, differentiable=True):
        self.inputs = [np.asarray(array) for array in inputs]
        self.static = static
        self.variables = [_tf_variable(weight) for weight in weights]
        self.initial_values = [variable.numpy() for variable in self.variables]
        self.step = _make_step(fn, self.variables, differentiable)

        signature = [_tensor_spec(array, static) for array in self.inputs]
        results = tf.function(self.step, input_signature=signature)(*self.inputs)
        self.expected = {name: tensor.numpy() for name, tensor in results.items()}
        self.expected.update(self._reset_variables())

    def check(self, dynamic_axes=()):
        """Runs the function on shards, asserts that the result is equal, and returns the plan."""
        results, plan = run_partitioned(
            self.step,
            self.inputs,
            num_replicas=NUM_REPLICAS,
            static=self.static,
            dynamic_axes=dynamic_axes,
        )
        actual = {**results, **self._reset_variables()}

        assert actual.keys() == self.expected.keys()
        for name, expected in self.expected.items():
            _assert_close(np.asarray(actual[name]), np.asarray(expected), name)
        return plan

    def _reset_variables(self):
        """Restores the variables' initial values, and returns the values that they had."""
        values = {}
        for index, variable in enumerate(self.variables):
            values[f"variable {index} ({variable.name})"] = variable.numpy()
            variable.assign(self.initial_values[index])
        return values


def _tf_variable(weight):
    return weight if isinstance(weight, tf.Variable) else weight.value


def _tensor_spec(array, static):
    tensor = tf.constant(array)
    batch_size = len(array) if static else None
    return tf.TensorSpec([batch_size, *tensor.shape[1:]], tensor.dtype)


def _is_inexact(tensor):
    return tensor.dtype.is_floating or tensor.dtype.is_complex


def _dense(value):
    if isinstance(value, tf.SparseTensor):
        return tf.sparse.to_dense(tf.sparse.reorder(value))
    if isinstance(value, tf.RaggedTensor):
        return value.to_tensor()
    return tf.convert_to_tensor(value)


def _loss(outputs):
    """Returns a scalar whose gradient differs between the elements of the outputs.

    It depends on values only: weighting by position could itself cause a gather.
    """
    loss = tf.constant(0.0)
    for output in outputs:
        if output.dtype.is_complex:
            output = tf.math.real(output) + 0.5 * tf.math.imag(output)
        if output.dtype.is_floating:
            # Unlike a sine, this does not amplify the rounding error of a large output.
            loss += tf.reduce_sum(tf.square(tf.cast(output, tf.float32) + 0.3))
    return loss


def _make_step(fn, variables, differentiable):
    """Returns a function that computes the outputs and gradients of `fn`, in a dict by name."""

    def forward(inputs):
        return [_dense(output) for output in tf.nest.flatten(fn(*inputs)) if output is not None]

    def forward_and_backward(inputs):
        sources = {}
        for index, tensor in enumerate(inputs):
            if _is_inexact(tensor):
                sources[f"gradient of input {index}"] = tensor
        for index, variable in enumerate(variables):
            if variable.trainable and _is_inexact(variable):
                sources[f"gradient of variable {index} ({variable.name})"] = variable
        if not sources or not differentiable:
            return forward(inputs), {}

        with tf.GradientTape() as tape:
            tape.watch(sources)
            outputs = forward(inputs)
            loss = _loss(outputs)
        return outputs, tape.gradient(loss, sources)

    @tf.autograph.experimental.do_not_convert
    def step(*inputs):
        outputs, gradients = forward_and_backward(inputs)
        results = {f"output {index}": output for index, output in enumerate(outputs)}
        for name, gradient in gradients.items():
            if gradient is not None:
                results[name] = _dense(gradient)
        return results

    return step


def _assert_close(actual, expected, name):
    assert actual.shape == expected.shape, f"{name}: {actual.shape} instead of {expected.shape}"
    assert actual.dtype == expected.dtype, f"{name}: {actual.dtype} instead of {expected.dtype}"
    if not np.issubdtype(expected.dtype, np.inexact):
        np.testing.assert_array_equal(actual, expected, err_msg=name)
        return

    # Where the terms of a sum cancel, its rounding error is still that of the large elements.
    scale = np.abs(expected[np.isfinite(expected)]).max(initial=1.0)
    np.testing.assert_allclose(
        actual, expected, rtol=TOLERANCE, atol=TOLERANCE * scale, err_msg=name
    )


@dataclasses.dataclass(frozen=True)
class Batch:
    """A placeholder for an input. Each occurrence calls `draw(rng, batch_size)` for its values."""

    draw: Callable


@dataclasses.dataclass(frozen=True)
class Weight:
    """A placeholder for a trainable variable with positive values."""

    shape: tuple[int, ...]


def floats(*shape, low=-1.0, high=1.0):
    return Batch(lambda rng, size: rng.uniform(low, high, (size, *shape)).astype("float32"))


def integers(*shape, low=0, high=4):
    return Batch(lambda rng, size: rng.integers(low, high, (size, *shape), dtype="int32"))


def samples(values, dtype=None):
    """Returns a placeholder for as many of `values` as the batch has samples."""
    return Batch(lambda rng, size: np.array(values[:size], dtype))


def bind(fn, args, kwargs, batch_size):
    """Draws values for the placeholders in the arguments of a call.

    Returns:
        A function that makes the call with one tensor for each `Batch`, the arrays to pass to it,
        and a variable for each `Weight`.
    """
    rng = np.random.default_rng(0)
    leaves = tf.nest.flatten((args, kwargs))
    inputs = {}
    weights = {}
    for index, leaf in enumerate(leaves):
        if isinstance(leaf, Batch):
            inputs[index] = leaf.draw(rng, batch_size)
        elif isinstance(leaf, Weight):
            weights[index] = tf.Variable(rng.uniform(0.1, 0.9, leaf.shape), dtype="float32")

    def call(*tensors):
        values = list(leaves)
        for index, tensor in [*zip(inputs, tensors), *weights.items()]:
            values[index] = tf.convert_to_tensor(tensor)
        call_args, call_kwargs = tf.nest.pack_sequence_as((args, kwargs), values)
        return fn(*call_args, **call_kwargs)

    return call, list(inputs.values()), list(weights.values())


class Sweep:
    """The cases for the members of one Keras module. A case's id is `name` or `name-label`.

    Args:
        module: The module's name within `keras`.
        static_only: Names or ids that plain TensorFlow cannot trace with an unknown batch size.
        no_gradient: Names or ids that plain TensorFlow cannot differentiate.
        older_failures: Names or ids, each with the error that an older Keras raises without shards.
    """

    def __init__(self, module, static_only, no_gradient, older_failures):
        self.module = module
        self.static_only = static_only
        self.no_gradient = no_gradient
        self.older_failures = older_failures
        self.cases = {}
        self._rules_by_case = {}
        self._deletions = collections.Counter()

    def add(self, names, label, build):
        """Adds a case for each of the space-separated names.

        `build(member, batch_size)` gets the Keras function or class of that name, and returns the
        `fn`, `inputs` and `weights` to compare.
        """
        for name in names.split():
            case = f"{name}-{label}" if label else name
            assert case not in self.cases, case
            self.cases[case] = build

    def member(self, name):
        """Returns the module's member with a dotted name, or None if this Keras lacks it."""
        member = getattr(keras, self.module)
        for part in name.split("."):
            member = getattr(member, part, None)
        return member

    def uncovered(self, names, excluded):
        """Returns the names that are neither a case nor excluded, nor an alias of either."""
        covered = {self.member(_name(case)) for case in [*self.cases, *excluded]}
        return [name for name in names if self.member(name) not in covered]

    def parameters(self):
        """Returns the pairs of a case and a variant of the batch. Two variants are sweeps."""
        pairs = []
        for case in self.cases:
            pairs.append((case, "uneven"))
            pairs.append(pytest.param(case, "empty", marks=pytest.mark.sweep))
            # In the other cases, these two variants are already static.
            if not _is_listed(case, self.static_only):
                pairs.append(pytest.param(case, "static", marks=pytest.mark.sweep))
        return pairs

    def check(self, case, variant):
        """Compares a case, and appends its gathers to the file `TFDIST_TEST_REPORT`, if set."""
        plan = self._comparison(case, variant).check()
        if variant == "uneven":
            self._rules_by_case[case] = plan.rules

        path = os.environ.get("TFDIST_TEST_REPORT")
        if path:
            gathers = [str(gather) for gather in plan.gathers]
            with open(path, "a") as report:
                report.write(json.dumps({"id": f"{case}-{variant}", "gathers": gathers}) + "\n")

    def check_without_each_rule(self, case, part=0, num_parts=1):
        """Compares a case once for each rule that it uses, with that rule deleted.

        A rule is deleted only in the first `CASES_PER_RULE` cases that use it, unless
        `TFDIST_TEST_ALL_RULES=1`. A case that runs alone therefore deletes all of its rules.
        With `num_parts`, the rules are divided among that many calls.
        """
        if case not in self._rules_by_case:
            self._rules_by_case[case] = self._comparison(case, "uneven").check().rules
        rules = sorted(self._rules_by_case[case])[part::num_parts]
        if not rules:
            pytest.skip("there is no rule to delete")
        if os.environ.get("TFDIST_TEST_ALL_RULES") != "1":
            rules = [rule for rule in rules if self._deletions[rule] < CASES_PER_RULE]
        if not rules:
            pytest.skip("earlier cases cover its rules; see TFDIST_TEST_ALL_RULES")

        comparison = self._comparison(case, "uneven")
        for rule in rules:
            # pytest shows this if the comparison fails.
            print(f"Deleting the rule for {rule}")
            self._deletions[rule] += 1
            with pytest.MonkeyPatch.context() as patch:
                patch.delitem(RULES, rule)
                plan = comparison.check()
            assert rule not in plan.rules

    def _comparison(self, case, variant):
        member = self.member(_name(case))
        if member is None and keras_3_before("3.16"):
            pytest.skip(f"not in Keras {keras.__version__}")
        assert member is not None, f"keras.{self.module} has no {_name(case)}"

        static = variant == "static" or _is_listed(case, self.static_only)
        differentiable = not _is_listed(case, self.no_gradient)
        with self.skipping_older_failure(case):
            fn, inputs, weights = self.cases[case](member, BATCH_SIZES[variant])
            return Comparison(fn, inputs, weights, static, differentiable)

    @contextlib.contextmanager
    def skipping_older_failure(self, case):
        """Skips the test if an older Keras raises the error that is listed for this case."""
        expected = self.older_failures.get(case) or self.older_failures.get(_name(case), ())
        try:
            yield
        except expected as error:
            if not keras_3_before("3.16"):
                raise
            pytest.skip(f"Keras {keras.__version__} raises {type(error).__name__} without shards")


def _name(case):
    return case.partition("-")[0]


def _is_listed(case, names_or_ids):
    return case in names_or_ids or _name(case) in names_or_ids
