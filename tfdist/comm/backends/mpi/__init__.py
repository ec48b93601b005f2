"""The MPI backend, which sends NumPy buffers through mpi4py.

Start with `backend.py`, which builds a `HostBackend` from this package's control plane and
transport. Barriers, tensors and out-of-band messages use separate MPI communicators.
"""
