"""Launchers, hosts, ranks and devices."""
