"""Makes experiment trackers record a job once, from rank 0.

A tracker's code still runs on every rank: it reads datasets, calls `predict` and saves models, and
ranks that skipped that would shuffle differently or miss a collective. Only what the other ranks
record is discarded. Start with `install.py`, which patches a tracker once the script imports it.
"""
