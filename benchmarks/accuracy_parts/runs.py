"""Which trainings to run. Imports no TensorFlow."""

from typing import NamedTuple

EPOCHS = 12
TEXT_EPOCHS = 6
BASE_BATCH = 32
TRIALS = 3
SEEDS = range(1, 6)
SPARSE_METHODS = ("dgc", "dgc_guide", "five_methods", "recipe_dgc")


class Run(NamedTuple):
    """One training.

    Attributes:
        value: The tuned setting: the trust coefficient with LARS, else the learning rate.
        split: "validation" holds out the last 10,000 training images; "test" trains on all.
    """

    method: str
    batch_size: int
    value: float
    split: str = "validation"
    seed: int = 0
    network: str = "residual"
    epochs: int = EPOCHS

    @property
    def ranks(self) -> int:
        """Dense training does not depend on it, and tuning in one process is faster."""
        return 4 if self.method in SPARSE_METHODS and self.split == "test" else 1


def next_trial(accuracies: dict[float, float]) -> float:
    """Continues a search in factors of two, on the side whose end is better."""
    low, high = min(accuracies), max(accuracies)
    return 2 * high if accuracies[high] > accuracies[low] else low / 2


# A run on the validation split is where a search starts; one on the test set is not tuned.
PARTS = {
    "large_batch": [
        Run("sgd", BASE_BATCH, 0.03),
        Run("lars", 1024, 0.1),
        Run("scaling", 1024, 0.01),
        Run("lars", 4096, 0.2),
        Run("ramp", 1024, 0.1),
        Run("sgd", 1024, 0.1),
        Run("scaling", 4096, 0.0025),
        Run("ramp", 4096, 0.2),
        Run("sgd", 4096, 0.1),
        Run("lars_lagging", 4096, 0.4, "test"),  # the best value of "lars"
    ],
    "compression": [
        Run("five_methods", 512, 0.07),
        Run("dgc", 512, 0.08),
        Run("lars", 512, 0.07),
        Run("scaling", 512, 0.005),
    ],
    "guide": [
        Run("sgd", BASE_BATCH, 0.03, network="plain"),
        Run("lars", 1024, round(5 / 708**0.5, 2), "test", network="plain"),  # of 708 updates
        # 0.06 is what the search finds for this baseline.
        Run("dgc_guide", 512, 0.06 * (512 / BASE_BATCH) ** 0.5, "test", network="plain"),
    ],
    # The baselines of recipe_accuracy.py. DGC needs the second, since it is a form of SGD.
    "text": [
        Run("adam", BASE_BATCH, 0.001, network="transformer_adam", epochs=TEXT_EPOCHS),
        Run("sgd", BASE_BATCH, 0.02, network="transformer_sgd", epochs=TEXT_EPOCHS),
    ],
}
