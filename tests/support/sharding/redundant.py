"""Helpers that kill ranks, make them fall behind, or replace them."""

import os
import pathlib
import signal
import time

import keras

from tests.support.elastic.fit import Death
from tfdist.cluster.launch import JOINING


def killed_after(steps):
    death = Death(steps, "callback")
    # Or CheckpointAndResume warns of its attributes.
    death.get_state = dict
    death.set_state = lambda state: None
    return death


def fall_behind(recovery, at_step):
    """Fails a step on this rank after the others have committed it, as if its last message had not
    arrived.
    """
    train_step = recovery._train_step
    steps = []

    def fail_once(*args):
        steps.append(train_step(*args))
        if len(steps) == at_step:
            time.sleep(0.5)
            recovery.members.mesh.mark_broken()
            raise ConnectionError
        return steps[-1]

    recovery._train_step = fail_once


def replaced_by_a_joining_worker(strategy):
    """A callback that waits for a third worker, and later preempts the first two."""
    is_joining = JOINING in os.environ
    ready = pathlib.Path("ready")
    if is_joining:
        recovery = strategy.extended.runner.recovery
        recovery.join = lambda model, join=recovery.join: ready.touch() or join(model)

    def disturb(epoch, logs):
        while epoch == 1 and not ready.exists():
            time.sleep(0.1)
        time.sleep(0.5 * (strategy.size == 2))
        if epoch == 4 and not is_joining:
            assert strategy.size == 3
            os.kill(os.getpid(), signal.SIGTERM)

    return keras.callbacks.LambdaCallback(disturb)
