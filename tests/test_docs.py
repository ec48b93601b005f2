"""Code in README and docs runs."""

import pathlib
import re
import shlex

import keras
import pytest
import tensorflow as tf
from typer.testing import CliRunner

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.steps import reports_of
from tfdist._compat.keras_version import KERAS_3
from tfdist.cli.app import app
from tfdist.errors import RankMismatchError
from tools import figures

ROOT = pathlib.Path(__file__).parent.parent
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
GUIDE_FOLDERS = ("launching", "training", "throughput", "scaling", "fault_tolerance")
GUIDES = [
    page for page in PAGES if page.parent.name in GUIDE_FOLDERS or page.name == "quick_start.md"
]
# These two guides are about commands and options, and have no script.
TASKS = [page for page in GUIDES if page.name not in ("gpus.md", "performance.md")]
# What a page's first script must learn: a point less than the page says, if it gives a figure.
ACCURACY = {"quick_start.md": 0.975, "large_batch.md": 0.975}
BLOCKS = [
    (page.name, block)
    for page in PAGES
    for block in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
]


def read_page(name):
    (page,) = [page for page in PAGES if page.name == name]
    return page.read_text()


def first_block(page):
    return next(block for name, block in BLOCKS if name == page)


@pytest.mark.slow(except_for=["large_models.md0"])
@pytest.mark.parametrize(("page", "block"), BLOCKS, ids=[page for page, _ in BLOCKS])
def test_block_runs(page, block, tmp_path, monkeypatch):
    if "PyDataset" in block and not hasattr(keras.utils, "PyDataset"):
        pytest.skip("Keras 2 calls it Sequence")
    if re.search(r"^import (mlflow|wandb|optuna|keras_tuner)", block, re.MULTILINE):
        pytest.skip("tests/integration/trackers.py runs it, without a network")
    if page == "keras_hub.md":
        pytest.skip("tests/hub/test_scripts.py runs it, without the download")
    monkeypatch.chdir(tmp_path)
    keras.utils.set_random_seed(0)
    names = {"__name__": page}
    try:
        exec(compile(block, page, "exec"), names)
    finally:
        tf.distribute.experimental_set_strategy(None)
        keras.mixed_precision.set_global_policy("float32")
    if page in ACCURACY and block == first_block(page):
        assert names["model"].history.history["val_accuracy"][-1] > ACCURACY[page]


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(3, launcher="tensorflow", lost=(2,)))
def test_the_elastic_example_finishes_without_its_killed_rank():
    names = {"__name__": "elastic"}
    exec(first_block("elastic.md"), names)
    assert names["strategy"].size == 2
    # Three epochs of eight steps: none was lost or applied twice.
    assert int(names["model"].optimizer.iterations.numpy()) == 24


@pytest.mark.slow
@on_ranks(Layout(2, launcher="tensorflow"))
def test_the_troubleshooting_example_raises_on_both_ranks():
    with pytest.raises(RankMismatchError):
        exec(first_block("troubleshooting.md"), {"__name__": "troubleshooting"})


@pytest.mark.slow
@on_ranks(Layout(2, launcher="horovod"))
def test_the_example_with_lars_and_mixed_precision_learns():
    keras.utils.set_random_seed(0)
    names = {"__name__": "train"}
    blocks = [block for page, block in BLOCKS if page == "large_batch.md"]
    exec(next(block for block in blocks if "trust_coefficient=0.1)" in block), names)
    assert names["model"].history.history["val_accuracy"][-1] > ACCURACY["large_batch.md"]


@pytest.mark.slow
@on_ranks(Layout(2, launcher="tensorflow"))
def test_the_partitioning_example_gathers_what_its_page_says():
    exec(compile(first_block("partitioning.md"), "train.py", "exec"), {"__name__": "train"})
    report = reports_of(tf.distribute.get_strategy())[-1]
    assert report.sharded_fraction == 1
    page = read_page("partitioning.md")
    assert report.gathers == re.findall(r"train_step gathers (.*)\.", page)


@pytest.mark.parametrize("page", TASKS, ids=lambda page: page.name)
def test_a_task_begins_with_a_script(page):
    lead, fence, _ = page.read_text().partition("```python")
    assert fence
    assert not re.search(r"^(## |\| |1\. )", lead, re.MULTILINE), (
        "a section, table or list stands before the script"
    )


def test_links_between_pages_lead_somewhere():
    for page in [*PAGES, *ROOT.glob("*.md"), ROOT / "examples" / "README.md"]:
        for path, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]+))?\)", page.read_text()):
            target = page.parent / path if path else page
            assert target.exists(), f"{page.name} -> {path}"
            assert not anchor or anchor in anchors(target), f"{page.name} -> {path}#{anchor}"


def test_the_index_lists_every_page():
    for page in ROOT.glob("docs/*/*.md"):
        name = f"{page.parent.name}/{page.stem}"
        assert name in read_page("index.md").splitlines()


def test_the_architecture_page_opens_with_every_package():
    lead = read_page("architecture.md").partition("\n## ")[0]
    packages = {path.parent.name for path in ROOT.glob("tfdist/*/__init__.py")} | {"callbacks"}
    table = "\n".join(re.findall(r"^\|.*?\|(.*)", lead, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", table)) == packages


def test_every_example_is_in_the_index():
    index = (ROOT / "examples" / "README.md").read_text()
    for script in ROOT.glob("examples/*.py"):
        assert f"({script.name})" in index


def anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def commands(beginning):
    """Returns the indented and inline commands with this beginning, without trailing remarks."""
    line = re.compile(
        rf"^ {{4,}}(?:sudo |until )?({beginning} .*?)(?:;.*|  +.*|  # .*)?$", re.MULTILINE
    )
    inline = re.compile(rf"`({beginning} [^`]*)`")
    pages = [(page.name, page.read_text()) for page in PAGES]
    matches = []
    for name, text in pages:
        for command in [*line.findall(text), *inline.findall(text)]:
            if "..." not in command:
                matches.append((name, command))
    return matches


@pytest.mark.parametrize(
    ("page", "line"), commands("tfdist (?:run|check|plan)"), ids=lambda value: value
)
def test_our_commands_have_these_options(page, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("HF_TOKEN", "AWS_REGION"):  # `-x` refuses a variable that is not set
        monkeypatch.setenv(name, "example")
    pathlib.Path("hosts").write_text("a slots=4\n")
    command, *arguments = shlex.split(line)[1:]
    if command == "run":
        result = CliRunner().invoke(app, ["run", "--dry-run", *arguments])
        assert result.exit_code == 0, result.output
    else:
        known = CliRunner(env={"COLUMNS": "200"}).invoke(app, [command, "--help"]).output
        assert not [name for name in arguments if name.startswith("-") and name not in known]


def test_other_commands_name_what_is_there():
    rules = (ROOT / "Makefile").read_text() + (ROOT / "tools" / "aliases.mk").read_text()
    targets = " ".join(re.findall(r"^([a-z.][a-z /-]*):", rules, re.MULTILINE)).split()
    for page, line in commands("make"):
        assert line.split()[1] in targets, f"{page}: {line}"
    for page, line in commands("(?:python|docker|kubectl|sbatch)"):
        for file in re.findall(r"(?:examples|benchmarks|docker)/[\w./]+", line):
            assert (ROOT / file).exists(), f"{page}: {line}"


def test_the_benchmark_pages_name_exactly_the_scripts_that_exist():
    pages = figures.PAGE.read_text() + figures.ACCURACY_PAGE.read_text()
    documented = set(re.findall(r"(?:`|benchmarks/)(\w+)\.py", pages))
    scripts = {path.stem for path in (ROOT / "benchmarks").glob("*.py")}
    assert documented == scripts - {"all", "common", "hosts"}


def test_the_table_of_the_readme_is_current():
    page = figures.README.read_text()
    stale, count = figures.TABLE.subn("<!-- figures:stale -->\n", page)
    assert count == 1
    assert figures.refresh_readme(stale) == page, "run `python -m tools.figures`"


@pytest.mark.parametrize(
    ("path", "refresh"),
    [(figures.PAGE, figures.refresh), (figures.ACCURACY_PAGE, figures.refresh_accuracy)],
    ids=["speed", "accuracy"],
)
def test_generated_tables_are_current(path, refresh):
    page = path.read_text()
    stale = re.sub(r"(<!-- figures:.*\n)(\|.*\n)+", r"\1| stale |\n", page)
    assert stale != page
    assert refresh(stale) == page, "run `python -m tools.figures`"


@pytest.mark.parametrize("marker", ["", "<!-- figures:scaling -->\n<!-- figures:unknown -->"])
def test_missing_and_unknown_table_markers_are_refused(marker):
    page = figures.PAGE.read_text().replace("<!-- figures:scaling -->", marker)
    with pytest.raises(ValueError, match="must mark"):
        figures.refresh(page)


def test_the_throughput_table_takes_a_peers_faster_setting_and_one_kind_of_launch():
    def compared(peer, time_s, launch):
        return {peer: {"launch": launch, "times_s": {peer: [time_s], "tfdist": [1.0]}}}

    steps = {
        "mlp": compared("ddp", 4.0, "pinned"),
        "lstm": compared("keras-torch", 3.0, "default")
        | compared("keras-torch-compiled", 2.0, "default"),
    }
    header, *rows = figures.scaling.scaling_throughput({"step": steps})
    assert header[1:] == ["Keras on PyTorch, best of eager and compiled"]
    assert rows[-2:] == [["MLP", ""], ["LSTM (held out)", "2.00 (2.00 to 2.00)"]]


def test_each_paper_is_named_where_its_rule_is():
    papers = re.findall(r"^- (.*?): (.*)", read_page("algorithms.md"), re.MULTILINE)
    rows = [
        (paper, file)
        for paper, links in papers
        for file in re.findall(r"\]\(\.\./\.\./(.*?)\)", links)
    ]
    assert rows
    for paper, file in rows:
        text = (ROOT / file).read_text()
        number = re.search(r"arXiv ([\d.]+)", paper)
        assert (number.group(1) if number else paper.split(",")[0].split(" ")[0]) in " ".join(
            text.split()
        ), f"{paper}: {file}"


@pytest.mark.parametrize("module", ["callbacks", "optimizers", "pipeline", "sync"])
def test_what_is_public_is_in_the_reference(module):
    listed = read_page("api.md")
    package = getattr(tfdist, module)
    for name in getattr(package, "__all__", vars(package)):
        if name[0].isupper() and name != "Any":
            assert re.search(rf":: tfdist\.{module}\.(\w+\.)?{name}$", listed, re.MULTILINE), name


def public_signatures():
    """Returns the arguments of each public name, with their defaults as the manual spells them."""
    interface = (ROOT / "tests" / "interface.txt").read_text().replace("'", '"')
    entries = re.findall(r"^tfdist\.([\w.]+)(?:\((.*)\))?$", interface, re.MULTILINE)
    return [(path.rpartition(".")[2], arguments.split(", ")) for path, arguments in entries]


def test_the_reference_describes_each_name_without_sphinx():
    page = read_page("api.md")
    text = re.sub(r"```.*?```", "", page, flags=re.DOTALL)
    for name, _ in public_signatures():
        assert re.search(rf"[`.]{name}[`(]", text), name


def test_the_reference_shows_real_arguments_and_defaults():
    page = read_page("api.md")
    signatures = dict(public_signatures())
    rows = re.findall(r"^\| \[`(?:\w+\.)?(\w+)`\]\S+ \| `(.*?)`", page, re.MULTILINE)
    assert rows
    for name, arguments in rows:
        assert set(arguments.split(", ")) <= {*signatures[name], "..."}, name

    options = re.findall(r"^\| `(\w+=.*?)` \|", page, re.MULTILINE)
    assert {*options, "*"} == set(signatures["HierarchicalStrategy"])


def test_the_table_of_tested_features_names_tests_that_exist():
    page = read_page("tested.md").partition("## Python versions")[0]
    rows = re.findall(r"^\| (.*) \|$", page, re.MULTILINE)
    assert rows
    for row in rows:
        feature, cpus, gpus, hosts, _ = row.split(" | ")
        for folder, cell in (("tests", cpus), ("tests/gpu", gpus), ("tests", hosts)):
            for path in re.findall(r"`([\w./]+)`", cell):
                assert (ROOT / folder / path).exists(), f"{feature}: {path}"


def test_there_is_something_to_run():
    assert BLOCKS
