"""Communication backends, one package each.

Each provides a `ControlPlane` for small host arrays and a `Backend` for tensors. Start with
`communicator.py`, which selects and connects them. `local.py` is the smallest example.
"""
