"""`HierarchicalStrategy`, and how it is assembled from the features that a user has chosen.

Start with `hierarchical.py`, the public class. Its constructor calls `assembly.py`, which connects
the ranks, assigns devices (`devices.py`) and chooses reducers (`collectives.py`). `preflight.py`
compares and synchronizes the ranks before a Keras method reads data.
"""

from tfdist.strategy.hierarchical import HierarchicalStrategy as HierarchicalStrategy
