"""The TCP backend, which needs no library.

Start with `mesh.py`, which keeps one connection between every pair of ranks to detect losses.
`transport.py` sends arrays over further connections, which `connectors.py` opens on first use.
`elastic_mesh.py` lets ranks leave and join, and `backend.py` assembles the parts.
"""
