"""The former name of `host_pool`."""

import sys

from tfdist.cli import host_pool

sys.modules[__name__] = host_pool
