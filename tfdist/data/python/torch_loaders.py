"""Keeps the order of PyTorch's `DataLoader` equal on all ranks, and across a restart.

A loader draws its order from random generators, whose states may differ between ranks. So ranks
take rank 0's states before they read, and checkpoints store the states at the start of the current
pass.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import random
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, TypeAlias, TypedDict

import numpy as np

from tfdist._compat.calls import Call, is_torch_loader, is_trained_on
from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.data.python.loader_workers import iterate
from tfdist.data.split.loader import OwnLoader
from tfdist.errors import UnsupportedError
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.torch_generator import imported_torch, set_torch_state, torch_state

if TYPE_CHECKING:
    from torch import Generator
    from torch.utils.data import DataLoader

GeneratorStates: TypeAlias = dict[str, str]
"""Generator states in base64.

The keys are "torch" for PyTorch's default generator, "global" for those of Python and NumPy, and
"0", "1" and so on for generators that belong to loaders.
"""


class PassState(TypedDict):
    """The progress of one pass over a loader.

    Checkpoints store the fields under these names, so renaming a field breaks older checkpoints.
    """

    initial: GeneratorStates
    sampler_epoch: int | None
    loaded: int  # batches, including those that were read ahead


class TorchState(TypedDict):
    """The state of a `fit`'s PyTorch input. The field names are checkpoint keys."""

    generators: GeneratorStates
    has_validated: bool
    open_pass: PassState | None


class TorchInput:
    """Manages the random state behind the input `x` of one Keras epoch iterator.

    If `x` is a `DataLoader`, Keras's adapter iterates this object instead, in a thread of tf.data
    that reads ahead. A loader cannot seek. So to resume a pass, the generators are reset to their
    states at the start of that pass, and its batches are loaded again.

    For any other input, only PyTorch's default generator is saved, since the input's transforms may
    use it.

    With `has_clients`, as in federated averaging, the training data differs between ranks and is
    left alone. With `is_read_once`, only rank 0 loads batches, so their order need not be fixed.
    """

    def __init__(
        self,
        x: object,
        call: Call | None,
        group: ProcessGroup,
        *,
        has_clients: bool = False,
        is_read_once: bool = False,
    ) -> None:
        self._is_read_once = is_read_once
        self._is_per_rank: bool = is_per_rank(x) or (has_clients and is_trained_on(call))
        self._loader: DataLoader | None = None
        if is_torch_loader(x) and not self._is_per_rank:
            self._loader = x
        self._group = group
        self.own_batches: OwnLoader | None = None  # replaces the loader under `shard_input`
        self._shares_generators = self.is_loader
        validation = call.arguments.get("validation_data") if call else None
        self._loaders: list[DataLoader] = list(filter(is_torch_loader, (x, validation)))
        self._lock = threading.Lock()  # held while a batch is loaded
        self._pass: PassState | None = None
        self._num_ended = 0
        self._resumed_pass: PassState | None = None
        self._num_skipped = 0
        self._has_validated = False
        self._replaced_states: GeneratorStates = {}

    @property
    def is_loader(self) -> bool:
        return self._loader is not None

    @property
    def sampler(self) -> object:
        """The loader's sampler, on which Keras calls `set_epoch`."""
        return self._loaders[0].sampler

    @contextlib.contextmanager
    def inspecting(self, training: TorchInput | None) -> Iterator[None]:
        """Returns the context in which Keras loads a few batches to learn their shapes.

        If this input is the validation data of a `fit`, `training` is that `fit`'s training input.
        With a loader, this is a collective: every rank must enter it.
        """
        if self._loader is not None and self._group.global_world.has_peers:
            _refuse_distributed_sampler(self._loader, self._group)
            if not self._is_read_once:
                _refuse_any_order(self._loader)
        if training is not None and training._is_per_rank:
            # With rank 0's generators, all ranks could go on to draw the same training samples.
            self._shares_generators = False
        self.share()
        self._shares_generators &= not self._is_read_once
        with contextlib.ExitStack() as stack:
            if training is not None:
                # An uninterrupted `fit` inspects its validation data only once.
                if training._has_validated and self.is_loader:
                    stack.callback(load_states, self._loaders, save_states(self._loaders))
                training._has_validated = True
            yield

    def attach(self, adapter: keras.src.trainers.data_adapters.DataAdapter) -> None:
        """Makes Keras's adapter read its loader through this object."""
        if self.is_loader:
            adapter._dataloader = self

    def share(self) -> None:
        """Copies rank 0's generator states to all ranks, since some may have drawn more numbers.

        With a loader, this is a collective: every rank must call it.
        """
        if self._shares_generators and self._group.size > 1:
            # A worker that joins receives the states with the position.
            self._group.run_setup(self._broadcast_states, default=None)

    def _broadcast_states(self) -> None:
        local = save_states(self._loaders)
        shared = json.loads(self._group.broadcast_bytes(json.dumps(local).encode()))
        if self._group.rank == 0:
            return
        for name, state in local.items():
            if shared.get(name) != state:
                self._replaced_states.setdefault(name, state)
        load_states(self._loaders, shared)

    def restore_local_generators(self) -> None:
        """Restores this rank's own generator states, where `share` has replaced them by rank 0's.

        The script may have seeded those generators differently on each rank.
        """
        if not self._replaced_states:
            return
        self.end_pass()
        load_states(self._loaders, save_states(self._loaders) | self._replaced_states)
        self._replaced_states = {}

    def __iter__(self) -> Iterator[object]:
        num_ended = self._num_ended
        batches = self._read_pass()
        while True:
            with self._lock:
                if num_ended != self._num_ended:
                    return
                try:
                    batch = next(batches)
                except StopIteration:
                    return
            yield batch

    def end_pass(self) -> None:
        """Stops loading the current pass.

        Ranks would otherwise read ahead by different amounts, and their generators would diverge.
        """
        with self._lock:
            self._pass = None
            self._num_ended += 1

    def get_state(self) -> TorchState | None:
        """Returns the state that a resumed run or a joining worker needs.

        Returns None if PyTorch is not imported, or if the data differs between ranks.
        """
        if imported_torch() is None or self._is_per_rank:
            return None
        with self._lock:
            return {
                "generators": save_states(self._loaders),
                "has_validated": self._has_validated,
                "open_pass": self._pass.copy() if self._pass else None,
            }

    def set_state(self, state: TorchState | None, num_read: int) -> None:
        """Loads what `get_state` returned. The caller then skips `num_read` batches."""
        if state is None or self._is_per_rank:
            return
        with self._lock:
            load_states(self._loaders, state["generators"])
            self._has_validated = state["has_validated"]
            self._resumed_pass = state["open_pass"]
            self._num_skipped = num_read

    def _read_pass(self) -> Iterator[object]:
        resumed = self._resumed_pass
        self._resumed_pass = None
        batches = self._load_batches()
        if resumed is not None:
            current = save_states(self._loaders)
            load_states(self._loaders, resumed["initial"])
            if resumed["sampler_epoch"] is not None and hasattr(self.sampler, "set_epoch"):
                self.sampler.set_epoch(resumed["sampler_epoch"])

            # Catch up before yielding the last skipped batch. The training thread waits until then,
            # so no callback can draw from the rewound generators.
            num_streamed = max(0, min(self._num_skipped, resumed["loaded"]) - 1)
            yield from itertools.islice(batches, num_streamed)
            read_ahead = list(itertools.islice(batches, resumed["loaded"] - num_streamed))
            load_states(self._loaders, current)
            yield from read_ahead
        yield from batches

    def _load_batches(self) -> Iterator[object]:
        loader = self._loaders[0]
        epoch = getattr(loader.sampler, "epoch", None)
        state: PassState = {
            "initial": save_states(self._loaders),
            "sampler_epoch": epoch if isinstance(epoch, int) else None,
            "loaded": 0,
        }
        self._pass = state
        length = len(loader) if hasattr(loader.dataset, "__len__") else None

        batches = iterate(loader) if self.own_batches is None else iter(self.own_batches)
        for batch in batches:
            state["loaded"] += 1
            surplus = []
            if state["loaded"] == length:
                # A sampler draws once more as it ends, so end it now. Keras stops at the last
                # batch, and otherwise that draw would depend on how far each rank has read ahead.
                surplus = list(itertools.islice(batches, 1))
            yield batch
            yield from surplus


def _refuse_distributed_sampler(loader: DataLoader, group: ProcessGroup) -> None:
    """Refuses a loader whose `DistributedSampler` gives each rank different batches.

    This is a collective: every rank must call it.
    """
    shard = 0
    num_replicas = 1
    for sampler in _samplers_of(loader):
        if isinstance(sampler, sys.modules["torch"].utils.data.DistributedSampler):
            shard = sampler.rank
            num_replicas = sampler.num_replicas

    # Where this comparison cannot run, the steps still compare the batches.
    local = np.array([shard])
    shards = group.run_setup(
        lambda: group.all_gather_stacked(local, "compare samplers"), default=local
    )
    if (shards != shard).any():
        raise UnsupportedError(
            "Remove the DistributedSampler, since tfdist shards each batch. Use "
            "DataLoader(shuffle=True) with the global batch size, and shard_input=True to let "
            "each rank load its share.",
            num_replicas=num_replicas,
        )


def has_any_order(loader: DataLoader) -> bool:
    """Returns whether the speed of a loader's workers decides the order of its batches."""
    return bool(loader.num_workers > 1 and not getattr(loader, "in_order", True))


def has_custom_order(loader: DataLoader) -> bool:
    """Returns whether other code than PyTorch's decides the order of a loader's samples."""
    return any(not type(one).__module__.startswith("torch.") for one in _orderers_of(loader))


def has_unsaved_generator(loader: DataLoader) -> bool:
    """Returns whether a loader's order comes from a generator that `save_states` leaves out."""
    kinds = random.Random | np.random.Generator | np.random.RandomState
    return any(
        isinstance(value, kinds)
        for owner in _orderers_of(loader)
        for value in getattr(owner, "__dict__", {}).values()
    )


def _orderers_of(loader: DataLoader) -> list[object]:
    is_iterable = isinstance(loader.dataset, sys.modules["torch"].utils.data.IterableDataset)
    return [loader.dataset] if is_iterable else _samplers_of(loader)


def _refuse_any_order(loader: DataLoader) -> None:
    if has_any_order(loader):
        raise UnsupportedError(
            "All ranks must read the same batches in the same order: remove `in_order=False` "
            "from the DataLoader.",
            in_order=False,
        )


def _samplers_of(loader: DataLoader) -> list[object]:
    """Returns a loader's samplers, and those that they wrap."""
    samplers: dict[int, object] = {}
    for sampler in (loader.sampler, loader.batch_sampler):
        while sampler is not None and id(sampler) not in samplers:
            samplers[id(sampler)] = sampler
            sampler = getattr(sampler, "sampler", None)
    return list(samplers.values())


def _own_generators(loaders: Sequence[DataLoader]) -> list[Generator]:
    """Returns each `torch.Generator` that is an attribute of a loader, sampler or dataset."""
    generators = {}
    for loader in loaders:
        for owner in (loader, *_samplers_of(loader), loader.dataset):
            for value in list(getattr(owner, "__dict__", {}).values()):
                if isinstance(value, sys.modules["torch"].Generator):
                    generators[id(value)] = value
    return list(generators.values())


def save_states(loaders: Sequence[DataLoader]) -> GeneratorStates:
    """Returns the states of all generators that these loaders may draw from."""
    states = {"torch": torch_state()}
    if loaders:
        states["global"] = random_state().tobytes()
    for index, generator in enumerate(_own_generators(loaders)):
        states[str(index)] = bytes(generator.get_state().numpy())
    return {name: base64.b64encode(state).decode() for name, state in states.items()}


def load_states(loaders: Sequence[DataLoader], encoded: GeneratorStates) -> None:
    """Loads what `save_states` returned."""
    states = {name: base64.b64decode(state) for name, state in encoded.items()}
    set_torch_state(states["torch"])
    if "global" in states:
        set_random_state(np.frombuffer(states["global"], np.float64))
    for index, generator in enumerate(_own_generators(loaders)):
        if str(index) in states:
            state = np.frombuffer(states[str(index)], np.uint8).copy()
            generator.set_state(sys.modules["torch"].from_numpy(state))
