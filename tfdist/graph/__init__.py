"""What all code that reads or rewrites a traced graph has in common.

`traversal` walks a graph, `copying` rebuilds its operations in another, and `markers` attaches
instructions to them. `op_types` lists kinds of operations, and `read_order` makes stateful
operations wait until the batch has been read. `user_code` distinguishes the user's modules and
lines from those of libraries.
"""
