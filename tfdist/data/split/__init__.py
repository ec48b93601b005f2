"""`shard_input=True`: each rank reads only its share of the data, as with the policy FILE.

Unlike with that policy, steps still receive the shards of a global batch, so nothing after the
iterator knows the difference. Start with `sources`, which tries to split an input.

```
pipeline, py_dataset, loader   split a source, and give a rank its own elements
files, part, selection         choose the files or records of a `tf.data` pipeline
file_checks, probe, caches     find what ranks must agree on, which each pass compares
streams                        make global batches of these, by sending samples where needed
dataset                        hands the shards to Keras
```
"""
