"""`tfdist.data.records`: TFRecord files that are read by offset.

The dataset is a sequence of integers and a `map` that reads the record of each. So the ordinary
sharding of maps gives a rank only its own records.

```
files       lists the files, and finds their records
index       shares that work among ranks
positions   the integers, and a permutation that needs no buffer
dataset     the public function, and the read
```
"""
