"""Alternatives to an all-reduce in every step, given to a strategy as `sync`."""

from tfdist.sync.bounded_staleness import BoundedStaleness as BoundedStaleness
from tfdist.sync.diloco import DiLoCo as DiLoCo
from tfdist.sync.federated_averaging import FederatedAveraging as FederatedAveraging
from tfdist.sync.local_sgd import LocalSGD as LocalSGD
