"""Recovers from a replica's tensors what one process would compute from the global batch.

Start with `dependence`, which defines how a tensor can depend on the batch. `analysis` follows a
tensor through the operations that made it, using the rules in `propagation`, `axes` and `sizes`.
Where the replicas' values would not combine correctly, `conversions` rescales or all-reduces them.
`corrector` applies this to the losses, gradients and other values that leave a step.
"""
