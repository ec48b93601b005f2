"""A strategy that uses device collectives."""

import os

import tfdist
from tfdist.cluster.launch import COLLECTIVES


def device_strategy(**options):
    os.environ[COLLECTIVES] = "device"
    return tfdist.HierarchicalStrategy(**options)
