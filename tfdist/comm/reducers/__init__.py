"""Bucket reducers: the ways to all-reduce one bucket of tensors."""
