"""Alternatives to an all-reduce in every step, passed to a strategy as `sync`.

The classes here hold and validate settings; start with `local_sgd`. The strategy looks up the
policy that implements them in `policies.registry`.
"""

from tfdist.sync.asynchronous import Asynchronous as Asynchronous
from tfdist.sync.bounded_staleness import BoundedStaleness as BoundedStaleness
from tfdist.sync.diloco import DiLoCo as DiLoCo
from tfdist.sync.federated_averaging import FederatedAveraging as FederatedAveraging
from tfdist.sync.local_sgd import LocalSGD as LocalSGD
