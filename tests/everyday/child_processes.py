"""A script that starts a child process in each way, and then trains."""

import multiprocessing
import os
import subprocess
import sys
import warnings

import keras
import numpy as np

import tfdist

strategy = tfdist.distribute()


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return np.ones((8, 1), "float32"), np.ones((8, 1), "float32")


@tfdist.rank_zero_only
def acts_for_rank_zero():
    return True


def main(methods):
    for method in methods:
        if method == "subprocess":
            subprocess.run([sys.executable, __file__], check=True)
        elif method == "os.fork":
            # Since 3.12, Python warns a script that forks a process with threads, as TensorFlow's.
            warnings.filterwarnings("ignore", ".*use of fork", DeprecationWarning)
            if not (child := os.fork()):
                sys.exit()
            assert os.waitpid(child, 0)[1] == 0
        else:
            with multiprocessing.get_context(method).Pool(1) as pool:
                assert bool(pool.apply(acts_for_rank_zero)) == strategy.is_chief

    layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((1,)), layer])
    model.compile(keras.optimizers.SGD(0.1), lambda y, p: -p[:, 0])
    model.fit(Batches(workers=2, use_multiprocessing=True), verbose=0)
    strategy.print(f"{strategy.size} ranks, weight {model.get_weights()[0].item():.4f}")


if __name__ == "__main__":
    if sys.argv[1:]:
        main(sys.argv[1:])
    else:
        assert strategy.size == 1
