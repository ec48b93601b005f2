"""Checks that ranks compute with the same numbers, up to rounding.

A checksum cannot compare floats, since hosts may round differently, and settings do not show what a
function has captured. `constants` summarizes the numbers in traced graphs and finds those that
differ, and `outside` does so for variables that are not the model's. `checker` decides when ranks
exchange the summaries, and reports; start there.
"""
