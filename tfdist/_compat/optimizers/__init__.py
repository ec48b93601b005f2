"""Inspecting and calling the optimizers of Keras 2 and Keras 3."""
