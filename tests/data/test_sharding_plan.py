import pytest

from tfdist.data.causes import Reason, Unsharded
from tfdist.data.sharding_plan import explain_plan, Node, plan_sharding


def chain(*kinds, **nodes):
    """A chain from its source to its end; a kind may be a `Node` without inputs."""
    node = None
    for kind in kinds:
        template = nodes.get(kind, Node(kind))
        node = Node(
            template.kind, (node,) if node else (), template.why_global, template.element_bytes
        )
    return node


def scopes(plan):
    short = {"global": "all", "unmapped": "before", "local": "own"}
    return [f"{step.node.kind}: {short[step.scope]}" for step in plan.walk()]


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        (("source", "batch"), ["batch: all", "source: all"]),
        (("source", "map", "batch"), ["batch: own", "map: own", "source: all"]),
        (
            ("source", "map", "shuffle", "map", "repeat", "batch", "prefetch"),
            [
                "prefetch: own",
                "batch: own",
                "repeat: before",
                "map: own",
                "shuffle: before",
                "map: own",
                "source: all",
            ],
        ),
        (
            ("source", "shuffle", "map", "cache", "batch"),
            ["batch: own", "cache: own", "map: own", "shuffle: all", "source: all"],
        ),
        (("source", "map", "filter", "map", "batch"), ["batch: own", "map: own", "filter: all"]),
        (("source", "map", "filter", "batch"), ["batch: all", "filter: all"]),
        (
            ("source", "batch", "map", "shuffle"),
            ["shuffle: own", "map: own", "batch: all", "source: all"],
        ),
        (("source", "batch", "map", "filter", "take"), ["take: all", "filter: all"]),
    ],
)
def test_the_scope_of_each_transformation(kinds, expected):
    assert scopes(plan_sharding(chain(*kinds))) == expected


@pytest.mark.parametrize(
    ("source", "mapped", "reason"),
    [
        (
            Node("source", element_bytes=None),
            Node("map"),
            "The samples that `map` receives differ in shape.",
        ),
        (
            Node("source", element_bytes=10_000),
            Node("map", element_bytes=100),
            "The samples that `map` receives are larger than its results.",
        ),
        (
            Node("source"),
            Node("map", why_global=lambda: Reason(Unsharded.DRAWS, "draws")),
            "The function of `map` draws.",
        ),
    ],
)
def test_maps_that_cannot_be_sharded(source, mapped, reason):
    plan = plan_sharding(chain("source", "map", "batch", source=source, map=mapped))
    assert not plan.is_sharded
    assert list(map(str, plan.reasons)) == [reason]


def test_a_map_is_deferred_if_its_input_is_small():
    decode = Node("map", element_bytes=None)  # images of any size
    node = chain(
        "source", "decode", "batch", source=Node("source", element_bytes=64), decode=decode
    )
    assert plan_sharding(node).is_sharded
    resized = Node("map", node.inputs, element_bytes=600_000)
    assert plan_sharding(Node("batch", (resized,))).is_sharded


def test_the_size_of_a_sample_is_counted_once():
    source = Node("source", element_bytes=10_000)
    resize = Node("map", element_bytes=5_000)
    assert plan_sharding(
        chain("source", "shuffle", "repeat", "take", "map", "batch", source=source, map=resize)
    ).is_sharded


def test_zipped_datasets_are_planned_separately():
    zipped = Node("zip", (chain("source", "map"), chain("source", "filter")))
    assert scopes(plan_sharding(Node("batch", (zipped,)))) == [
        "batch: own",
        "zip: before",
        "map: own",
        "source: all",
        "filter: all",
    ]
    assert scopes(
        plan_sharding(Node("zip", (chain("source", "map", "batch"), chain("source", "batch"))))
    ) == [
        "zip: own",
        "batch: own",
        "map: own",
        "source: all",
        "batch: all",
        "source: all",
    ]


def test_explain_plan():
    assert explain_plan(
        plan_sharding(chain("range", "map", "filter", "map", "shuffle", "batch")), 4
    ).splitlines() == [
        "         samples per rank",
        "batch    its own, 1 of 4",
        "shuffle  all, before they are mapped",
        "map      its own, 1 of 4",
        "filter   all. `filter` needs all samples. Filter before `map`.",
        "map      all",
        "range    all",
    ]
