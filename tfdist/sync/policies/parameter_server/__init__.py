"""The parameter server and the workers of `Asynchronous`. Start with `policy`."""
