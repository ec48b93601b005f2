"""Tests of TensorFlow's CUDA code path, on real or emulated GPUs. `make test-gpu` runs them."""

GPUS = "TFDIST_TEST_GPUS"
"""The environment variable that lists the GPUs which tests may use, as CUDA_VISIBLE_DEVICES
would.
"""
