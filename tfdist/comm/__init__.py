"""The process group: collectives, their order, and the backends that carry them.

Start with `process_group.py`, the interface that features use. It passes tensors to `executor.py`,
which divides them into buckets and orders their messages. A reducer (`reducers/`) turns a bucket
into messages, and a backend (`backends/`) sends them. Before a step sends anything, a barrier
(`coordinator.py`) checks that all ranks are about to do the same thing. Collectives among some of
the ranks are in `named_subgroup.py`.
"""
