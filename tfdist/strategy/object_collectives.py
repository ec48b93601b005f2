"""The collectives that a script calls between steps, on Python values."""

import base64
import numbers
from typing import cast, TypeVar

import tensorflow as tf

from tfdist._compat.calls import is_running
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.errors import (
    InvalidArgumentError,
    RankMismatchError,
    StateLostError,
    UnsupportedError,
    UsageError,
)
from tfdist.step.runner import StepRunner

_Result = TypeVar("_Result")
# A joining worker receives a result in one control message, which holds 16 MiB of hexadecimal.
_MAX_REPLAYED_BYTES = 2**22
_MAX_KEPT_BYTES = 2**26


class ObjectCollectives:
    """A barrier, an all-gather and a broadcast. Every rank must call them in the same order.

    Values travel in a single all-gather, which an elastic `fit` repeats if a rank is lost in it. A
    worker that joins later runs the script from its start, and gets the results that the job had.
    """

    def __init__(self, runner: StepRunner, coordinator: Coordinator) -> None:
        self._runner = runner
        self._coordinator = coordinator
        self._kept_bytes = 0

    def barrier(self) -> None:
        """Waits for all ranks."""
        self._check_outside_step("barrier")
        if not self._is_catching_up():
            self._coordinator.barrier("call barrier")

    def all_gather(self, value: object, call: str) -> list[object]:
        """Returns copies of all ranks' values, by rank; `call` names the caller in errors."""
        self._check_outside_step(call)
        if is_running() and self._is_catching_up():
            raise UnsupportedError(
                "This worker cannot join: a callback exchanges values in a hook that the other "
                "ranks have already passed. Move the call to `on_epoch_end` or "
                "`on_train_batch_end`.",
                call=call,
            )

        message = encode(value)
        self._coordinator.barrier(f"call {call}")
        messages = self._coordinator.gather_texts(message)
        if self._runner.group.global_world.is_elastic and not is_running():
            messages = self._share_with_joining_workers(messages, call)
        return [decode(message, rank) for rank, message in enumerate(messages)]

    def broadcast(self, value: object, root_rank: int) -> object:
        """Returns a copy of one rank's value."""
        group = self._runner.group
        world = group.global_world
        # A joining worker does not know the job's size yet.
        is_valid = isinstance(root_rank, numbers.Integral) and 0 <= root_rank < world.size
        if not is_valid and not group.is_joining:
            raise InvalidArgumentError(
                "`root_rank` must be a rank of the job.", root_rank=root_rank, size=world.size
            )

        # The root marks its value, since ranks are renumbered if one is lost meanwhile.
        marked = [value] if world.rank == root_rank else None
        for received in self.all_gather(marked, f"broadcast_object(root_rank={root_rank})"):
            if isinstance(received, list):
                return received[0]
        raise StateLostError(
            "The rank that had the value was lost during `broadcast_object`.", root_rank=root_rank
        )

    def replayed(self, call: str, result: _Result) -> _Result:
        """Returns `result`, or on a joining worker the result that the job got from the same call.

        `result` comes from a collective on tensors, which a joining worker has run alone.
        """
        is_elastic = self._runner.group.global_world.is_elastic
        if is_elastic and tf.executing_eagerly() and not is_running():
            (message,) = self._share_with_joining_workers([encode(result)], call)
            return cast(_Result, decode(message, 0)) if self._runner.group.is_joining else result
        self.refuse_if_joining(call)
        return result

    def refuse_if_joining(self, call: str) -> None:
        """Raises on a worker that has yet to join, if it would run a collective alone."""
        # Within `fit`, it traces the step that it will run with the others.
        if self._runner.group.is_joining and (tf.executing_eagerly() or not is_running()):
            raise UnsupportedError(
                "This worker cannot join: the job keeps no results of collectives in a "
                "`tf.function`, or in a hook that the other ranks have already passed. Call it "
                "eagerly before `fit`, or in `on_epoch_end`.",
                call=call,
            )

    def _is_catching_up(self) -> bool:
        """Returns whether this is a new worker, in code that the other ranks have already run."""
        return self._runner.group.is_joining or self._runner.recovery.has_just_joined

    def _share_with_joining_workers(self, messages: list[str], call: str) -> list[str]:
        """Keeps the messages for workers that join later, and returns them.

        On a joining worker, it returns the messages that the job has kept instead.
        """
        result = "\n".join([call, " ".join(messages)]).encode()
        if len(result) > _MAX_REPLAYED_BYTES or self._kept_bytes > _MAX_KEPT_BYTES:
            result = b""
        result = self._runner.recovery.share(result)
        self._kept_bytes += len(result)
        if not self._runner.group.is_joining:
            return messages
        if not result:
            raise UnsupportedError(
                "This worker cannot join: the job keeps results of at most 3 MiB for new workers, "
                "and 48 MiB in all. Pass larger values through a file.",
                call=call,
            )
        kept_call, _, kept_messages = result.decode().partition("\n")
        if kept_call != call:
            raise RankMismatchError(
                "This worker cannot join: its script exchanges other values than the job did. The "
                "calls must not depend on the history of a `fit` that it has skipped.",
                call=call,
            )
        return kept_messages.split()

    def _check_outside_step(self, call: str) -> None:
        check_eager(call, is_in_step=self._runner.context.step is not None)


def check_eager(call: str, *, is_in_step: bool = False) -> None:
    """Refuses a collective on Python values in a graph, where it would run only during tracing."""
    if is_in_step or not tf.executing_eagerly():
        raise UsageError(
            "This call runs in Python between steps: move it out of the `tf.function` or step.",
            call=call,
        )


def encode(value: object) -> str:
    """Serializes a value as text.

    If the value cannot be serialized, the text holds the reason instead, so that `decode` raises
    the same error on all ranks.
    """
    try:
        data = dumps((value, None), TENSOR_CODECS)
    except UnsupportedError as error:
        data = dumps((None, error.received))
    return base64.b64encode(data).decode()


def decode(message: str, rank: int) -> object:
    """Returns the value that a rank has encoded."""
    decoded = loads(base64.b64decode(message), TENSOR_CODECS)
    value, refusal = cast(tuple[object, dict[str, object] | None], decoded)
    if refusal is not None:
        raise UnsupportedError(
            "A value has an unsupported type, or is too large or too deeply nested to be sent. "
            "Use numbers, strings, bytes, arrays, tensors and Python's containers of them.",
            rank=rank,
            **refusal,
        )
    return value
