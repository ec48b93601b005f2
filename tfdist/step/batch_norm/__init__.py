"""Decides whether batch normalization uses the global batch, or each replica's own samples.

`choice` holds the rule, and `mixing` the test of whether the shards of a batch are alike.
"""
