"""The TCP backend, which needs no library."""
