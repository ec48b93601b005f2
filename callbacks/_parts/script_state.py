"""The state that a user's own code adds: variables outside the model, and callbacks' attributes."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import is_optimizer, is_variable
from tfdist.errors import ArgumentTypeError, UnsupportedError
from tfdist.integration.fit.loop import fit_callbacks
from tfdist.state import callback_attributes
from tfdist.state.checkpoint_file import About, Shard
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.checkpoint_writer import all_gather_json
from tfdist.state.outside.captures import captures_of
from tfdist.state.outside.saving import SavedOutside, TABLES
from tfdist.step.runner import runner_of

ATTRIBUTES = "attributes"


class ScriptState:
    """Saves and loads the state of the user's own code, for one `fit`.

    Create it after all `on_train_begin` hooks.

    Args:
        excluded: The `exclude` argument of `CheckpointAndResume`.
        follows_own_fit: Whether this process has run the `fit` that the checkpoint ends. Its
            closures and globals are then newer than the checkpoint's.
        continues_own_model: Whether that `fit` has trained this model. The variables outside the
            model are then newer too.
    """

    def __init__(
        self,
        model: keras.Model,
        excluded: Sequence[object],
        *,
        follows_own_fit: bool,
        continues_own_model: bool,
    ) -> None:
        self._follows_own_fit = follows_own_fit
        self._continues_own_model = continues_own_model
        self._attributes = b""  # as last saved or loaded
        self._runner = runner_of(model.distribute_strategy)
        self._outside = SavedOutside(model, excluded)
        skipped = ids_of_excluded(excluded)
        self._callbacks = [one for one in fit_callbacks() if id(one) not in skipped]
        captures_of(model).watches_eager_steps = True
        if self._runner.group.global_world.may_be_chief:
            callback_attributes.begin(self._callbacks)
            callback_attributes.exclude(one for one in fit_callbacks() if id(one) in skipped)

    @property
    def variables(self) -> list[tf.Variable]:
        """The variables outside the model that were saved or loaded so far."""
        return self._outside.variables

    def check_step(self) -> None:
        """Raises if the training step uses state that cannot be saved.

        Calling it after the first step avoids training until the first save fails.
        """
        self._outside.paths()

    def save(self, *, has_ended: bool) -> tuple[dict[str, Shard], About]:
        """Returns this rank's shards, and the metadata. This is a collective.

        Args:
            has_ended: Whether `on_train_end` has run. What callbacks change there is not saved,
                since a restart runs it again.
        """
        group = self._runner.group
        paths, attributes, refusal = [], b"", None
        try:
            paths = self._outside.paths()
            if group.rank == 0 and not has_ended:
                self._attributes = callback_attributes.save(self._callbacks)
            attributes = b"" if group.rank else self._attributes
        except UnsupportedError as error:
            refusal = error.description, error.received

        purpose = "save the state of the script"
        size = 0
        if int(group.barrier(lambda: purpose, int(any((paths, attributes, refusal))))):
            for their_paths, their_size, their_refusal in all_gather_json(
                group, (paths, len(attributes), refusal), purpose
            ):
                if their_refusal:
                    raise UnsupportedError(their_refusal[0], **their_refusal[1])
                self._outside.add(their_paths)
                size += their_size
        shards, about = self._outside.save(group)
        if size:
            values = np.frombuffer(attributes, np.uint8)
            shards[ATTRIBUTES] = Shard(values, (size,), range(len(values)))
        return shards, about

    def load_variables(self, checkpoint: Checkpoint, *, may_lack: bool) -> None:
        """Loads the variables outside the model. This is a collective."""
        self._outside.load(
            checkpoint,
            self._runner.state,
            may_lack=may_lack,
            keeps_values=self._continues_own_model,
        )

    def keep_saving(self, checkpoint: Checkpoint) -> None:
        """Makes later saves include all that a checkpoint holds, but loads no values.

        This is a collective.
        """
        self._outside.load(checkpoint, self._runner.state, may_lack=True, keeps_values=True)
        if ATTRIBUTES in checkpoint.shapes:
            self._attributes = checkpoint.whole(ATTRIBUTES).tobytes()
            callback_attributes.mark_changed(self._callbacks, self._attributes)

    def restore_callbacks(self, attributes: np.ndarray | None) -> None:
        """Loads the array of the callbacks' attributes, if the checkpoint has one."""
        if attributes is not None:
            self._attributes = attributes.tobytes()
            callback_attributes.restore(
                self._callbacks, self._attributes, keeps_numbers=self._follows_own_fit
            )


def ids_of_excluded(excluded: Sequence[object]) -> set[int]:
    """Returns the ids of the excluded objects; for a `RankZeroOnly`, that of its callback."""
    return {id(getattr(holder, "callback", holder)) for holder in excluded}


def checked_exclusions(exclude: object) -> list[object]:
    """Returns the `exclude` argument as a list."""
    holders = list(exclude) if isinstance(exclude, list | tuple) else [exclude]
    kinds = (
        keras.callbacks.Callback,
        keras.layers.Layer,
        keras.metrics.Metric,
        tf.random.Generator,
        *TABLES,
    )
    for holder in holders:
        has_state = is_variable(holder) or is_optimizer(holder) or hasattr(holder, "variables")
        if not has_state and not isinstance(holder, kinds):
            raise ArgumentTypeError(
                "`exclude` takes callbacks, variables, or what holds variables, such as layers and "
                "optimizers. Pass the objects themselves, and not their names or classes.",
                type=type(holder).__name__,
            )
    return holders
