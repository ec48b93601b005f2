"""`tfdist verify`: compares the first steps of a script in plain Keras and on several ranks.

Start with `command.py`, which runs `worker.py` twice: as the reference, and then as the ranks. A
worker replaces the strategy (`strategies.py`), protects the user's files (`file_guard.py`), hooks
the training steps (`steps.py`) and runs the script. After each step, `recorder.py` takes a snapshot
of the variables (`variables.py`). The reference stores it; a rank compares its own snapshot with
the stored one (`comparison.py`). `results.py` holds what the processes exchange, and `report.py`
turns that into the verdict.
"""
