"""Compiles a step with XLA, in segments between its collectives."""
