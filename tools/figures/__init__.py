"""Generates the tables of the benchmark pages from benchmarks/results: `python -m tools.figures`.

Each table follows a `<!-- figures:NAME -->` comment, and comes from the function NAME in one of
this package's modules.
"""

import re

from tools.figures import (
    accuracy,
    asynchronous,
    checkpoint_overhead,
    everyday,
    gpu_cost,
    horovod_calls,
    input_work,
    records,
    report,
    scaling,
    step_costs,
    tables,
)

PAGE = tables.ROOT / "docs" / "reference" / "benchmarks.md"
ACCURACY_PAGE = PAGE.with_name("accuracy.md")
README = tables.ROOT / "README.md"
TABLE = re.compile(r"^<!-- figures:(\w+) -->\n(?:\|.*\n)*", re.MULTILINE)


def refresh(text: str) -> str:
    """Returns the speed page's text with its tables regenerated."""
    rows = {
        "environments": tables.environments(),
        "storage_s3": tables.storage_s3(),
    }
    single = (
        gpu_cost.gpu_cost,
        asynchronous.asynchronous_throughput,
        asynchronous.asynchronous_gpus,
        input_work.python_input,
        checkpoint_overhead.checkpoint_overhead,
        horovod_calls.horovod_calls,
    )
    for table in (*tables.TABLES, *everyday.TABLES, *step_costs.TABLES, *single):
        rows[table.__name__] = table(tables.stored(table.__name__))
    for table in (input_work.input_work, input_work.input_scaling):
        rows[table.__name__] = table(tables.stored("input_work"))
    for table in records.TABLES:
        rows[table.__name__] = table(tables.stored("records"))
    for table in report.TABLES:
        rows[table.__name__] = table(tables.stored("report"))
    for table in (gpu_cost.gpu_step, gpu_cost.gpu_first_step, gpu_cost.gpu_hosts):
        rows[table.__name__] = table(gpu_cost.of_this_version(tables.stored("gpu_cost")))
    for table in scaling.TABLES:
        rows[table.__name__] = table(scaling.stored())
    return _replace_tables(text, rows)


def refresh_accuracy(text: str) -> str:
    """Returns the accuracy page's text with its tables regenerated."""
    rows = {table.__name__: table(tables.stored("accuracy")) for table in accuracy.TABLES}
    rows["recipe_dgc"] = accuracy.recipe_dgc(tables.stored("recipe_accuracy"))
    rows["sparse_gradients_long"] = accuracy.sparse_gradients(tables.stored("dgc_accuracy"))
    for table in (
        accuracy.batch_norm_accuracy,
        accuracy.recipe_accuracy,
        input_work.input_accuracy,
        asynchronous.asynchronous_accuracy,
        tables.pipeline_depth,
    ):
        rows[table.__name__] = table(tables.stored(table.__name__))
    return _replace_tables(text, rows)


def refresh_readme(text: str) -> str:
    """Returns the README's text with its one table regenerated."""
    table = scaling.scaling_throughput
    return TABLE.sub(_format_table(table.__name__, table(scaling.stored())), text)


def _replace_tables(text: str, rows: dict[str, tables.Rows]) -> str:
    unmatched = set(TABLE.findall(text)) ^ set(rows)
    if unmatched:
        raise ValueError(
            "The page must mark exactly what tools/figures generates. Add or remove "
            f"{sorted(unmatched)}."
        )
    return TABLE.sub(lambda match: _format_table(match[1], rows[match[1]]), text)


def _format_table(name: str, rows: tables.Rows) -> str:
    header, *body = rows
    if not body:
        return f"<!-- figures:{name} -->\n"
    lines = [f"<!-- figures:{name} -->", _format_row(header), "|---" * len(header) + "|"]
    lines.extend(_format_row(row) for row in body)
    return "\n".join(lines) + "\n"


def _format_row(cells: list[str]) -> str:
    return "".join(f"| {cell} " if cell else "| " for cell in cells) + "|"
