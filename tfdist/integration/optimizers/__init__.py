"""Adapters to Keras's optimizers, and the base classes of ours."""
