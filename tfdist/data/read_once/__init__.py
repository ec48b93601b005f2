"""Python input is read once: rank 0 runs it as one process would, and sends the shards.

Ranks could not be sure to get the same samples from code that tfdist cannot inspect.

```
source        the distributed dataset, and the stream that sends shards ahead of the step
reading       one pass over the input, on the rank that reads it
delivery      turns a batch, the end or an error into messages, and back
first_batch   finds input that the script has split by rank, of which rank 0 has only a part
```
"""
