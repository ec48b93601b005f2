"""Programs that tests/gpu/test_emulator.py runs. None imports tfdist."""
