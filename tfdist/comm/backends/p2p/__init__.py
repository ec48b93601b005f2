"""Collectives built from point-to-point messages, shared by the MPI and TCP backends."""
