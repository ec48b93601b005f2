"""The errors for steps that cannot give the result of one process."""

from tfdist.errors import UnsupportedStepError

_STATE_REDUCTION = (
    'To run it unchanged on each replica\'s samples, give the strategy `loss_reduction`: "sum" if '
    'the replicas\' losses add up to that of the batch, as under tf.distribute, or "mean" if each '
    "is a mean over its own samples."
)


def written_for_replicas(step: str, reason: str, remedy: str) -> UnsupportedStepError:
    """Returns the error for a step that cannot describe the global batch.

    Args:
        step: The step's name.
        reason: Completes the sentence "It ...".
        remedy: How to keep the step on the global batch.
    """
    return UnsupportedStepError(
        f"{step} must describe the global batch, as in one process, but it {reason}. {remedy}. "
        f"{_STATE_REDUCTION}",
        step=step,
    )


def unproven_on_shards(step: str, reason: str) -> UnsupportedStepError:
    """Returns the error for a step that must run on shards, and may be wrong on them."""
    return UnsupportedStepError(
        f"{step} runs on each replica's samples, and may not give the result of one process: "
        f"{reason}. {_STATE_REDUCTION}",
        step=step,
    )
