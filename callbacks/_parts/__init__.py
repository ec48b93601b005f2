"""The internal building blocks of the callbacks.

Start with the base class in `control_callback.py`. The other modules change the batch size, detect
plateaus, resume a `fit` with its shuffle order, and write reports.
"""
