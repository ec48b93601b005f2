"""Replaces `horovod.keras.callbacks`."""

from tfdist.horovod.callbacks.checkpoint import BestModelCheckpoint as BestModelCheckpoint
from tfdist.horovod.callbacks.collective import (
    BroadcastGlobalVariablesCallback as BroadcastGlobalVariablesCallback,
)
from tfdist.horovod.callbacks.collective import MetricAverageCallback as MetricAverageCallback
from tfdist.horovod.callbacks.rates import (
    LearningRateScheduleCallback as LearningRateScheduleCallback,
)
from tfdist.horovod.callbacks.rates import LearningRateWarmupCallback as LearningRateWarmupCallback
from tfdist.horovod.refusals import missing_attribute as __getattr__  # noqa: F401
