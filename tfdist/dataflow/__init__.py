"""Follows the batch axis through a step's operations, to recover from a replica's tensors what one
process computes.
"""
