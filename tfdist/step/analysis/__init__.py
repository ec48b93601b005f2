"""Connects a step that runs per replica to the analysis of `tfdist.dataflow`.

Start with `tracing.py`, which runs the step with its batch size hidden. `replica.py` gives the
analysis its collectives, and the two `*_reads.py` modules record values that escape into Python.
"""
