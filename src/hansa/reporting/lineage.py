"""The report section on a run's model files and their lineage."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from hansa.artifacts import model_file
from hansa.artifacts.prediction import read_schema
from hansa.artifacts.saved_run import SavedRun
from hansa.core.examples import has_index_names
from hansa.core.initial_model import SCHEME
from hansa.data.signature.signature import Signature
from hansa.errors import ConfigError
from hansa.reporting import facts
from hansa.reporting.html import count, paragraph, size
from hansa.reporting.svg_charts import text

_FILES: Final[Mapping[str, str]] = {model_file.FILE: "last round", model_file.BEST: "best round"}
_MAX_NAMES: Final = 50
_WHERE: Final = {
    "vertical": "The model is split: each party keeps the part for its own columns.",
    "decentralized": "Each peer keeps its own model. Run hansa fetch on its node to get it.",
    "horizontal": "No model is among these files: it is on the server's machine, or you may not fetch it.",
}


def read_signature(run: SavedRun) -> Signature | None:
    """Return the signature of the run's model artifact, without importing its learner; None if it is not recorded."""
    try:
        recorded = read_schema(run.folder) or run.status.get("signature")
        if recorded:
            return msgspec.convert(recorded, Signature)
        if run.models.get(model_file.FILE):
            return model_file.read_signature(run.folder / model_file.FILE)
        return None
    except (ConfigError, OSError, msgspec.ValidationError, UnicodeEncodeError):
        return None


def describe_signature(signature: Signature) -> dict[str, str]:
    """Return a model's inputs, outputs and preprocessing as labelled plain text."""

    def join(names: Sequence[object]) -> str:
        more = f" and {len(names) - _MAX_NAMES} more" * (len(names) > _MAX_NAMES)
        return ", ".join(map(str, names[:_MAX_NAMES])) + more

    columns = [] if has_index_names(signature.features) else signature.recipe.get("columns") or signature.features
    is_local = signature.withheld or "parties" in signature.recipe
    rows = {
        "Columns": join(columns),
        "Classes": join(signature.classes),
        "Shape of one example": "" if columns else " x ".join(map(str, signature.shape)),
        "Preprocessing": "not in the model file; each party must supply it" if is_local else "",
    }
    return {label: value for label, value in rows.items() if value}


def render_models(run: SavedRun, at: str = "") -> str:
    """Render links to the run's model files and their lineage; empty if there is neither.

    Args:
        run: the run.
        at: the run folder's URL, with a trailing slash; empty for a page stored in that folder.
    """
    files = "".join(
        f'<li><a href="{text(at + name)}" download>{name}</a>, {about}{f", {size(run.models[name])}" if run.models[name] else ""}</li>'
        for name, about in _FILES.items()
        if name in run.models
    )
    parameters = run.number("parameters")
    digest = run.status.get("digest")
    signature = read_signature(run) if files else None
    statement = run.statement
    kind = facts.get_kind(run)
    lineage = {
        **{name: text(value) for name, value in (describe_signature(signature) if signature else {}).items()},
        "Initialized from" if facts.has_started(run) else "Planned inputs": ", ".join(
            _describe_input(name, str(where), at) for name, where in run.table("inputs").items()
        ),
        "Derived from": text("; ".join(item.describe() for item in statement.ancestors)) if statement and files else "",
        "Parameters": text(f"{parameters:,.0f}") if parameters and files else "",
        "Trained for": text(count(max((record.round for record in run.records), default=0), "round")) if files else "",
        "Plan": text(digest) if digest and files else "",
    }
    listed = "".join(f"<dt>{name}</dt><dd>{value}</dd>" for name, value in lineage.items() if value)
    where = ""
    if not files and kind.output == "model" and facts.get_status(run) == "completed":
        where = _WHERE[kind.layout] if kind.layout == "vertical" or not run.virtual else ""

    return (f"<ul>{files}</ul>" if files else paragraph(where)) + (f'<dl class="asked">{listed}</dl>' if listed else "")


def _describe_input(name: str, where: str, at: str) -> str:
    """Describe a run input: an earlier run, linked when shown in the console, or a model file's digest."""
    if where.startswith(SCHEME):
        return f"the {text(name)} of a file, SHA-256 {text(where.removeprefix(SCHEME))}"
    shown = text(where) if not at else f'<a href="/runs/{quote(where, safe="", errors="replace")}">{text(where)}</a>'
    return f"the {text(name)} of {shown}"
