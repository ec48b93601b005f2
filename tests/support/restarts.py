"""Most tests stand in for a restarted script by another `fit` in the same process.

tfdist tells the two apart, and refuses some of the latter. So test processes forget their earlier
calls of `fit`, except within `in_one_process`.
"""

import contextlib
from unittest import mock

import wrapt

_MODULE = "tfdist.callbacks._parts.fit_sequence"


class _Forgetful(dict):
    def __setitem__(self, key, value):
        pass


def treat_each_fit_as_a_restart():
    """Takes effect when the module is imported, which this does not do."""
    wrapt.register_post_import_hook(
        lambda module: setattr(module, "_earlier_fits", _Forgetful()), _MODULE
    )


@contextlib.contextmanager
def in_one_process():
    """Returns a context that stands for one run of a script."""
    with mock.patch(f"{_MODULE}._earlier_fits", {}):
        yield
