"""Collects the facts of an input, and builds the distributed dataset of its route."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator
from typing import cast

import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import (
    Call,
    current_call,
    forbids_reading_ahead,
    is_running,
    is_torch_loader,
    is_trained_on,
)
from tfdist._compat.inputs import py_dataset_class
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.analysis.chain import (
    calls_stateful_python,
    kind_of,
    operations,
    read_chain,
    sources,
)
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.batch_source import BatchSource
from tfdist.data.causes import Reason, Unsent
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.global_input import GlobalInput, has_global_work
from tfdist.data.datasets.per_rank import is_per_rank, PerRankInput, PreshardedInput
from tfdist.data.datasets.rewrites import rewrite_for_ranks, stop_at_last_batch
from tfdist.data.python.grain_batches import read_grain
from tfdist.data.randomness.iteration_count import reshuffles_of
from tfdist.data.randomness.unseeded import has_unshared_draws
from tfdist.data.read_once.delivery import can_send
from tfdist.data.read_once.source import ReadOnceDataset, ReadOnceInput
from tfdist.data.route import choose_route, Facts, Kind, Route
from tfdist.data.sharding_plan import plan_sharding
from tfdist.data.split.share import CannotSplitError
from tfdist.data.split.sources import split_dataset
from tfdist.data.tracker import inputs_of, Sync

_log = logging.getLogger(__name__)


def kind_of_input(x: object, *, has_class_weight: bool = False) -> Kind:
    """Classifies the `x` of a Keras method."""
    if isinstance(x, tf.data.Dataset):
        return Kind.DATASET
    if isinstance(x, py_dataset_class()):
        has_rows = callable(getattr(x, "rows", None)) and callable(getattr(x, "num_rows", None))
        # Keras derives the weights from whole batches.
        return Kind.INDEXED if has_rows and not has_class_weight else Kind.PY_DATASET
    if is_torch_loader(x):
        return Kind.LOADER
    if keras_behavior().reads_grain and not has_class_weight and read_grain(x) is not None:
        return Kind.INDEXED
    is_grain = any(cls.__module__.startswith("grain.") for cls in type(x).__mro__)
    return Kind.GENERATOR if isinstance(x, Iterator) or is_grain else Kind.ARRAYS


def facts_of_call(kind: Kind, call: Call | None, strategy: tf.distribute.Strategy) -> Facts:
    """Returns the facts that are known before there is a dataset."""
    inputs = inputs_of(strategy)
    world = group_of(strategy).world
    return Facts(
        kind=kind,
        is_opaque=kind not in (Kind.ARRAYS, Kind.DATASET),
        method=call.method if call is not None and is_running() else "",
        num_ranks=world.size,
        has_peers=world.has_peers,
        is_elastic=inputs.shards_may_change,
        has_transport=inputs.scatter is not None and inputs.scatter.is_available,
        shard_input=inputs.options.shard_input,
        global_randomness=inputs.options.global_randomness,
        has_sync=inputs.sync is not None,
        is_of_clients=bool(inputs.sync and inputs.sync.has_client_data and is_trained_on(call)),
        is_undivided=inputs.is_undivided(call),
        needs_global_batches=inputs.reads_global_batches(call),
    )


def with_dataset(facts: Facts, dataset: tf.data.Dataset) -> Facts:
    """Returns `facts` completed by what inspecting the dataset shows."""
    is_opaque = calls_stateful_python(dataset) or _draws_differently(dataset)
    why_unsent = None
    if is_opaque and not can_send(dataset.element_spec):
        why_unsent = Reason(Unsent.ELEMENTS)
    elif is_opaque and any(
        kind_of(one) == "cache" and reshuffles_of(one) for one in sources(dataset)
    ):
        why_unsent = Reason(Unsent.CACHED_ORDER)
    policy = dataset.options().experimental_distribute.auto_shard_policy.name
    return dataclasses.replace(
        facts,
        policy=policy,
        is_opaque=is_opaque,
        has_sharded_records=_has_sharded_records(dataset, may_draw=not facts.global_randomness),
        why_unsent=why_unsent,
    )


def _has_sharded_records(dataset: tf.data.Dataset, *, may_draw: bool) -> bool:
    if not any(map(DatasetInfo.index.is_set, sources(dataset))):
        return False
    return not has_global_work(plan_sharding(read_chain(dataset, may_draw=may_draw)))


def _draws_differently(dataset: tf.data.Dataset) -> bool:
    """Returns whether every rank would run a random operation that ranks cannot seed alike."""
    if not has_unshared_draws(dataset):
        return False
    plan = plan_sharding(read_chain(dataset, may_draw=True))
    return any(has_unshared_draws(node.dataset) for node in plan.global_nodes())


def distribute_dataset(dataset: tf.data.Dataset, strategy: tf.distribute.Strategy) -> RankDataset:
    """Chooses the route of a dataset, and returns the distributed dataset for that route.

    This is a collective: every rank must call it.
    """
    inputs = inputs_of(strategy)
    argument, inputs.argument = inputs.argument, None
    facts = argument.facts if argument else facts_of_call(Kind.DATASET, current_call(), strategy)
    facts = with_dataset(facts, dataset)
    route = choose_route(facts).route
    if route is Route.SPLIT:
        try:
            return split_dataset(dataset, argument and argument.layout, strategy)
        except CannotSplitError as error:
            facts = dataclasses.replace(facts, why_unsplit=error.reason)
            route = choose_route(facts).route
    if facts.why_unsplit:
        _report_fallback(facts.why_unsplit, strategy)

    if facts.needs_global_batches and is_per_rank(dataset) and route is not Route.CLIENTS:
        check_compatible({Feature.ELASTIC: facts.is_elastic, Feature.PER_RANK_DATA: facts.policy})
    if route is Route.READ_ONCE:
        is_whole = facts.needs_global_batches
        source = ReadOnceInput.of(dataset, argument and argument.x, strategy, is_whole=is_whole)
        if facts.is_elastic:
            from tfdist.data.elastic.sent_batches import ElasticReadOnceDataset

            return ElasticReadOnceDataset(source, strategy)
        return ReadOnceDataset(source, strategy)
    return RankDataset(_source_of(dataset, route, facts, strategy), strategy)


def _source_of(
    dataset: tf.data.Dataset, route: Route, facts: Facts, strategy: tf.distribute.Strategy
) -> BatchSource:
    inputs = inputs_of(strategy)
    if route is Route.CLIENTS:
        return cast(Sync, inputs.sync).client_data(dataset)
    if route is Route.BY_INDEX:
        return PreshardedInput(dataset, strategy.check_input)
    if route is Route.PER_RANK:
        return PerRankInput.by_policy(
            dataset,
            group_of(strategy),
            shards_files=facts.policy == "FILE",
            checks=strategy.check_input != "off",
            readers=inputs.first_stages if facts.needs_global_batches else (),
        )

    source = global_input(_rewritten(dataset, strategy), facts, strategy)
    if route is Route.UNDIVIDED:
        return source.undivided()
    if route is Route.SHARDS or facts.is_elastic:
        _report_global_map(source, dataset, strategy)
    return source


def global_input(
    dataset: tf.data.Dataset, facts: Facts, strategy: tf.distribute.Strategy
) -> GlobalInput:
    """Returns the source of a dataset that every rank iterates."""
    maps_all = _cannot_seed_shards(dataset, facts)
    if maps_all:  # tf.data would call the function in parallel, and ranks would draw in any order
        options = tf.data.Options()
        options.experimental_optimization.map_parallelization = False
        dataset = dataset.with_options(options)
    return GlobalInput(
        dataset,
        group_of(strategy).world,
        reads_ahead=facts.num_ranks == 1 or not forbids_reading_ahead(current_call()),
        shards_maps=facts.policy != "DATA" and not maps_all,
        check=strategy.check_input,
        is_whole=facts.needs_global_batches,
        global_randomness=facts.global_randomness,
    )


def _cannot_seed_shards(dataset: tf.data.Dataset, facts: Facts) -> bool:
    """Returns whether every rank must map all samples for Python augmentation to stay random.

    That is the case under `shard_input` if a pipeline has both stateful Python code and a Python
    function with `stateful=False`. The stateful code may shuffle, so Python's random generators
    must stay equal on all ranks. If the other function then ran on shards, it would draw the same
    numbers for every rank's shard.
    """
    if not (facts.shard_input and facts.num_ranks > 1 and calls_stateful_python(dataset)):
        return False
    return any(op.type == "PyFuncStateless" for one in sources(dataset) for op in operations(one))


def _rewritten(dataset: tf.data.Dataset, strategy: tf.distribute.Strategy) -> tf.data.Dataset:
    group = group_of(strategy)
    world = group.world

    def on_all_ranks(condition: bool) -> bool:
        def vote() -> bool:
            with tf.init_scope():
                count = group.barrier(lambda: "look for a cache file", int(condition))
                return int(count) == world.size

        return group.run_setup(vote, default=condition)

    if world.has_peers:
        dataset = rewrite_for_ranks(dataset, world.rank, on_all_ranks)
    return dataset if current_call() is None else stop_at_last_batch(dataset)


def _report_fallback(reason: Reason, strategy: tf.distribute.Strategy) -> None:
    data = "training" if is_trained_on(current_call()) else "evaluation"
    line = f"Despite `shard_input`, the {data} data is not split. {reason.with_remedy()}"
    notices = inputs_of(strategy).notices
    if group_of(strategy).rank == 0 and line not in notices:
        notices.add(line)
        notice(_log, "%s See docs/training/shard_input.md.", line)


def _report_global_map(
    source: GlobalInput, dataset: tf.data.Dataset, strategy: tf.distribute.Strategy
) -> None:
    call = current_call()
    # Do not report datasets that Keras creates from arrays, nor those of each `evaluate`.
    is_user_dataset = call is None or (call.method == "fit" and call.arguments.get("x") is dataset)
    # `shard_input` has a notice of its own.
    reports = is_user_dataset and not inputs_of(strategy).options.shard_input
    is_chief = source.world.size > 1 and source.world.rank == 0
    if reports and is_chief and source.plan.reasons and source.plan.has_global_map:
        line = "Each rank maps all samples. %s See strategy.explain_input(dataset)."
        notice(_log, line, source.plan.reasons[0].with_remedy())
