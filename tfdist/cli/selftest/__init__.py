"""`tfdist selftest`: checks results and measures speed on the devices at hand."""
