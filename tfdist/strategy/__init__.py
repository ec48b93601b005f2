"""`HierarchicalStrategy`, and how it is assembled from the features that a user has chosen."""

from tfdist.strategy.hierarchical import HierarchicalStrategy as HierarchicalStrategy
