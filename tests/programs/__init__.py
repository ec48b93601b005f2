"""Programs written for one process, which must give the same result on several ranks.

Each category module lists in `PROGRAMS` tiny versions of the techniques of the keras.io examples.
They keep the habits of those examples, such as constant batch sizes, so do not rewrite one to suit
tfdist. `small_steps.py` has minimal steps whose results are known. Start at `test_programs.py`.

Avoid parameters whose true gradient is zero, such as a bias before batch normalization or that of
attention keys: Adam amplifies their rounding noise to the size of an update.
"""

CATEGORIES = [
    "audio",
    "generative",
    "graphs",
    "nlp",
    "recipes",
    "reinforcement_learning",
    "representation",
    "structured_data",
    "time_series",
    "vision",
]
