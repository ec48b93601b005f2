import json
import re

import pytest

from tfdist.data.checks.diagnosis import explain_difference, likely_cause, reads_data, reason_of

FACTS = {
    "elements": 4,
    "shuffle seeds": [[1, 2]],
    "not in order": False,
    "Python": False,
    "files": 5,
    "files, sorted": 6,
}


@pytest.mark.parametrize(
    ("on_rank_1", "pattern"),
    [
        ({"shard": [[2, 1]]}, "split by `.shard`"),
        (
            {"shuffle seeds": [[1, 3]]},
            r"pass a seed.*shuffle seeds\[0\]\[1\]: 2 on rank 0, 3 on rank 1",
        ),
        ({"files": 7}, "Sort the list"),
        ({"files": 7, "files, sorted": 8}, "copied to every host"),
        ({"elements": 5}, "elements: 4 on rank 0, 5 on rank 1"),
        ({"not in order": True}, "deterministic=False"),
        ({"Python": True}, "Python code"),
        ({"reread": True}, "anew for each `fit`"),
        ({"reread": True, "first rows": 1}, "source arrays differ"),
        ({}, "Create the strategy before the data"),
    ],
)
def test_the_likely_cause(on_rank_1, pattern):
    assert re.search(pattern, likely_cause([FACTS, {**FACTS, **on_rank_1}]), re.DOTALL)


def test_the_differing_ranks_are_named():
    first = 5 * 2**20 + 3
    second = 6 * 2**20 + 3
    text = explain_difference([first, 0, second, first], [json.dumps(FACTS)] * 4)
    assert "different samples on rank 0, 3 and rank 2, seen at batch 3 of the dataset" in text


def test_errors_of_an_iterator():
    message = (
        "Graph execution error:\n"
        "\n"
        "Detected at node x\n"
        "{{node x}} broken\n"
        "\t [[{{node IteratorGetNext}}]]"
    )
    assert reads_data(message)
    assert not reads_data("RankMismatchError of [[IteratorGetNext]]")
    assert reason_of(message) == "broken"
    assert reason_of("Graph execution error") == "Graph execution error"
