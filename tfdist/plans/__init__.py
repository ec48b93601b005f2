"""Collective schedules, gradient buckets and cost models, as pure functions on NumPy."""
