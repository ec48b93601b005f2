"""Stops training in order on SIGTERM or SIGUSR1."""
