"""Adapters to Keras's optimizers, and the base classes of ours.

Start with `apply`, which every update passes through. `reduction` then hands the gradients to the
step runner, and `update_hook` does that for a sharded update. The base classes are in `optimizer`,
`wrapper` and `loss_scale`.
"""
