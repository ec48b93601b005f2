"""A complete backend in one file: it builds its collectives on the all-gather of the TCP control
plane, and counts them.
"""

import collections

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.backend import call_on_host
from tfdist.comm.backends.tcp import backend as tcp

CALLS = collections.Counter()  # collectives that have run, not just been traced


class GatherBackend(Backend):
    name = "gather"
    in_order = True

    def __init__(self, control):
        self._control = control
        self.size = control.size

    def all_reduce(self, tensors, name):
        return [
            call_on_host(self._all_reduce_array, tensor, name, tensor.shape) for tensor in tensors
        ]

    def all_gather(self, tensor, name):
        return call_on_host(self._all_gather_array, tensor, name, [None, *tensor.shape[1:]])

    def _all_reduce_array(self, array):
        CALLS.update(all_reduce=1, reduced_elements=array.size)
        return self._control.all_gather_array(array[None]).sum(0, dtype=array.dtype)

    def _all_gather_array(self, array):
        CALLS.update(all_gather=1)
        return self._control.all_gather_array(array)


def connect(launch):
    control, backend = tcp.connect(launch)
    return control, GatherBackend(backend.control)
