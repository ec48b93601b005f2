"""Compiles a step with XLA, in segments between the operations that XLA cannot run.

Start with `compiler.py`, which traces the step. `placement.py` decides which operations XLA
compiles, `segments.py` groups them, `recomputation.py` reduces what is stored between the groups,
and `rewriting.py` turns the groups into functions. Traced code keeps operations out of XLA through
`scopes.py`. `screening.py` finds the segments on which the compiler may fail, and `fallback.py`
guards them.
"""
