"""Generate a Markdown model card from a run folder.

Fields that the folder cannot supply, such as the intended use, are marked as not stated.

Source: Mitchell et al., "Model Cards for Model Reporting", arXiv:1810.03993.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

from hansa.artifacts import metric_series, model_file
from hansa.artifacts.assessment_text import describe_assessment
from hansa.artifacts.metric_text import format_metric
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.config.source_strings import Source
from hansa.core.assessment import Assessment
from hansa.core.escaping import printable
from hansa.core.folder_digests import hash_file
from hansa.core.metric_names import has_split, parse_metric_name, strip_split
from hansa.core.params import Params
from hansa.core.patterns.progress import drop_hidden_spread
from hansa.core.plurals import format_count
from hansa.errors import ConfigError
from hansa.reporting import facts, quality
from hansa.reporting.assessments import list_assessments
from hansa.reporting.headline import describe_split
from hansa.reporting.lineage import describe_signature
from hansa.reporting.model_quality import explain_headline

_NOT_STATED: Final = "Not stated. Fill this in before you share the model."
_HOLDS_HISTOGRAMS: Final = (
    "The model file holds each column's histogram over the training rows, so whoever gets the file can read it. Two"
    " models whose rows differ by a few people can therefore reveal those people's values and outcomes."
)
_MAX_PROSE: Final = 4000
_FOLDERS: Final = re.compile(r"[^:=&?]*[/\\]")
"""Matches the directory part of a data source, which could leak a user or project name from the training machine."""
_MAX_LISTED_PARTIES: Final = 20
_YAML_ESCAPES: Final = str.maketrans({'"': "", "\\": "", "\n": " "})
"""Removes the characters that could end a quoted YAML string early."""


def model_card(run: SavedRun, license: str = "") -> str:
    """Render the model card of a run.

    Args:
        run: a run that has a model.
        license: the SPDX identifier of the model's license; if empty, the card marks it as not stated.

    Raises:
        ConfigError: the run has no model.
    """
    params = run.params
    front_matter = {"license": license or "unknown", "library_name": "hansa", "tags": ["federated-learning"]}
    front_lines = [f"{name}: {_format_yaml(value)}" for name, value in front_matter.items()]

    parts = [
        "\n".join(["---", *front_lines, "---"]),
        f"# {_escape_markdown(run.name)}",
        f"A model of {params.size:,} parameters, trained by federated learning{_describe_party_count(run)}.",
        _section("Intended use", [_NOT_STATED]),
        _section("Inputs and outputs", _render_signature(run, params)),
        _section("Results", _render_results(run)),
        _section("Data", [*_render_data(run), "Description of the data and the population: not stated."]),
        _section("Privacy", _render_privacy(run)),
        _section("Lineage", _render_lineage(run, params)),
        _section("Limitations", _render_limitations(run)),
        _section("License", [license or _NOT_STATED]),
    ]
    return "\n\n".join(part for part in parts if part) + "\n"


def _format_yaml(value: object) -> str:
    """Return a value of the front matter as a YAML list or quoted string."""
    if isinstance(value, list):
        return f"[{', '.join(map(str, value))}]"
    return f'"{str(value).translate(_YAML_ESCAPES)}"'


def _escape_markdown(value: object, limit: int = 500) -> str:
    """Escape a value so that Markdown renders it literally, with no markup, links or HTML."""
    escaped = re.sub(r"([\\`*_{}\[\]<>#|!~&@$])", r"\\\1", printable(str(value), limit))

    # Renderers also turn bare addresses into links.
    escaped = escaped.replace("://", "\\://")
    return re.sub(r"(?i)\b(www)\.", r"\1\.", escaped)


def _section(title: str, lines: Iterable[str]) -> str:
    """Return a section of the lines that are not empty; nothing if all are."""
    body = "\n".join(line for line in lines if line)
    return f"## {title}\n\n{body.rstrip()}" if body else ""


def _describe_party_count(run: SavedRun) -> str:
    """Return the clause that counts the parties: the contributors, unless DP hides who they are, or else all."""
    count: float | None = None
    if not _hides_participation(run):
        count = len(facts.list_contributors(run) or ())
    count = count or run.number("parties")

    if not count:
        return ""
    return f" among {format_count(count, 'site')}"


def _hides_participation(run: SavedRun) -> bool:
    """Return whether the run's DP guarantee also covers who took part, which the card must then not reveal."""
    statement = run.statement
    return statement is not None and statement.hides_participation


def _render_signature(run: SavedRun, params: Params) -> list[str]:
    """Return the list of the model's inputs and outputs."""
    try:
        signature = run.signature
    except ConfigError:  # the folder has no features.json, and its data has changed
        return []

    rows = describe_signature(signature, params.layout.bends)
    return [f"- {label}: {_escape_markdown(value, _MAX_PROSE)}" for label, value in rows.items()]


def _render_results(run: SavedRun) -> list[str]:
    """Return the model's assessments, and then the metrics that they do not state."""
    assessments = list_assessments(run)
    if not assessments:
        return _tabulate_metrics(run, assessments) or ["No test results were recorded."]

    first, *others = assessments
    lines = describe_assessment(first, quality.read_classes(run))
    lines += [line for other in others for line in quality.describe_further(other, first)]
    paragraphs = [*(f"{line}." for line in lines), " ".join(explain_headline(run, first))]
    return [*(f"{_escape_markdown(text)}\n" for text in paragraphs if text), *_tabulate_metrics(run, assessments)]


def _tabulate_metrics(run: SavedRun, assessments: Sequence[Assessment]) -> list[str]:
    """Return the table of the final metrics, without the training metrics and the means over parties."""
    stated = quality.list_assessed_metrics(assessments, run.metrics)
    if assessments and quality.has_short_summary(run):
        stated |= quality.list_replaced_metrics(run.metrics)

    metrics = {
        name: finite(value)
        for name, value in drop_hidden_spread(run.metrics).items()
        if metric_series.is_quality_metric(name, declared=run.declared_metrics)
    }

    rows = []
    for name, value in metrics.items():
        parsed = parse_metric_name(name)
        if value is None or name in stated or parsed.split == "train" or parsed.statistic == "mean":
            continue
        metric = strip_split(name)
        label = _escape_markdown(metric.replace("_", " "))
        measured = describe_split(name) + quality.qualify_site_mean(name, assessments)
        rows.append(f"| {label} | {measured} | {format_metric(metric, value, run.declared_metrics)} |")
    if not rows:
        return []

    has_distribution = any(parse_metric_name(name).is_spread for name in metrics)
    caveat = "" if has_distribution else "\nPer-site results were not recorded."
    return ["| metric | measured | value |", "|---|---|---|", *rows, caveat]


def _render_data(run: SavedRun) -> list[str]:
    """Return the paragraphs that name the data's source and the parties."""
    lines = []

    # A Hugging Face id is owner/name, not a local path.
    sources = map(Source.parse, facts.list_datasets(run))
    names = [source.text if source.scheme == "hf" else _FOLDERS.sub("", source.text) for source in sources]
    is_simulated = run.virtual
    source = ", ".join(names) if is_simulated and names else facts.describe_data(run)
    if source:
        lines.append(f"Source: {_escape_markdown(source)}.\n")

    versions = facts.describe_data_versions(run)
    if versions and not _hides_participation(run):
        lines.append(f"Data versions: {_escape_markdown(versions)}.\n")

    contributors = facts.list_contributors(run)
    joined = [name for name, absence_reason in run.table("members").items() if not absence_reason]
    members = contributors or joined

    # Client-level DP protects participation, which a list of names would reveal.
    if members and not _hides_participation(run):
        label = "Sites" if contributors else "Sites that joined the run"
        listed = ", ".join(_escape_markdown(facts.name_party(run, name)) for name in members[:_MAX_LISTED_PARTIES])
        if len(members) > _MAX_LISTED_PARTIES:
            listed += " and others"
        lines.append(f"{label}: {listed}.\n")

    return lines


def _render_privacy(run: SavedRun) -> list[str]:
    """Return the privacy guarantees, the epsilon that was spent, and the effect of each protection."""
    statement = run.statement
    if statement is None:
        return ["Not recorded."]

    exposure = facts.summarize_exposure(run)
    lines = [f"{_escape_markdown(exposure, _MAX_PROSE)}\n"] if exposure else []
    if statement.settings.get("protocol", {}).get("propose_trees"):
        lines.append(f"{_HOLDS_HISTOGRAMS}\n")

    # A model that derives from earlier runs has guarantees that compose theirs with this run's.
    composed = statement.model_guarantees
    lines += [f"Guarantee of the model: {_escape_markdown(guarantee, _MAX_PROSE)}.\n" for guarantee in composed]

    label = "Guarantee of this run alone" if composed else "Guarantee"
    lines.append(f"{label}: {_escape_markdown(statement.own_guarantee, _MAX_PROSE)}.")

    epsilons = [value for _, value in metric_series.series(run.records, "epsilon") if value is not None]
    if epsilons:
        spender = "this run alone" if composed else "the training"
        scope = f" {statement.budget_scope}".rstrip()
        lines.append(f"Epsilon that {spender} spent: {epsilons[-1]:.3g}{scope}.")

    rating = statement.rating
    lines += [f"\n**Warning:** {_escape_markdown(warning)}\n" for warning in rating.warnings]
    for condition in rating.conditions:
        if condition not in statement.own_guarantee:
            lines.append(f"The guarantee assumes that {_escape_markdown(condition, _MAX_PROSE)}.")

    lines += [f"- {_escape_markdown(effect)}" for effect in facts.list_stage_effects(run)]
    return lines


def _render_lineage(run: SavedRun, params: Params) -> list[str]:
    """Return the list of what identifies the model, its run and the runs from which it derives."""
    statement = run.statement
    packages = dict(run.environment.get("packages") or {})
    software_label = "software" if run.virtual else "software at the hub"
    entries: dict[str, Any] = {
        "plan digest": run.status.get("digest"),
        "SHA-256 of `model.safetensors`": hash_file(run.folder / model_file.FILE),
        "method": None if statement is None else statement.method,
        "model": None if statement is None else statement.model,
        "tensors": len(params.layout.names),
        "rounds": max((record.round for record in run.records), default=None),
        "run": run.table("settings").get("run"),
        software_label: ", ".join(f"{name} {version}" for name, version in packages.items()),
    }

    lines = [f"- {name}: {_escape_markdown(value)}" for name, value in entries.items() if value]
    if statement is not None:
        lines += [f"- derived from: {_escape_markdown(ancestor.describe())}" for ancestor in statement.ancestors]
    return lines


def _render_limitations(run: SavedRun) -> list[str]:
    """Return the caveats that follow from how the run went."""
    caveats = []
    status = str(run.status.get("status") or "unknown")
    if status != "completed":
        caveats.append(f"The run's status is {status}; the model is from its last round.")

    has_party_metrics = has_split(run.metrics, "party")
    if has_party_metrics and facts.get_kind(run).layout == "decentralized":
        caveats.append("Each peer was evaluated with its own model; this file holds one peer's.")

    simulated = "The sites were simulated on one machine." if run.virtual else ""
    if run.secure_sum_emulation:
        simulated += " Secure aggregation was emulated without cryptography."
    return [" ".join(caveats), simulated, "Known failure modes and affected groups: not stated."]
