"""Connects a custom step to the analysis of `tfdist.dataflow`."""
