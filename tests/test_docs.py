"""Code in README and docs runs."""

import pathlib
import re
import shlex

import keras
import pytest
import tensorflow as tf
from typer.testing import CliRunner

import tfdist
from tfdist.cli.app import app
from tools import figures
from tools.figures.tables import stored

ROOT = pathlib.Path(__file__).parent.parent
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
TASKS = [page for page in PAGES if page.parent.name == "guides" or page.name == "quick_start.md"]
# What a page says that its first script learns, less a point.
ACCURACY = {"quick_start.md": 0.975, "large_batch.md": 0.975}
FIGURE_PAGES = {page: (ROOT / page).read_text() for page in figures.PAGES}
BLOCKS = [
    (page.name, block)
    for page in PAGES
    for block in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
]


@pytest.mark.parametrize(("page", "block"), BLOCKS, ids=[page for page, _ in BLOCKS])
def test_block_runs(page, block, tmp_path, monkeypatch):
    if "PyDataset" in block and not hasattr(keras.utils, "PyDataset"):
        pytest.skip("Keras 2 calls it Sequence")
    if page == "keras_hub.md":
        pytest.skip("tests/hub/test_scripts.py runs it, without the download")
    monkeypatch.chdir(tmp_path)
    keras.utils.set_random_seed(0)
    names = {"__name__": page}
    try:
        exec(compile(block, page, "exec"), names)
    finally:
        tf.distribute.experimental_set_strategy(None)
    if page in ACCURACY and block == next(first for name, first in BLOCKS if name == page):
        assert names["model"].history.history["val_accuracy"][-1] > ACCURACY[page]


@pytest.mark.parametrize("page", TASKS, ids=lambda page: page.name)
def test_a_task_begins_with_a_script_and_has_a_picture(page):
    lead, fence, rest = page.read_text().partition("```python")
    assert fence
    assert not re.search(r"^(## |\| |1\. )", lead, re.MULTILINE), (
        "a section, table or list stands before the script"
    )
    assert "![" in rest


def test_links_between_pages_lead_somewhere():
    for page in [*PAGES, ROOT / "CONTRIBUTING.md"]:
        for path, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]+))?\)", page.read_text()):
            target = page.parent / path if path else page
            assert target.exists(), f"{page.name} -> {path}"
            assert not anchor or anchor in anchors(target), f"{page.name} -> {path}#{anchor}"


def anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def commands(beginning):
    """Commands of all pages that begin so: indented lines, without what follows as a remark, and
    those between backticks.
    """
    line = re.compile(
        rf"^ {{4,}}(?:sudo |until )?({beginning} .*?)(?:;.*|  +.*|  # .*)?$", re.MULTILINE
    )
    inline = re.compile(rf"`({beginning} [^`]*)`")
    pages = [(page.name, page.read_text()) for page in PAGES]
    found = [
        (name, command)
        for name, text in pages
        for command in [*line.findall(text), *inline.findall(text)]
    ]
    return [(name, command) for name, command in found if "..." not in command]


@pytest.mark.parametrize(
    ("page", "line"), commands("tfdist (?:run|check|plan)"), ids=lambda value: value
)
def test_our_commands_have_these_options(page, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pathlib.Path("hosts").write_text("a slots=4\n")
    command, *words = shlex.split(line)[1:]
    if command == "run":
        result = CliRunner().invoke(app, ["run", "--dry-run", *words])
        assert result.exit_code == 0, result.output
    else:
        known = CliRunner(env={"COLUMNS": "200"}).invoke(app, [command, "--help"]).output
        assert not [word for word in words if word.startswith("-") and word not in known]


def test_other_commands_name_what_is_there():
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for page, line in commands("make"):
        assert line.split()[1] in targets, f"{page}: {line}"
    for page, line in commands("(?:python|docker|kubectl|sbatch)"):
        for file in re.findall(r"(?:examples|benchmarks|docker)/[\w./]+", line):
            assert (ROOT / file).exists(), f"{page}: {line}"


def test_each_benchmark_has_its_place_and_its_results():
    page = (ROOT / "docs" / "benchmarks.md").read_text()
    scripts = {path.stem for path in (ROOT / "benchmarks").glob("*.py")} - {
        "all",
        "common",
        "hosts",
    }
    assert set(re.findall(r"(\w+)\.py", page)) >= scripts
    assert {path.stem for path in (ROOT / "benchmarks" / "results").glob("*.json")} == scripts


def test_figures_are_the_stored_results():
    assert figures.refreshed(FIGURE_PAGES) == FIGURE_PAGES, "run `python -m tools.figures`"
    for pattern, stale in (
        (r"(<!-- figures:.*\n)(\|.*\n)+", r"\1| stale |\n"),
        (r"\d<!--", "7<!--"),
    ):
        pages = {page: re.sub(pattern, stale, text) for page, text in FIGURE_PAGES.items()}
        assert pages != FIGURE_PAGES
        assert figures.refreshed(pages) == FIGURE_PAGES


def test_missing_unknown_and_misplaced_markers_are_refused():
    for old, new, message in (
        ("<!-- figures:fit -->", "", "must mark"),
        ("<!--fit.jax-->", "", "must mark"),
        ("<!--fit.jax-->", "<!--fit.jax--> 0<!--fit.unknown-->", "fit.unknown"),
        ("<!--fit.jax-->", "x<!--fit.jax-->", "follow a number"),
    ):
        with pytest.raises(ValueError, match=message):
            figures.refreshed({page: text.replace(old, new) for page, text in FIGURE_PAGES.items()})


def test_results_that_the_benchmark_page_states_in_words():
    parts = stored("preemption")["parts"]
    cases = stored("memory")["cases"]
    for launcher in ("tensorflow", "horovodrun", "mpirun"):
        assert parts[launcher]["steps_lost"] == parts[launcher]["largest_weight_difference"] == 0
    assert not any(case["left"] for case in parts["orphans"].values())
    assert not cases["limit, 24 x 2048, adam, replicated, 4 ranks"]["trains"]
    assert cases["limit, 24 x 2048, adam, shard_weights, 4 ranks"]["trains"]
    assert all(network["order"] > 0.99 for network in stored("backward")["networks"].values())
    state = stored("layerwise")["Adam"]["slots_bytes"]
    assert state["plain"] == 2 * state["sharded"]


def test_each_paper_is_named_where_its_rule_is():
    papers = re.findall(
        r"^- (.*?): (.*)", (ROOT / "docs" / "algorithms.md").read_text(), re.MULTILINE
    )
    rows = [
        (paper, file) for paper, links in papers for file in re.findall(r"\]\(\.\./(.*?)\)", links)
    ]
    assert len(rows) > 25
    for paper, file in rows:
        text = (ROOT / file).read_text()
        number = re.search(r"arXiv ([\d.]+)", paper)
        assert (number.group(1) if number else paper.split(",")[0].split(" ")[0]) in " ".join(
            text.split()
        ), f"{paper}: {file}"


@pytest.mark.parametrize("module", ["callbacks", "optimizers", "pipeline", "sync"])
def test_what_is_public_is_in_the_reference(module):
    listed = (ROOT / "docs" / "api.md").read_text()
    package = getattr(tfdist, module)
    for name in getattr(package, "__all__", vars(package)):
        if name[0].isupper() and name != "Any":
            assert re.search(rf":: tfdist\.{module}\.(\w+\.)?{name}$", listed, re.MULTILINE), name


def test_there_is_something_to_run():
    assert BLOCKS
