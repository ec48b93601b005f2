"""Ranks that compute with different numbers are refused or warned, and no others."""

import contextlib
import json
import logging.handlers
import sys
import types
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.step import drawn_values
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist import per_replica
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import RankMismatchError
from tfdist.step.agreement import checker
from tfdist.step.agreement.constants import Constant, differences, summarize

Dataset = tf.data.Dataset
LABELS = np.arange(16)[:, None]
FEATURES = np.linspace(1, 2, 16, dtype="float32")[:, None]


def hiding_this_file():
    """Hides that the test derives its values from the rank, as if a tuner had drawn them."""
    return mock.patch.object(per_replica, "calling_files", set)


@contextlib.contextmanager
def warns(*texts):
    """Expects one warning for each text on rank 0, and none elsewhere."""
    handler = logging.handlers.BufferingHandler(100)
    logger = logging.getLogger(checker.__name__)
    logger.addHandler(handler)
    yield
    logger.removeHandler(handler)
    messages = [record.getMessage() for record in handler.buffer]
    expected = texts if this_rank() == 0 else ()
    assert len(messages) == len(expected), messages
    for text, message in zip(expected, messages, strict=True):
        assert text in message, message


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_a_loss_weight_that_differs_is_refused_unless_it_is_rounding_or_deliberate():
    rank = tfdist.distribute().rank
    with hiding_this_file(), warns():
        drawn_values.in_loss(3 + 1e-6 * rank)
        with pytest.raises(RankMismatchError, match=r"drawn_values.py:\d+: 3 on rank 0, 4 on"):
            drawn_values.in_loss(3.0 + rank)
    with warns("3 on rank 0, 4 on rank 1"):
        drawn_values.in_loss(3.0 + rank)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "tensorflow"))
def test_constants_are_found_wherever_a_step_captures_them():
    value = 3.0 + tfdist.distribute().rank
    with hiding_this_file():
        with warns():
            drawn_values.in_log(value)
            drawn_values.in_loss(3.0, samples=7)
        with warns("3, 0 on rank 0, 4, 0 on rank 1"):
            drawn_values.in_seed(value)
        for program in (
            drawn_values.in_compiled_loss,
            drawn_values.in_nested_function,
            drawn_values.in_attribute,
            drawn_values.in_large_tensor,
            drawn_values.in_functional_model,
            drawn_values.in_hand_written_step,
        ):
            print(program.__name__)
            with pytest.raises(RankMismatchError, match="same constants"):
                program(value)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_constants_are_compared_with_other_features_unless_turned_off():
    value = 3.0 + this_rank()
    with hiding_this_file():
        with tfdist.HierarchicalStrategy(check_input="off").scope(), warns():
            drawn_values.in_loss(value)
        for options in ({"sync": tfdist.sync.LocalSGD(2)}, {"shard_optimizer": True}):
            with tfdist.HierarchicalStrategy(**options).scope(), warns():
                drawn_values.in_loss(3.0)
                with pytest.raises(RankMismatchError, match="same constants"):
                    drawn_values.in_loss(value)


def generated(features):
    signature = (tf.TensorSpec([1]), tf.TensorSpec([1], tf.int64))
    return Dataset.from_generator(
        lambda: zip(features, LABELS, strict=True), output_signature=signature
    )


def sliced(features):
    return Dataset.from_tensor_slices((features, LABELS))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_floats_beside_integer_labels_are_compared_up_to_rounding():
    rank = tfdist.distribute().rank
    model = drawn_values.fit()

    def evaluate(samples):
        model.evaluate(samples.batch(4), verbose=0)

    with warns():
        rounded = FEATURES * np.float32(1 - 1e-6 * rank)
        evaluate(sliced(rounded))
        evaluate(generated(rounded))
        evaluate(sliced(FEATURES).map(lambda x, y: (x + tf.random.uniform([1], seed=rank), y)))
    with warns("float array 1: an array of shape (16, 1)"):
        evaluate(sliced(np.where(LABELS == 13, FEATURES + rank, FEATURES)))
    with warns("2 on rank 0, 3 on rank 1"):
        evaluate(sliced(FEATURES).map(lambda x, y: (x * (2 + rank), y)))
    with warns("different values"):
        evaluate(generated(FEATURES + rank))
        evaluate(generated(FEATURES + rank))

    run = checker.StepComparison.run
    with mock.patch.object(checker.StepComparison, "run", autospec=True, side_effect=run) as spy:
        evaluate(sliced(FEATURES).repeat(75))
    assert spy.call_count == 3  # in 300 steps


@pytest.mark.parametrize("size", [2, 100, 100_000])
def test_summaries_tolerate_rounding_but_not_another_order(size):
    array = np.random.default_rng(0).normal(size=size).astype("float32")
    ours = {"here": [summarize(array)]}
    assert not list(differences(ours, {"here": [summarize(np.nextafter(array, 9))]}))
    (difference,) = differences(ours, {"here": [summarize(array[::-1])] * 2})
    assert difference.is_significant


@pytest.mark.parametrize(
    ("source", "computes"),
    [
        ("rank = strategy.rank\nif rank == 0:\n    model.save(path)", False),
        ("print(strategy.rank)\nfit(verbose=strategy.rank == 0)", False),
        ("axis = x.shape.rank - tf.rank(y)", False),
        ("weight = 1 + strategy.rank", True),
        ("me = int(os.environ['OMPI_COMM_WORLD_RANK'])\nweight = me\nloss *= weight", True),
        ("me = strategy.rank\nif me == 0:\n    model.save(path)", False),
        ("history = model.fit(x, class_weight={0: strategy.rank})", True),
        ("layer.scale = strategy.rank", True),
        ("node_rank = args.node_rank\nweight = node_rank\nloss *= weight", True),
        ("from horovod.keras import rank as position\nweight = position()\nloss *= weight", True),
        ("if hvd.rank() == 0:\n    weight = 2", True),
        ("if strategy.rank == 0:\n    model.compile('sgd', make_loss(2))", True),
        ("rng = np.random.default_rng(strategy.local_rank)", True),
        ("me = int(os.environ['JOB_COMPLETION_INDEX'])\nweight = me\nloss *= weight", True),
        ("weight = int(socket.gethostname()[-1])\nloss *= weight", True),
        ("self.me = strategy.rank\nprint(self.me)", False),
        ("self.me = strategy.rank\nweight = trainer.me\nloss *= weight", True),
        ("from utils import get_rank\nprint(get_rank())", False),
        ("%magic", True),
    ],
)
def test_deliberate_uses_of_the_rank_are_recognized(source, computes, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(source)
    assert per_replica.may_compute_with_rank([str(script)]) is computes


@pytest.mark.parametrize("name", ["model", "task", "rank", "lora_rank", "is_chief", "worker_id"])
@pytest.mark.parametrize(
    ("source", "computes"),
    [
        ("NAME = build()\nNAME.fit(x)", False),
        ("def make(NAME):\n    layer.enable_lora(NAME)", False),
        ("self.NAME = 4\nunits = self.NAME", False),
        ("NAME = hvd.rank()\nprint(NAME)", False),
        ("NAME = hvd.rank()\nweight = 1 + NAME", True),
    ],
)
def test_the_names_of_variables_do_not_matter(name, source, computes, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(source.replace("NAME", name))
    assert per_replica.may_compute_with_rank([str(script)]) is computes


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow"))
def test_an_elastic_job_compares_constants():
    rank = tfdist.distribute(elastic=True).rank
    with hiding_this_file(), warns():
        drawn_values.in_loss(3.0)
        with pytest.raises(RankMismatchError, match="same constants"):
            drawn_values.in_loss(3.0 + rank)


def compare_with_peer(*, is_joining=False, loses_peer=False, files=(), rank_arguments=()):
    """Runs the comparison of a new trace as rank 1, with another loss weight than rank 0."""
    group = mock.Mock(is_joining=is_joining)
    group.global_world.rank = 1
    agreement = checker.AgreementChecker(group, mock.Mock())
    weight = Constant(summarize(np.array(4.0)), name="weight")
    with (
        tf.Graph().as_default(),
        mock.patch.object(checker, "constants_of", return_value=[weight]),
        mock.patch.object(per_replica, "calling_files", return_value=set(files)),
    ):
        comparison = checker.StepComparison(agreement, "step", may_differ=False)
        comparison.record([])

    status = checker._Status(0, agreement.checksum(), 0, is_new_trace=True)
    details = checker._Details({"weight": [summarize(np.array(3.0))]}, (), False, rank_arguments)
    # The rank that replaces a lost rank 0 had the same checksum, and so sends no details.
    messages = iter([json.dumps(status), "" if loses_peer else json.dumps(details)])
    comparison.run(0, lambda text: [next(messages), text])


def test_a_comparison_does_not_end_a_job_whose_ranks_change():
    with pytest.raises(RankMismatchError, match="3 on rank 0, 4 on rank 1"):
        compare_with_peer()
    compare_with_peer(is_joining=True)
    compare_with_peer(loses_peer=True)


def test_a_constant_may_differ_if_the_rank_is_an_argument_of_the_script(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "0", "1"])
    compare_with_peer(rank_arguments=[1, 2])
    with pytest.raises(RankMismatchError, match="same constants"):
        compare_with_peer(rank_arguments=[1])


def test_a_constant_may_differ_if_an_imported_module_uses_the_rank(tmp_path, monkeypatch):
    script = tmp_path / "train.py"
    script.write_text("from loss_config import weight")
    with pytest.raises(RankMismatchError, match="same constants"):
        compare_with_peer(files=[str(script)])

    config = tmp_path / "loss_config.py"
    config.write_text("weight = 3.0 + hvd.rank()")
    module = types.ModuleType("loss_config")
    module.__file__ = str(config)
    monkeypatch.setitem(sys.modules, "loss_config", module)
    compare_with_peer(files=[str(script)])
