"""Elastic training: the job continues when ranks are lost, and workers may join it.

Start reading in `retry.py`: every collective operation is committed by all ranks, or undone and
repeated by those that remain. `replay` makes a step such an operation, and `recovery` rebuilds the
process group and has each registered `Recoverable` move its state. `join` and `script_progress`
bring a new worker to the job's position; `departures` handles the ranks that leave.
"""
