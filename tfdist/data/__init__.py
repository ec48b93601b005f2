"""Input pipelines: how a dataset is sharded over ranks, and transformations for distributed
training.
"""

from tfdist.data.transformations import augment as augment
from tfdist.data.transformations import rampable as rampable
