"""Which objects `fit` takes to have one of its own hooks."""

import keras

from tfdist.callbacks import CheckpointAndResume, GradientNoise
from tfdist.integration.fit.hooks import ExitHook, implements, PreemptionHook, StopHook


class Delegating:
    def __init__(self, callback):
        self._callback = callback

    def __getattr__(self, name):
        return getattr(self._callback, name)


def hooks_of(callback):
    return {hook for hook in (ExitHook, PreemptionHook, StopHook) if implements(callback, hook)}


def test_a_callback_has_the_hooks_that_it_defines_or_delegates(tmp_path):
    assert hooks_of(keras.callbacks.History()) == set()
    assert hooks_of(GradientNoise()) == {ExitHook}
    saver = CheckpointAndResume(tmp_path)
    assert hooks_of(saver) == hooks_of(Delegating(saver)) == {ExitHook, PreemptionHook, StopHook}
