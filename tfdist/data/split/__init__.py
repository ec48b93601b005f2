"""`shard_input=True`: each rank reads only its share of the dataset.

By default every rank iterates the whole dataset, so adding ranks does not reduce the reading. This
package splits the input at its source, as `AutoShardPolicy.FILE` does. Unlike with that policy,
steps still receive the shards of a global batch, so no code after the iterator changes.

A share is a rank's part of the dataset; a shard is a replica's part of one batch. Start with
`sources`, which tries to split an input.

```
pipeline, py_dataset, loader   split a tf.data pipeline, a PyDataset or a DataLoader into shares
files, part, selection         choose a rank's files or records of a tf.data pipeline
file_checks, probe, caches     compute checksums by which ranks check that they split the same data
streams                        forms global batches from the shares, sending samples where needed
dataset                        hands the shards to Keras
```
"""
