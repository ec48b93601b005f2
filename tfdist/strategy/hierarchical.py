"""The public distribution strategy."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import cast, TextIO, TypeAlias, TypeVar

import tensorflow as tf

from tfdist._compat.call_stack import calling_module
from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import choice, keras
from tfdist._compat.unsupported import check_backend, check_installed_versions, check_keras_package
from tfdist._compat.variables import finalize_layers, unwrap
from tfdist.arguments import check_known
from tfdist.cluster.launch import is_child_of_rank
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.tensors import check_numbers
from tfdist.data.caches.cache_files import taking_turns
from tfdist.data.explanation import explain_input
from tfdist.errors import ArgumentTypeError, UsageError
from tfdist.graph.user_code import is_keras_module, is_library_module
from tfdist.integration.extended import HierarchicalExtended
from tfdist.integration.install import patch_keras
from tfdist.integration.rank_zero import register_group
from tfdist.integration.trackers.install import track_on_rank_zero
from tfdist.step.execution import Keywords
from tfdist.step.global_batch.replica_api import refuse_in_global_trace
from tfdist.step.logs import global_metrics
from tfdist.step.step import Batch
from tfdist.strategy.assembly import assemble
from tfdist.strategy.keras_distribution import watch_keras_distribution
from tfdist.strategy.object_collectives import check_eager, ObjectCollectives
from tfdist.strategy.options import method_with_arguments_of, Options
from tfdist.strategy.preflight import Preflight
from tfdist.strategy.reductions import (
    EXTREMA,
    is_host_number,
    is_large,
    reduce_extremum,
    reduce_host_number,
)
from tfdist.strategy.run_folder import open_run_folder
from tfdist.strategy.script_variables import build_optimizers, holders_in, reducible, variables_of

_Value = TypeVar("_Value")
RunOptions: TypeAlias = tf.distribute.RunOptions | None
InputOptions: TypeAlias = tf.distribute.InputOptions | None
DatasetFn: TypeAlias = Callable[[tf.distribute.InputContext], tf.data.Dataset]
DistributedDataset: TypeAlias = tf.distribute.DistributedDataset


class HierarchicalStrategy(tf.distribute.MultiWorkerMirroredStrategy):
    """Data-parallel training of a Keras model, with a shard of every batch on each device.

    ```
    gradient of a rank    = sum over its devices ( gradient of the device's samples )
    gradient of the batch = sum over ranks ( gradient of the rank )
    ```

    Weights after a step are those that one process would have after the same global batch. The
    batch size passed to a dataset, or to `fit`, is the global one; it is divided among the replicas
    as evenly as possible, and each sample has the same weight.

    Args:
        devices: This process's devices, such as `["GPU:0", "GPU:1"]`. Defaults to its share of the
            host's GPUs, or, without GPUs, all logical CPUs.
        communicator: The backend: "local", "horovod", "mpi", "tcp", "auto" to follow the launcher,
            or a `ClusterResolver`. Defaults to `"auto"`.
        fusion_bytes: The size limit of a gradient bucket in bytes; 0 disables fusion. Defaults to
            16 MiB, or to Horovod's 128 MiB when it runs on the CPUs of one host. A step that is
            compiled on GPUs defaults to one bucket for each segment of its backward pass.
        compression: How gradients are compressed between hosts: "fp16", "bf16", "int8", "powersgd",
            a `compression.PowerSGD` with custom settings, or `None`. Defaults to `None`.
        algorithm: The all-reduce: "engine" is the backend's own; over MPI or TCP also "ring",
            "halving_doubling", "binary_blocks", "hierarchical", "hierarchical_master", "hybrid";
            "auto" picks the fastest by a cost model. Defaults to `"auto"`.
        pipelined: For a `PipelineModel`, whose stages are devices: how many ranks each pipeline
            spans; `True` means 1. Defaults to `False`: each device is a replica.
        check_input: How much of the input is compared between ranks. "auto" compares the start of
            each sample, "every" all of the input, and "first" only the first batch. "off" compares
            nothing, not even the constants of steps. Defaults to `"auto"`.
        sync: When ranks synchronize in `fit`, if not in every step: one of `tfdist.sync`. Defaults
            to `None`.
        elastic: Whether `fit` continues after a rank is lost. Enabled by default under
            `tfdist run --min-np`.
        shard_optimizer: Whether `fit` updates each variable on one rank, which alone holds its
            optimizer state; "hosts" for one rank of each host. Defaults to `False`.
        loss_reduction: How a custom step is interpreted. With "auto" the step describes the global
            batch, and gives the result of one process. With "mean" or "sum" it runs unchanged on
            each replica's samples, and the gradients are averaged or added. Defaults to `"auto"`.
        shard_weights: Whether each rank holds only a shard of the weights, gradients and optimizer
            state (ZeRO stage 3, FSDP); "hosts" shards within each host. Needs one process for each
            device. Defaults to `False`.
        sync_batch_norm: Whether every batch normalization, also in a loaded model, uses the
            statistics of the global batch. It costs two small all-reduces for each layer and step.
            Defaults to `"auto"`: the global statistics are used unless each replica has 32 samples
            or more, and the replicas' samples are alike. `train_on_batch`, `data_parallel` and
            elastic jobs always use them.
        global_randomness: Whether dropout and other seeded random operations draw what one process
            draws. Each replica then generates the numbers of the global batch, and keeps its shard.
            Defaults to `False`: each replica has a stream of its own.
        shard_embeddings: Whether `shard_optimizer` also splits `Embedding` tables of 16 MiB or more
            by rows. Defaults to `True`.
        hide_other_gpus: Whether a process that shares its host hides the GPUs that `devices` does
            not name, which renumbers the rest from 0. Defaults to `True`.
        partition_steps: Whether custom layers and steps describe the global batch. If `False`,
            layers run on each replica's samples, which is right only if they treat samples
            separately, and a custom step needs `loss_reduction`. "always" also says that no
            constant of a step stands for the per-replica batch size. Defaults to `True`.
        shard_input: Whether each rank reads only its share of the data in `fit` and `evaluate`.
            An epoch still has every sample once, at the same global batch size, but shuffled data
            comes in another order. Defaults to `False`: batches hold the samples that one process
            would see.

    Raises:
        InvalidArgumentError: If an argument has an unknown value, or a device does not exist or is
            given twice.
        LaunchError: If the process was started as one of several and no backend reaches the others.

    Example:
        >>> strategy = HierarchicalStrategy()
        >>> with strategy.scope():
        ...     model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        ...     model.compile("sgd", "mse")
        >>> history = model.fit(np.ones((8, 1)), np.ones((8, 1)), batch_size=4, verbose=0)
    """

    @method_with_arguments_of(Options)
    def __init__(self, options: Options) -> None:
        check_installed_versions()
        check_backend()
        if options.pipelined > 1 and is_child_of_rank(os.environ):
            # A pool restarts a worker forever if it fails while it imports the script.
            options = dataclasses.replace(options, pipelined=1, shard_weights=False)
        runner, self._coordinator, assigned, self._settings, self._gradient_path = assemble(options)
        self._devices = assigned.own
        self._pipelined = options.pipelined
        self.check_input = options.check_input
        self.loss_reduction = options.loss_reduction
        communicator = options.communicator
        self._cluster_resolver = communicator if hasattr(communicator, "cluster_spec") else None
        self._final_results: Mapping[int, object] = {}
        self.preflight = Preflight(self, runner, self._coordinator, self._settings)
        self._objects = ObjectCollectives(runner, self._coordinator)
        register_group(runner.group)
        if runner.group.global_world.has_peers:
            track_on_rank_zero()
        # The parent class makes Keras average metrics over processes; its constructor would start
        # TensorFlow's cluster.
        tf.distribute.Strategy.__init__(self, HierarchicalExtended(self, assigned.replicas, runner))
        choice.when_chosen(patch_keras)
        choice.when_chosen(watch_keras_distribution)

    @property
    def _world(self) -> World:
        return self.extended.group.active_world

    @property
    def cluster_resolver(self) -> tf.distribute.cluster_resolver.ClusterResolver | None:
        """The cluster resolver, for scripts that read their task from it.

        It is None if TF_CONFIG is not set and no resolver was passed.
        """
        self.extended.inputs.knows_rank = True
        if self._cluster_resolver is None and os.environ.get("TF_CONFIG"):
            self._cluster_resolver = tf.distribute.cluster_resolver.TFConfigClusterResolver()
        return self._cluster_resolver

    @property
    def rank(self) -> int:
        """This process's rank, from 0."""
        self.extended.inputs.knows_rank = True
        return self._rank

    @property
    def _rank(self) -> int:
        refuse_in_global_trace("its rank")
        return self._world.rank

    @property
    def size(self) -> int:
        """The number of processes."""
        refuse_in_global_trace("the number of ranks")
        return self.extended.size_for_script

    @property
    def local_rank(self) -> int:
        """This process's index among those of its host, from 0."""
        return self.topology.local_rank(self.rank)

    @property
    def local_size(self) -> int:
        """The number of processes on this host."""
        host = self.topology.hosts[self._rank]
        return len(self.topology.ranks_on(host))

    @property
    def is_chief(self) -> bool:
        """Whether this is rank 0, which prints."""
        return self._rank == 0

    @property
    def verbose(self) -> int:
        """The value to pass as `fit(verbose=)`: 1 on rank 0, else 0."""
        return int(self.is_chief)

    @property
    def devices(self) -> list[str]:
        """This process's devices."""
        return list(self._devices)

    @property
    def gradient_path(self) -> str:
        """One line that names the devices, the backend, and how gradients travel.

        Rank 0 logs it at the start.

        Example:
            >>> "gradients" in HierarchicalStrategy().gradient_path
            True
        """
        return self._gradient_path

    @property
    def pipelined(self) -> int:
        """How many ranks each pipeline spans; 0 if there are no pipelines."""
        return self._pipelined

    @property
    def topology(self) -> Topology:
        """The layout of the job: its hosts, their processes, and the devices of each process."""
        return self._world.topology

    def __repr__(self) -> str:
        settings = {
            **self._settings,
            "devices": self.devices,
            "pipelined": self.pipelined,
            "rank": self._rank,
            "size": self.size,
            "num_replicas_in_sync": self._world.num_replicas,
            "topology": str(self.topology),
        }
        lines = "".join(f"    {name}={value!r},\n" for name, value in sorted(settings.items()))
        return f"{type(self).__name__}(\n{lines})"

    @contextlib.contextmanager
    def chief_first(self) -> Iterator[None]:
        """Runs a block, such as a download, on rank 0 first.

        One rank of each other host runs it next, and then the remaining ranks.

        No rank sees partial results, whether hosts share a disk or not. Call it on all ranks, and
        skip work that is already done. Processes that join an elastic job later do not wait for
        each other.

        Example:
            >>> strategy = HierarchicalStrategy()
            >>> with strategy.chief_first():
            ...     os.makedirs("/tmp/tfdist-data", exist_ok=True)
        """
        turn = self.topology.turn(self._rank)
        for _ in range(turn):
            self._coordinator.barrier("take turns in chief_first")
        with taking_turns():
            yield
        for _ in range(2 - turn):
            self._coordinator.barrier("take turns in chief_first")

    def run_folder(self, parent: str | os.PathLike[str] = "runs") -> str:
        """Creates or finds the folder of this run. Every rank must call it.

        Its name comes from the script's name and arguments, so all ranks get the same folder, and
        so does the same command after a crash. To start over, delete the folder.

        Call it right after `distribute()`. A restart then also gets the random numbers of the first
        start, and with them the same unseeded split and shuffle.

        Args:
            parent: The directory, or s3:// or gs:// URL, that holds the folders of all runs.

        Returns:
            A path such as "runs/train-5f1c09ab".

        Example:
            >>> strategy = tfdist.HierarchicalStrategy()
            >>> folder = strategy.run_folder("runs")
            >>> checkpoint = tfdist.callbacks.CheckpointAndResume(f"{folder}/checkpoints")
        """
        return open_run_folder(parent, self.extended.group.global_world, self._objects)

    def barrier(self) -> None:
        """Waits until all ranks have called it, for example until rank 0 has written a file.

        This is a collective: every rank must call it, outside of steps and `tf.function`.

        Example:
            >>> HierarchicalStrategy().barrier()
        """
        self._objects.barrier()

    def broadcast_object(self, obj: _Value, root_rank: int = 0) -> _Value:
        """Returns a copy of one rank's Python value on every rank.

        This is a collective: every rank must call it, outside of steps and `tf.function`.

        Args:
            obj: None, a number, string, bytes, path, `datetime`, NumPy array or tensor, or Python's
                containers of them. Nothing is pickled. What other ranks pass is ignored.
            root_rank: The rank that has the value. Defaults to 0.

        Raises:
            UnsupportedError: On all ranks, if the value has another type.

        Example:
            >>> HierarchicalStrategy().broadcast_object({"units": 32})
            {'units': 32}
        """
        return cast(_Value, self._objects.broadcast(obj, root_rank))

    def all_gather_object(self, obj: _Value) -> list[_Value]:
        """Returns the Python values of all ranks, by rank; see `broadcast_object` for the types.

        This is a collective: every rank must call it, outside of steps and `tf.function`.

        Example:
            >>> HierarchicalStrategy().all_gather_object("a.png")
            ['a.png']
        """
        return cast(list[_Value], self._objects.all_gather(obj, "all_gather_object"))

    def print(
        self,
        *values: object,
        sep: str = " ",
        end: str = "\n",
        file: TextIO | None = None,
        flush: bool = False,
    ) -> None:
        """Calls Python's `print` on rank 0, and does nothing on other ranks.

        Example:
            >>> HierarchicalStrategy().print("loss:", 0.5)
            loss: 0.5
        """
        if self.extended.group.global_world.rank == 0:
            print(*values, sep=sep, end=end, file=file, flush=flush)

    @tf.autograph.experimental.do_not_convert
    def broadcast(self, model: object, *optimizers: keras.optimizers.Optimizer) -> None:
        """Broadcasts rank 0's current weights and optimizer state to all ranks.

        Call it on all ranks before a custom training loop, after rank 0 alone has loaded a
        checkpoint; `fit` does so by itself.

        Args:
            model: A Keras model that was built, in this strategy's scope, on every rank. It may
                also be a variable, layer, metric, `tf.Module` or `tf.train.Checkpoint`, or a list.
            *optimizers: The model's optimizers besides the compiled one, as in a custom training
                loop. Call an optimizer's `build` on all ranks first if it also trains other models,
                or if you use Keras 2.

        Example:
            >>> strategy = HierarchicalStrategy()
            >>> with strategy.scope():
            ...     model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
            >>> optimizer = keras.optimizers.Adam()
            >>> strategy.broadcast(model, optimizer)
        """
        runner = self.extended.runner
        if self._world.has_peers:
            check_eager("broadcast", is_in_step=runner.context.step is not None)
        holders = holders_in([model, *optimizers])
        build_optimizers(holders, self)
        variables = variables_of(holders)
        runner.initial_values.compare_local_copies(variables)
        runner.initial_values.broadcast(variables)
        runner.weights.reshard(variables)
        for holder in holders:
            if isinstance(holder, keras.layers.Layer):
                finalize_layers(holder)

    def run(
        self,
        fn: Callable[..., object],
        args: Batch = (),
        kwargs: Keywords = None,
        options: RunOptions = None,
    ) -> object:
        """Runs `fn` on every replica; see `tf.distribute.Strategy.run`."""
        # A user's `if` and `for` over tensors are converted, as TensorFlow does it; our own code is
        # not.
        status = tf.__internal__.autograph.control_status_ctx()
        converted = tf.__internal__.autograph.tf_convert(fn, status, convert_by_default=False)
        runner = self.extended.runner
        # A callback may call `run` during `fit` too, with a function that is written for replicas.
        # Only the caller tells that from Keras's own step.
        runner.is_called_by_keras = is_keras_module(calling_module())
        try:
            return self._run(converted, args, kwargs, options)
        finally:
            runner.is_called_by_keras = False

    # AutoGraph leaves it alone, yet stays enabled for `fn`.
    run.autograph_info__ = None  # type: ignore[attr-defined]

    @tf.autograph.experimental.do_not_convert
    def _run(
        self, fn: Callable[..., object], args: Batch, kwargs: Keywords, options: RunOptions
    ) -> object:
        if self.extended.group.global_world.has_other_replicas:
            check_keras_package()
        runner = self.extended.runner
        runner.has_global_metrics = False  # a cached `tf.function` skips the runner
        outputs = super().run(fn, args, kwargs, options)
        if not self._world.has_other_replicas:
            return outputs
        means = self.extended.means
        self.extended.means = {}  # A tensor keeps its graph alive, and that the model.
        final = dict(means)
        if not (runner.has_global_outputs or runner.has_global_metrics):
            final |= global_metrics(current_call(), outputs, means)
        if final:
            outputs = {**outputs, **final}
            # Keras will now reduce these over the ranks, although they are global already.
            self._final_results = _by_id(tf.nest.flatten(final))
        return outputs

    @tf.autograph.experimental.do_not_convert
    def reduce(
        self, reduce_op: tf.distribute.ReduceOp | str, value: object, axis: int | None = None
    ) -> tf.Tensor:
        """Reduces `value` over all replicas; see `tf.distribute.Strategy.reduce`.

        This is a collective: every rank must call it.

        Args:
            reduce_op: "SUM", "MEAN", "MIN" or "MAX".
            value: A result of `run`; a Python number or NumPy array, which counts once for each
                rank; or a list, tuple or dictionary of these.
            axis: An axis to reduce as well, whose length may differ by rank. Defaults to `None`.

        Returns:
            A tensor for each value. As in TensorFlow, the mean of a Python number is a number.

        Example:
            >>> float(HierarchicalStrategy().reduce("MAX", 0.25))
            0.25
        """
        caller = calling_module()
        return tf.nest.map_structure(
            lambda part: self._reduce_value(reduce_op, part, axis, caller), value
        )

    def _reduce_value(
        self, reduce_op: tf.distribute.ReduceOp | str, value: object, axis: int | None, caller: str
    ) -> tf.Tensor:
        """Reduces one value that is not nested; `caller` is the module that has called `reduce`."""
        if id(value) in self._final_results:
            return value
        is_in_step = self.extended.runner.context.step is not None
        if is_in_step and not tf.distribute.in_cross_replica_context():
            raise UsageError(
                "Remove `reduce` from the step: in `fit` and `tfdist.data_parallel`, its values "
                "cover the global batch already. With `run`, call `reduce` on the result.",
                reduce_op=str(getattr(reduce_op, "value", reduce_op)).upper(),
            )
        if self._world.has_peers and not is_in_step and not is_library_module(caller):
            # `unwrap` would make tfdist choose a Keras package, which only its variables have done.
            is_keras_variable = hasattr(value, "path")
            value = reducible(unwrap(value) if is_keras_variable else value, self.extended.group)
        if self._world.has_other_replicas:
            check_numbers(value)
        if axis is not None and all(
            tf.convert_to_tensor(part).shape.rank == 0
            for part in self.experimental_local_results(value)
        ):
            axis = None

        operation = str(getattr(reduce_op, "value", reduce_op)).upper()
        check_known("reduce_op", operation, ("SUM", "MEAN", *EXTREMA))
        group = self.extended.group
        if group.is_joining and is_keras_module(caller):
            # These are the logs of a step that the worker runs alone.
            return super().reduce(reduce_op, value, axis)

        if operation in EXTREMA:
            if self.extended.runner.context.step is not None:
                raise UsageError(
                    "Call `reduce` on the result of `run`, not within a step.", reduce_op=operation
                )
            if not tf.executing_eagerly():
                self._objects.refuse_if_joining("reduce")
            copies = self.experimental_local_results(value)
            return reduce_extremum(operation, copies, axis, group, self._objects)

        if is_host_number(value) and not group.in_local_step:
            has_peers = self._world.has_peers
            is_all_reduced = has_peers and axis is None and is_large(value)
            is_between_steps = tf.executing_eagerly() and self.extended.runner.context.step is None
            if is_between_steps and not is_all_reduced:
                return reduce_host_number(operation, value, axis, self._objects)
            if has_peers:
                value = tf.convert_to_tensor(value)
        total = super().reduce(reduce_op, value, axis)
        return total if is_library_module(caller) else self._objects.replayed("reduce", total)

    @tf.autograph.experimental.do_not_convert
    def gather(self, value: object, axis: int) -> tf.Tensor:
        """Concatenates the values of all replicas; see `tf.distribute.Strategy.gather`."""
        is_of_script = not is_library_module(calling_module())
        gathered = tf.nest.map_structure(lambda part: self._gather(part, axis), value)
        return self._objects.replayed("gather", gathered) if is_of_script else gathered

    def _gather(self, value: object, axis: int) -> tf.Tensor:
        if isinstance(value, int | float | str):
            raise UsageError(
                "`gather` concatenates tensors. For Python values, use `all_gather_object`.",
                value=value,
            )
        return super().gather(value, axis)

    def explain_input(self, dataset: object) -> str:
        """Reports which part of an input each rank reads in `fit`, and why.

        It accepts anything that `fit` accepts as `x`, and reads no data from it. For a dataset that
        every rank iterates, it shows whether a rank runs each transformation on all samples or only
        on that rank's samples.

        Example:
            >>> dataset = tf.data.Dataset.range(8).map(tf.square).batch(4)
            >>> print(HierarchicalStrategy().explain_input(dataset))
                   samples per rank
            batch  its own, 1 of 1
            map    its own, 1 of 1
            range  all
        """
        return explain_input(dataset, self)

    def explain_step(self, model: keras.Model) -> str:
        """Reports how a model's steps run, why, and which tensors they gather.

        The mode is "direct", "partitioned" or "whole batch". The report gives the mode of each
        step's latest trace. If no step has been traced yet, it gives the mode that is expected for
        `fit`.

        Example:
            >>> print(HierarchicalStrategy(["CPU:0"]).explain_step(keras.Sequential()))
            Sequential.train_step: direct, because it has only one replica
        """
        if not isinstance(model, keras.Model):
            raise ArgumentTypeError("Pass a Keras model.", model=type(model).__name__)
        return self.extended.runner.explain(model)

    def experimental_distribute_dataset(
        self, dataset: tf.data.Dataset, options: InputOptions = None
    ) -> DistributedDataset:
        """Shards each batch of a dataset over the replicas.

        See `tf.distribute.Strategy.experimental_distribute_dataset`.
        """
        self.preflight.before_dataset(dataset)
        return super().experimental_distribute_dataset(dataset, options)

    def distribute_datasets_from_function(
        self, dataset_fn: DatasetFn, options: InputOptions = None
    ) -> DistributedDataset:
        """Feeds the replicas of each process from its own dataset; see `tf.distribute.Strategy`."""
        self.preflight.before_dataset(None)
        return super().distribute_datasets_from_function(dataset_fn, options)


def _by_id(values: list[object]) -> Mapping[int, object]:
    """Indexes the results of a step, without keeping its graph alive."""
    if tf.executing_eagerly():
        return {id(value): value for value in values}
    tensors = filter(tf.is_tensor, values)
    return weakref.WeakValueDictionary({id(tensor): tensor for tensor in tensors})
