import pytest

from tfdist.data.sharding_plan import explain_sharing, Link, plan_sharing


def chain(*kinds, **links):
    """A chain from its source to its end; a kind may be a `Link` without inputs."""
    link = None
    for kind in kinds:
        given = links.get(kind, Link(kind))
        link = Link(given.kind, (link,) if link else (), given.why_whole, given.row_bytes)
    return link


def places(share):
    short = {"all rows": "all", "all rows, unmapped": "before", "own rows": "own"}
    return [f"{each.link.kind}: {short[each.place]}" for each in share.walk()]


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        (("source", "batch"), ["batch: all", "source: all"]),
        (("source", "map", "batch"), ["batch: own", "map: own", "source: all"]),
        (
            ("source", "map", "shuffle", "map", "repeat", "batch", "prefetch"),
            ["prefetch: own", "batch: own", "repeat: before", "map: own", "shuffle: before", "map: own", "source: all"],
        ),
        (("source", "shuffle", "map", "cache", "batch"), ["batch: own", "cache: own", "map: own", "shuffle: all", "source: all"]),
        (("source", "map", "filter", "map", "batch"), ["batch: own", "map: own", "filter: all"]),
        (("source", "map", "filter", "batch"), ["batch: all", "filter: all"]),
        (("source", "batch", "map", "shuffle"), ["shuffle: own", "map: own", "batch: all", "source: all"]),
        (("source", "batch", "map", "filter", "take"), ["take: all", "filter: all"]),
    ],
)
def test_where_each_transformation_is_done(kinds, expected):
    assert places(plan_sharing(chain(*kinds))) == expected


@pytest.mark.parametrize(
    ("source", "mapped", "reason"),
    [
        (Link("source", row_bytes=None), Link("map"), "its input's rows differ in shape"),
        (Link("source", row_bytes=10_000), Link("map", row_bytes=100), "its input is larger than what it returns"),
        (Link("source"), Link("map", why_whole=lambda: "its function draws"), "its function draws"),
    ],
)
def test_functions_that_are_called_for_all_rows(source, mapped, reason):
    share = plan_sharing(chain("source", "map", "batch", source=source, map=mapped))
    assert not share.is_shared
    assert share.reasons == [reason]


def test_a_function_is_called_later_if_its_input_is_small():
    decode = Link("map", row_bytes=None)  # images of any size
    link = chain("source", "decode", "batch", source=Link("source", row_bytes=64), decode=decode)
    assert plan_sharing(link).is_shared
    resized = Link("map", link.inputs, row_bytes=600_000)
    assert plan_sharing(Link("batch", (resized,))).is_shared


def test_a_row_is_counted_once():
    source, resize = Link("source", row_bytes=10_000), Link("map", row_bytes=5_000)
    assert plan_sharing(chain("source", "shuffle", "repeat", "take", "map", "batch", source=source, map=resize)).is_shared


def test_what_is_zipped_is_shared_one_by_one():
    zipped = Link("zip", (chain("source", "map"), chain("source", "filter")))
    assert places(plan_sharing(Link("batch", (zipped,)))) == ["batch: own", "zip: before", "map: own", "source: all", "filter: all"]
    assert places(plan_sharing(Link("zip", (chain("source", "map", "batch"), chain("source", "batch"))))) == [
        "zip: own",
        "batch: own",
        "map: own",
        "source: all",
        "batch: all",
        "source: all",
    ]


def test_the_plan_in_words():
    assert explain_sharing(plan_sharing(chain("range", "map", "filter", "map", "shuffle", "batch")), 4).splitlines() == [
        "         rows of a rank",
        "batch    its own, 1 of 4",
        "shuffle  all, before they are mapped",
        "map      its own, 1 of 4",
        "filter   all, since filter needs all rows. Instead: filter before the rows are mapped",
        "map      all",
        "range    all",
    ]
