"""Training state: the state store, placements and checkpoint files."""
