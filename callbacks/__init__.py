"""Keras callbacks, installed as `tfdist.callbacks`.

Each public callback has its own module. Those that affect training run on every rank with the same
arguments, and checkpoints save them through `get_state`. Start with `_parts/control_callback.py`,
their base class, and `rate_factor.py`, which combines learning rate schedules.
"""

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from tfdist.callbacks.batch_size_ramp import BatchSizeRamp as BatchSizeRamp
    from tfdist.callbacks.checkpoint_and_resume import CheckpointAndResume as CheckpointAndResume
    from tfdist.callbacks.cosine_annealing import CosineAnnealing as CosineAnnealing
    from tfdist.callbacks.cyclical_learning_rate import CyclicalLearningRate as CyclicalLearningRate
    from tfdist.callbacks.gradient_noise import GradientNoise as GradientNoise
    from tfdist.callbacks.large_batch import LargeBatch as LargeBatch
    from tfdist.callbacks.learning_rate_scaling import LearningRateScaling as LearningRateScaling
    from tfdist.callbacks.learning_rate_warmup import LearningRateWarmup as LearningRateWarmup
    from tfdist.callbacks.noise_scale_monitor import NoiseScaleMonitor as NoiseScaleMonitor
    from tfdist.callbacks.optimizer_handover import OptimizerHandover as OptimizerHandover
    from tfdist.callbacks.optimizer_restart import OptimizerRestart as OptimizerRestart
    from tfdist.callbacks.polynomial_decay import PolynomialDecay as PolynomialDecay
    from tfdist.callbacks.rank_zero_only import RankZeroOnly as RankZeroOnly
    from tfdist.callbacks.rollback_on_divergence import RollbackOnDivergence as RollbackOnDivergence
    from tfdist.callbacks.step_decay import StepDecay as StepDecay
    from tfdist.callbacks.step_time import StepTime as StepTime
    from tfdist.callbacks.training_report import TrainingReport as TrainingReport
else:
    # Imported when first used: some callbacks import other features, such as pipelines, which a
    # script that takes only a schedule has not chosen.
    __getattr__, __dir__, __all__ = lazy_loader.attach(
        __name__,
        ["rate_factor"],
        {
            "batch_size_ramp": ["BatchSizeRamp"],
            "checkpoint_and_resume": ["CheckpointAndResume"],
            "cosine_annealing": ["CosineAnnealing"],
            "cyclical_learning_rate": ["CyclicalLearningRate"],
            "gradient_noise": ["GradientNoise"],
            "large_batch": ["LargeBatch"],
            "learning_rate_scaling": ["LearningRateScaling"],
            "learning_rate_warmup": ["LearningRateWarmup"],
            "noise_scale_monitor": ["NoiseScaleMonitor"],
            "optimizer_handover": ["OptimizerHandover"],
            "optimizer_restart": ["OptimizerRestart"],
            "polynomial_decay": ["PolynomialDecay"],
            "rank_zero_only": ["RankZeroOnly"],
            "rollback_on_divergence": ["RollbackOnDivergence"],
            "step_decay": ["StepDecay"],
            "step_time": ["StepTime"],
            "training_report": ["TrainingReport"],
        },
    )
