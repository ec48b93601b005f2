"""The parts of `TrainingReport`.

```
timer.py        follows a `fit` with stopwatch.py, and reads the step's own clock
accounting.py   divides the measured time into parts, and compares the ranks
samples.py      counts an epoch's samples
history.py      keeps the epochs, also in checkpoints
headline.py     names the largest part and its remedy
page.py, plots.py, scalars.py, prometheus.py, trace.py     the outputs
```
"""
