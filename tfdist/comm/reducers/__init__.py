"""Bucket reducers: the ways to all-reduce one bucket of tensors.

A reducer is a generator that yields messages for the executor to send; start with `base.py`.
`selection.py` chooses the exact reducer, and `factory.py` those for compression and sharding.
"""
