"""`tfdist member`: elastic training without a central launcher.

Each machine runs a member, which supervises one worker; start with `member`. The members agree on
the `roster` of workers through the Raft `log`. Raft's `messages` travel as JSON through
`transport`, which keeps an encrypted `connection` to each peer.
"""
