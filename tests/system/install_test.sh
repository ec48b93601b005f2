#!/usr/bin/env bash
# Installs the last commit outside the checkout, from a wheel and from a git URL, each in a new environment, and trains on two ranks,
# with `distribute()` and with a Horovod script.
#
#   tests/system/install_test.sh [PYTHON]
set -euo pipefail
python=${1:-python3} repository=$(cd "$(dirname "$0")/../.." && pwd) work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cp "$repository/tests/system/horovod_script.py" .
cat > train.py <<'SCRIPT'
import sys

import keras
import numpy as np
import tfdist

strategy = tfdist.distribute()
x = np.random.default_rng(0).normal(size=(512, 4)).astype("float32")
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(keras.optimizers.SGD(0.1), "mse")
history = model.fit(x, x.sum(1), epochs=4, verbose=0, callbacks=[tfdist.callbacks.CheckpointAndResume(f"{sys.prefix}/run")])
assert tfdist.__file__.startswith(sys.prefix) and strategy.size == 2 and history.history["loss"][-1] < 1e-3
print(f"tfdist {tfdist.__version__} trained on {strategy.size} ranks")
SCRIPT

for source in wheel git; do
    "$python" -m venv "$source"
    url=git+file://localhost$repository  # older versions of pip require a host
    if [ "$source" = wheel ]; then
        wheel/bin/pip wheel --quiet --no-deps "$url"
        url=file://$(echo "$work"/tfdist-*.whl)
    fi
    "$source/bin/pip" install --quiet "tfdist[tensorflow-cpu,cli,mpi] @ $url"
    PATH=$work/$source/bin:$PATH tfdist run -np 2 train.py
    PATH=$work/$source/bin:$PATH tfdist run -np 2 horovod_script.py
    echo "install-test passed: $source"
done
