"""`tfdist.data.records`: TFRecord files that are read by offset.

`TFRecordDataset` reads files from start to end, so every rank would read all records. This dataset
is instead a sequence of integers, and a `map` that reads the record for each integer. The ordinary
sharding of maps then makes a rank read only its own records.

```
files       lists the files, and finds their records
index       divides that indexing among the ranks
positions   the integers, and a permutation that needs no buffer
dataset     the public function, and the read
```
"""
