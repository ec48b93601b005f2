"""Inspecting and calling the optimizers of Keras 2 and Keras 3.

Optimizers may wrap each other, so start with `nested.py`, which traverses wrappers.
`capabilities.py`, `learning_rate.py` and `slots.py` use it to find an optimizer's properties and
state. `applying.py` applies gradients with or without an all-reduce.
"""
