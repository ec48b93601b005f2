"""The Horovod backend: Gloo on CPUs, NCCL on GPUs.

Start with `backend.py`. Barriers bypass Horovod over TCP where possible (`control_plane.py`), and
`elastic.py` restarts Horovod when ranks leave or join.
"""
