"""Stops training cleanly on SIGTERM or SIGUSR1.

`signals.py` defers the signal, and the next barrier reports it to all ranks. Start with
`handler.py`, which stops them after the same step, has callbacks save, and exits.
"""
