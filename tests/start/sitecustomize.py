"""Runs at the start of each process of a test, which has this folder in PYTHONPATH."""

import os
import sys

# Keras imports these where they are installed, for parts that no test uses. That would take a
# quarter of the time of importing TensorFlow.
sys.modules.update(dict.fromkeys(("scipy.signal", "sklearn")))

if "TFDIST_TEST_BRANCHES" in os.environ:
    import branch_coverage

    branch_coverage.install(os.environ[branch_coverage.FOLDER])
