"""These tests are collected only where there are GPUs: under `python -m tests.gpu`, or on the
emulator.
"""

import os

from tests.gpu import GPUS
from tests.gpu.emulator.control import is_active

if is_active():
    os.environ.setdefault(GPUS, "0,1")
if GPUS not in os.environ:
    collect_ignore_glob = ["*.py"]
