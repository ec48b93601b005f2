"""Stops training cleanly on SIGTERM or SIGUSR1, on Ctrl-C, and for `stop_training`.

`signals.py` defers the signal, and the next barrier reports it to all ranks. Start with
`handler.py`, which stops them after the same step, has callbacks save, and exits.
`stopping.py` shares `stop_training` and Ctrl-C through the same barrier, but lets the script go on.
"""
