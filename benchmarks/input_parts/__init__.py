"""The parts of input_work.py."""
