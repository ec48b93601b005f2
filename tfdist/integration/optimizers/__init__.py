"""Adapters to Keras's optimizers, and the base classes of ours.

Start with `reduction`, which passes an optimizer's gradients to the step runner. `update_hook` does
that for the update itself. The base classes in `optimizer`, `wrapper` and `loss_scale` hide the
differences between Keras 2 and Keras 3.
"""
