"""Communication backends, one package each."""
