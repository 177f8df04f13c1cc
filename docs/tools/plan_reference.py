"""Generates the reference of plan files: the tables of a plan, and a page for each kind of component with every setting."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Collection, Iterator
from typing import Any

from docs.tools.docstrings import markdown
from hansa.config import catalog, registry, schema
from hansa.config.settings import REQUIRED, parse_descriptions, settings
from hansa.config.source_strings import TABLE_SCHEMES
from hansa.config.stability import find_evidence
from hansa.data.readers.formats.table_sources import csv
from hansa.data.readers.shared_options import parse_table_options
from hansa.deployment.placement import Deployment
from hansa.plan import DataSpec, preparation
from hansa.search import Grid, Search
from hansa.simulation import Simulation

GROUPS = {
    "stages": ("Aggregation stages", "`[[aggregation]]`"),
    "learners": ("Learners", "`[learner]`"),
    "sources": ("Data sources", "the scheme of `[data] source`, with the settings after a `?` or in `options`"),
    "partitioners": ("Partitioners", "`[data] partition`"),
    "samplings": ("Client sampling", "`[protocol] sampling`"),
    "topologies": ("Topologies", "`[protocol] topology`"),
    "queries": ("Analytics queries", "`[protocol] query`"),
    "attacks": ("Attacks", "`[[attack]]`"),
}
"""The title of each registry group's page, and where a plan names its entries."""

INTRODUCTION = """\
# Plan file

A plan is a TOML file, or the equal Python value. A table selects a component by `name`, and its other keys are that component's settings. None is `{ none = true }`.

| Key | Content | In the digest |
|---|---|---|
| `starter` | Marks a linear model that `hansa init` chose, so that `--set` with a setting of trees selects trees | no |
| `seed` | The seed of all public randomness | yes |
| `published_constructions_only` | Selects [published constructions](cryptographic-constructions.md), and rejects the plan if it needs another | yes |
| `[protocol]` | One of the [protocols](protocols/index.md) | yes |
| `[learner]` | One of the [learners](components/learners.md), if the protocol trains a model | yes |
| `[[aggregation]]` | The [stages](components/stages.md) of the pipeline, in order; by default the weighted mean | yes |
| `[privacy]` | A [differential privacy budget](#privacy) | yes |
| `[inputs]` | Earlier runs or model files to start from, as `"run:NAME"` or `"file:PATH"` | yes |
| `[cohort]` | The [criteria](../analyse/cohorts.md#subset-rows-by-inclusion-and-exclusion-criteria) that a row must meet, as SQL conditions | yes |
| `[variables]` | [Derived columns](../analyse/cohorts.md#derive-and-recode-variables), as SQL expressions, recodings or bands | yes |
| `[labels]` | The [labels and units](../analyse/study.md#label-the-variables) of columns and variables in the report of an analysis | yes |
| `target`, `features` | [What a model predicts, and from what](../analyse/cohorts.md#train-on-a-study-cohort); by default as each site's source says | yes |
| `targets` | In place of `target`, [several findings](data-sources.md#several-findings) with one output each | yes |
| `optional_columns` | [Columns that some sites may lack](../analyse/cohorts.md#columns-that-some-sites-lack) | yes |
| `[embeddings]` | The [frozen backbone](data-sources.md#embedded-columns) of each column of image paths or texts, as `"hf:NAME"` | yes |
| `embed_whole` | Whether those backbones [read all of an image or a long text](data-sources.md#backbones), as they do by default | yes |
| `[preparation]` | [How each site's rows become examples](components/sources.md#options-of-all-tables) | yes |
| `[codebook]` | Categories, fill values and scales on which the parties' tables agree | yes |
| `name` | A label for the run | yes |
| `purpose` | Why the run is wanted, in at most 500 characters, for the owners and their audit logs | yes |
| `[data]` | The [data of a simulation](#data) | yes |
| `[simulation]` | [Settings of the simulator](#simulation) | no |
| `[[attack]]` | [Byzantine parties](components/attacks.md), in a simulation only | no |
| `[deployment]` | [Who takes part over a network](#deployment) | no |
| `[search]` | A [hyperparameter search](#search) | no |
| `[grid]` | An [experiment grid](#grid) | no |
| `defaults` | Accepted, and without effect | no |
"""


TABLE_OPTIONS = frozenset(inspect.signature(parse_table_options).parameters)
TABLE_OPTIONS_INTRODUCTION = """\
## Options of all tables

A plan can also set these in its `[preparation]` table, which applies at every node: {in_plans}.
Unless they are stated, `missing` and `standardize` follow from the learner. [File formats and data preparation](../data-sources.md) says how values are read."""


def render_settings(component: Any, omit: Collection[str] = ()) -> Iterator[str]:
    """Yield the table of a component's settings; nothing if it has none."""
    rows = [setting for setting in settings(component) if setting.name not in omit]
    if rows:
        yield from ("| Setting | Default | Description |", "|---|---|---|")
    for setting in rows:
        yield f"| `{setting.name}` | {render_default(setting.default)} | {_to_markdown(setting.about)} |"
    yield ""


def _to_markdown(description: str) -> str:
    without_roles = re.sub(r":\w+:`~?(?:[\w.]*\.)?(\w+)`", r"`\1`", description)
    return " ".join(without_roles.replace("``", "`").split())


def render_table_options() -> Iterator[str]:
    """Yield the section with the options that all table sources share."""
    in_plans = ", ".join(f"`{option}`" for option in preparation.OPTIONS)
    yield from (TABLE_OPTIONS_INTRODUCTION.format(in_plans=in_plans), "")

    csv_only = {setting.name for setting in settings(csv)} - TABLE_OPTIONS
    yield from render_settings(csv, omit=csv_only)


def render_source(scheme: str) -> Iterator[str]:
    """Yield what a source's location names, and the options that are its own."""
    source = registry.find("sources", scheme)
    location = parse_descriptions(source).get("rest")
    if scheme != "csv" and location == parse_descriptions(csv)["rest"]:
        location = "as for [`csv`](#csv)."
    if location:
        escaped = _to_markdown(location).replace("*", r"\*")
        yield from (f"Location: {escaped}", "")

    if scheme in TABLE_SCHEMES:
        yield from ("It takes the [options of all tables](#options-of-all-tables).", "")
        yield from render_settings(source, omit=TABLE_OPTIONS)
    else:
        yield from render_settings(source)


def render_default(default: Any) -> str:
    """Return a default as a plan would spell it."""
    if default is REQUIRED:
        return "required"
    if default is None:
        return "unset"
    return "`" + re.sub(r'"(\w+)": ', r"\1 = ", json.dumps(schema.write(default))) + "`"


def render_plan_file() -> str:
    """Return the page of a plan's top-level keys and fixed tables."""
    tables = {
        "privacy": registry.find("budgets", "privacy"),
        "data": DataSpec,
        "simulation": Simulation,
        "deployment": Deployment,
        "search": Search,
        "grid": Grid,
    }
    lines = [INTRODUCTION]
    for name, table in tables.items():
        lines += [f"## `[{name}]`", "", *render_settings(table)]
    return "\n".join(lines)


def render_group(group: str) -> str:
    """Return the page of a registry group, by family."""
    title, where = GROUPS[group]
    lines = [
        f"# {title}",
        "",
        f"A plan names these in {where}. `hansa list {group}` also shows those of installed packages.",
        "",
    ]
    if group == "sources":
        lines += render_table_options()

    previous = None
    for name, (family, summary) in catalog.describe(group).items():
        if family != previous:
            lines += [f"## {family}", ""]
        previous = family

        evidence = find_evidence(group, name)
        assert evidence is not None
        maturity = f"[Maturity](../maturity.md): {evidence.label}."
        lines += [f"### `{name}`", "", f"{summary}. {maturity}", ""]
        if group == "queries":
            query = registry.find(group, name)
            prose = (inspect.getdoc(query) or "").partition("\nArgs:")[0]
            body = prose.partition("\n\n")[2]
            lines += [f"In Python, this is `hansa.analytics.{query.__name__}`.", "", markdown(body), ""]
        lines += render_source(name) if group == "sources" else render_settings(registry.find(group, name))
    return "\n".join(lines)


def pages() -> dict[str, str]:
    """Return the Markdown of each page by its address."""
    return {
        "reference/plan-file.md": render_plan_file(),
        **{f"reference/components/{group}.md": render_group(group) for group in GROUPS},
    }


def navigation() -> list[dict[str, Any]]:
    """Return the entries of the reference section."""
    components = [{title: f"reference/components/{group}.md"} for group, (title, _) in GROUPS.items()]
    return [
        {"Plan file": "reference/plan-file.md"},
        {"Components": components},
    ]
