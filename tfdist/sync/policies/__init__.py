"""Sync policies: what runs each of the public settings of `tfdist.sync`."""
