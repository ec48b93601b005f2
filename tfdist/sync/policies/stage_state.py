"""The checkpoint state of a sync policy in a pipeline whose stages run on different ranks."""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Mapping

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist._compat.variable_info import StageInfo
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checkpoint_writer import all_gather_json
from tfdist.sync.policies.base import LocalStepPolicy

# The keys of arrays that concatenate a stage's weights.
_PACKED = re.compile(r"sums|weights|(sent|then|square)[\d.]+")


class StageState:
    """Saves and loads a policy's state as if each pipeline were one rank.

    So a job can resume with a different cut, that is, another division of the layers into stages.
    Only the all-reduces that were in flight need the same cut to be restored.
    """

    has_local_steps = True

    def __init__(self, policy: LocalStepPolicy, group: ProcessGroup) -> None:
        self._policy = policy
        self._group = group
        self.has_local_state = policy.has_local_state

    def state_dict(self, model: keras.Model) -> dict[str, Shard]:
        """Returns the policy's state, with each array supplied by one stage.

        That is the first stage that has the array's values. An empty placeholder, which a stage has
        for a weight of another stage, does not count.

        This is a collective: every rank must call it.
        """
        prefix = self._prefix(model)
        state = {}
        own = {
            (prefix + key if _PACKED.fullmatch(key) else key): array
            for key, array in self._policy.state_dict(model).items()
        }
        specs = {key: (array.shape, array.dtype.str) for key, array in own.items()}
        all_specs = all_gather_json(self._group, specs, "save the state of `sync`")
        stages = all_specs[: self._group.ranks_per_model]
        for key in {key for stage in stages for key in stage}:
            source = int(
                np.argmax([math.prod(stage[key][0]) if key in stage else -1 for stage in stages])
            )
            shape, dtype = stages[source][key]
            empty = Shard(
                np.zeros(0, own[key].dtype if key in own else dtype), tuple(shape), range(0)
            )
            state[key] = Shard.whole(own[key]) if source == self._group.rank else empty
        return state

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        prefix = self._prefix(model)
        own = {
            key.removeprefix(prefix): array
            for key, array in state.items()
            if not _PACKED.fullmatch(key)
        }
        self._policy.load_state_dict(model, own)

    def _prefix(self, model: keras.Model) -> str:
        cut = zlib.crc32(
            str(
                [StageInfo(unwrap(weight)).stage_ranks for weight in model.trainable_weights]
            ).encode()
        )
        return f"stage {self._group.rank % self._group.ranks_per_model} of cut {cut:08x} "
