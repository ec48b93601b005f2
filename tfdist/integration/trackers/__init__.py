"""Makes experiment trackers record a job once, from rank 0.

A tracker's code still runs on every rank, because it reads datasets, calls `predict` and saves
models. A rank that skipped this code would shuffle differently or miss a collective. So the other
ranks run the code, and what they record is discarded. Start with `install.py`, which patches a
tracker once the script imports it.
"""
