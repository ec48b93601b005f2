"""Sync policies, which implement the public settings of `tfdist.sync`.

Start with `base`: ranks take local steps, and synchronize at the end of each round. `averaging`
adds weight averaging, on which `periodic`, `streaming` and `federated` build. `stale` exchanges
delayed gradients instead, and `parameter_server` implements `Asynchronous`. `registry` maps
settings to policies.
"""
