"""The MPI backend, by mpi4py on NumPy buffers."""
