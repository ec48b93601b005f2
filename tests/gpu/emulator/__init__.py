"""Emulated NVIDIA GPUs that compute real values on the CPU. See README.md in this folder."""
