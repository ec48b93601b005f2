"""Collectives built from point-to-point messages, shared by the MPI and TCP backends.

Start with `plan_runner.py`. It compiles a plan into this rank's messages (`flow.py`) and runs them
over a `Transport`. `backend.py` makes these collectives available to TensorFlow.
"""
