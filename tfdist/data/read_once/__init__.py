"""Python input is read once: rank 0 runs it as one process would, and sends the shards.

tfdist cannot inspect Python code, such as a generator. If every rank ran that code, the ranks might
get different samples.

```
source        the distributed dataset, and the stream that sends shards ahead of the step
reading       one pass over the input, on the rank that reads it
delivery      turns a batch, the end or an error into messages, and back
first_batch   finds input that the script has split by rank, of which rank 0 has only a part
```
"""
