"""Elastic training: a worker is killed during `fit`, and a replacement joins.

    tfdist run -np 3 --min-np 1 --max-np 3 examples/elastic.py

The first worker kills itself in the third epoch, and the others repeat the interrupted step without
it. Ten seconds later the launcher starts a replacement, which joins them. Prints the number of
ranks and the longest step of some epochs. Two minutes on two cores; ends with a test accuracy of at
least 0.97.
"""

import json
import os
import signal
import time

import keras
from digits import load_images
from mnist import build_model

import tfdist


def main() -> None:
    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    train, test = load_images()
    model = build_model(keras, rate=0.002)
    model.fit(*train, batch_size=64, epochs=30, verbose=0, callbacks=[KillFirstWorker(), Report()])
    _, accuracy = model.evaluate(*test, verbose=0)
    if strategy.is_chief:
        print(f"test accuracy: {accuracy:.4f}")


class KillFirstWorker(keras.callbacks.Callback):
    """Kills the first process in the middle of the third epoch."""

    def on_train_batch_end(self, batch, logs=None):
        number = (
            json.loads(os.environ["TF_CONFIG"])["task"]["index"]
            if "TF_CONFIG" in os.environ
            else None
        )
        if number == 0 and self.model.optimizer.iterations == 150:
            print("Process 0 is gone.", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)


class Report(keras.callbacks.Callback):
    """Prints the number of ranks and the longest step, when ranks change and every tenth epoch."""

    ranks = 0

    def on_epoch_begin(self, epoch, logs=None):
        self.last_s = time.perf_counter()
        self.longest_s = 0.0

    def on_train_batch_end(self, batch, logs=None):
        now_s = time.perf_counter()
        self.longest_s = max(self.longest_s, now_s - self.last_s)
        self.last_s = now_s

    def on_epoch_end(self, epoch, logs=None):
        strategy = self.model.distribute_strategy
        if strategy.is_chief and (strategy.size != self.ranks or epoch % 10 == 9):
            summary = (
                f"{strategy.size} ranks, longest step {self.longest_s:.2f} s, accuracy "
                f"{logs['accuracy']:.3f}"
            )
            print(f"epoch {epoch + 1}: {summary}", flush=True)
        self.ranks = strategy.size


if __name__ == "__main__":
    main()
