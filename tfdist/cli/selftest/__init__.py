"""`tfdist selftest`: checks results and measures speed on the available devices.

Start with `command`, which launches `rank` on every process. The ranks run the checks in
`equality`, `speed`, `step_cost` and `endurance`, and rank 0 prints their `results` for the command
to collect.
"""
