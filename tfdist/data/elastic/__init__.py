"""The input of a job whose ranks may change."""
