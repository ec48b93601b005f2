"""Guesses whether a script was written for replicas. They are released behavior: add none.

`bytecode` looks for the API of `tf.distribute` in a model's methods. `replica_count_reads` and
`graph_constants` follow the number of replicas into a traced step, and `python_reads` and
`stored_sizes` follow the batch size into Python.
"""
