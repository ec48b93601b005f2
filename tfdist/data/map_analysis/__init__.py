"""Decides whether a `map` function treats each sample independently.

Start with `functions`, which traces the function and walks its graph. `rules` describes what each
known op does to the samples. The analysis is conservative: a function is applied to a shard only if
the effect of every op is known.
"""
