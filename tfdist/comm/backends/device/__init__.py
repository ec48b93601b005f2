"""TensorFlow's collective operations, which use NCCL on GPUs.

Start with `backend.py`, which wraps a host backend so that gradients stay on their devices.
`collectives.py` launches the operations in order, and `watchdog.py` aborts those that hang.
"""
