"""The error for a step that replicas cannot compute as one process does."""

OVERRIDE = 'give the strategy loss_reduction="mean" or "sum"'


class UnsupportedStepError(ValueError):
    """A training, test or prediction step would give another result on several replicas than in one process."""

    ag_pass_through = True  # AutoGraph would replace it by an error of its own
