"""Decides how an input reaches the replicas.

The route depends on the input, the strategy's options and the running Keras method. `routing`
collects these as `Facts`, and `choose_route` is a pure function of them.
"""

import dataclasses
import enum
from typing import NamedTuple

from tfdist.data.causes import Reason, Unsent


class Kind(enum.Enum):
    """The kind of input that the user has passed. The value is its name in messages."""

    ARRAYS = "the arrays"
    DATASET = "the dataset"
    GENERATOR = "the generator"
    PY_DATASET = "the PyDataset"
    LOADER = "the DataLoader"
    INDEXED = "the source, which loads by index"


class Route(enum.Enum):
    """How the replicas get their samples; `{}` stands for the kind of input."""

    CLIENTS = "Each rank trains on all batches of its own clients."
    PER_RANK = "Each rank reads its own data, and applies every transformation to it."
    BY_INDEX = "Each rank loads only its shard of each batch of {}."
    SPLIT = "With `shard_input`, each rank reads only its share of {}."
    READ_ONCE = (
        "Rank 0 reads {} once, as one process would, and sends the other ranks their samples."
    )
    UNDIVIDED = "Every rank iterates {}, and trains on some of the whole batches."
    GLOBAL_BATCHES = "Every rank iterates {}, and each step takes its shard of the batch."
    SHARDS = "Every rank iterates {}, and takes its shard of each batch."


@dataclasses.dataclass(frozen=True, kw_only=True)
class Facts:
    """Everything that decides the route of an input.

    Attributes:
        policy: The name of a dataset's `AutoShardPolicy`.
        is_opaque: Whether the input runs code that might give each rank other results, such as
            Python.
        has_sharded_records: Whether the input uses `records`, and default sharding already lets a
            rank read and map only its own records.
        why_unsent: What in the input keeps rank 0 from reading it for all ranks.
        why_unsplit: Why an attempt to split the input has failed.
        method: The running Keras method; empty in a custom loop.
        is_argument: Whether the input was passed to that method, and not distributed by the script.
        has_peers: Whether there are other ranks, or may be later.
        has_transport: Whether ranks can send each other messages in the background.
        is_of_clients: Whether the input is the training data of federated averaging.
        is_undivided: Whether each batch goes to one rank, as with `Asynchronous`.
        needs_global_batches: Whether the step takes whole batches and shards them itself, as in an
            elastic job.
    """

    kind: Kind = Kind.DATASET
    policy: str = "AUTO"
    is_opaque: bool = False
    has_sharded_records: bool = False
    why_unsent: Reason | None = None
    why_unsplit: Reason | None = None
    method: str = ""
    is_argument: bool = False
    num_ranks: int = 1
    has_peers: bool = False
    is_elastic: bool = False
    has_transport: bool = True
    shard_input: bool = False
    has_sync: bool = False
    is_of_clients: bool = False
    is_undivided: bool = False
    global_randomness: bool = False
    needs_global_batches: bool = False


class Choice(NamedTuple):
    """The chosen route, and the reasons why no faster route could be used."""

    route: Route
    reasons: tuple[Reason, ...] = ()


def choose_route(facts: Facts) -> Choice:
    """Returns the first route that applies.

    Whether an input can be split is known only after trying. If the split fails after a result of
    `Route.SPLIT`, call this again with `why_unsplit` set.

    Example:
        >>> job = {"method": "fit", "is_argument": True, "num_ranks": 2, "has_peers": True}
        >>> choose_route(Facts(kind=Kind.GENERATOR, is_opaque=True, **job)).route.name
        'READ_ONCE'
    """
    if facts.is_of_clients:
        return Choice(Route.CLIENTS)
    if facts.policy in ("FILE", "OFF") and facts.num_ranks > 1:
        return Choice(Route.PER_RANK)
    if facts.kind is Kind.INDEXED and _may_load_by_index(facts):
        return Choice(Route.BY_INDEX)
    if _may_split(facts):
        return Choice(Route.SPLIT)

    reasons: tuple[Reason, ...] = (facts.why_unsplit,) if facts.why_unsplit else ()
    if facts.is_opaque and facts.has_peers:
        why_unsent = _why_unsent(facts)
        if why_unsent is None:
            return Choice(Route.READ_ONCE, reasons)
        reasons += (why_unsent,)
    if facts.is_undivided:
        return Choice(Route.UNDIVIDED, reasons)
    return Choice(Route.GLOBAL_BATCHES if facts.needs_global_batches else Route.SHARDS, reasons)


def describe(choice: Choice, kind: Kind) -> str:
    """Returns a choice as sentences."""
    reasons = (reason.with_remedy() for reason in choice.reasons)
    return " ".join([choice.route.value.format(kind.value), *reasons])


def _may_load_by_index(facts: Facts) -> bool:
    if facts.is_undivided:
        return False
    # An elastic rank loads the samples of a lost one when it needs them.
    return facts.is_elastic or (facts.num_ranks > 1 and not facts.needs_global_batches)


def _may_split(facts: Facts) -> bool:
    if facts.kind is Kind.ARRAYS or facts.has_sharded_records:
        return False  # a rank reads only its own samples anyway, in the order of one process
    is_asked = facts.shard_input and facts.policy != "DATA"
    is_allowed = facts.method in ("fit", "evaluate") and facts.why_unsplit is None
    return is_asked and is_allowed and facts.num_ranks > 1


def _why_unsent(facts: Facts) -> Reason | None:
    if not facts.is_argument:
        return Reason(Unsent.DISTRIBUTED_BY_SCRIPT)
    if facts.has_sync:
        return Reason(Unsent.SYNC)
    if not (facts.has_transport or facts.is_elastic):
        return Reason(Unsent.NO_TRANSPORT)
    return facts.why_unsent
