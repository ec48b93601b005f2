"""Detects ranks that stall, fail or disagree.

Start with `monitor.py`, a thread that exchanges failures and statuses with other ranks.
`activity.py` derives a status from the stacks, and `consistency.py` checks each barrier.
"""
