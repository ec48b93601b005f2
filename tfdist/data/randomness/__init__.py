"""Keeps the random numbers of a pipeline equal on all ranks, or makes them differ on purpose."""
