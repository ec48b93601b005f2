"""What all code that reads or rewrites a traced graph has in common.

`traversal` walks a graph, `copying` rebuilds its operations in another, and `markers` attaches
instructions to them. `op_types` lists kinds of operations, `read_order` orders them after the read
of a batch, and `user_code` tells the user's modules and lines from those of libraries.
"""
