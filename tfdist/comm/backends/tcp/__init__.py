"""The TCP backend, which needs no library.

Start with `mesh.py`, which connects every pair of ranks. `transport.py` sends arrays over those
connections, `elastic_mesh.py` lets ranks leave and join, and `backend.py` assembles the parts.
"""
