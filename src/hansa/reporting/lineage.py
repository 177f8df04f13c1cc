"""The report section on a run's model files and their lineage."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

import msgspec
from markupsafe import Markup

from hansa.artifacts import model_file
from hansa.artifacts.prediction import read_schema
from hansa.artifacts.saved_run import SavedRun
from hansa.core.examples import has_index_names
from hansa.core.initial_model import SCHEME
from hansa.core.model.bends import name_bends
from hansa.core.plurals import format_count
from hansa.core.study.embeddings import collapse_features, is_embedded_whole
from hansa.data.signature.signature import Signature
from hansa.errors import ConfigError, join_names
from hansa.presentation.html_blocks import definition_list, paragraph
from hansa.presentation.templating import render_macro
from hansa.reporting import facts
from hansa.reporting.units import size

_FILES: Final[Mapping[str, str]] = {model_file.FILE: "last round", model_file.BEST: "best round"}
_MAX_NAMES: Final = 50
_MODEL_LOCATIONS: Final = {
    "vertical": "The model is split: each site keeps the part for its own columns.",
    "decentralized": "Each peer keeps its own model. Run hansa fetch on its node to get it.",
    "horizontal": "No model is among these files: it is on the server's machine, or you may not fetch it.",
}
"""Where the model of a run without a model file is, by the run's layout."""


def read_signature(run: SavedRun) -> Signature | None:
    """Return the signature of the run's model artifact, without importing its learner; None if it is not recorded."""
    try:
        recorded = read_schema(run.folder) or run.status.get("signature")
        if recorded:
            return msgspec.convert(recorded, Signature)
        if run.models.get(model_file.FILE):
            return model_file.read_signature(run.folder / model_file.FILE)
        return None
    except ConfigError, OSError, msgspec.ValidationError, UnicodeEncodeError:
        return None


def describe_signature(signature: Signature, bends: Sequence[int] = ()) -> dict[str, str]:
    """Return a model's inputs, outputs and preprocessing as labelled plain text."""
    # Features that are merely numbered are described by their shape instead.
    columns: Sequence[object] = []
    embeddings = signature.recipe.get("embeddings", {})
    if not has_index_names(signature.features):
        columns = signature.recipe.get("columns") or signature.features

    rows = {
        "Columns": join_names(collapse_features(map(str, columns), embeddings), _MAX_NAMES),
        "Classes": join_names(map(str, signature.classes), _MAX_NAMES),
    }
    definitions = signature.recipe.get("variables", {}).get("definitions", ())
    rows["Variables"] = "; ".join(f"{name} = {text}" for name, text in definitions)
    if signature.features:
        rows["Bends"] = join_names(name_bends(signature.features, bends), _MAX_NAMES)
    extent = "" if is_embedded_whole(signature.recipe) else ", which may crop an image or cut a long text"
    rows["Embeddings"] = "; ".join(
        f"{name}: {entry['width']} features from {entry['backbone']}{extent}" for name, entry in embeddings.items()
    )
    if not columns:
        rows["Shape of one example"] = " x ".join(map(str, signature.shape))
    if signature.withheld or "parties" in signature.recipe:
        rows["Preprocessing"] = "not in the model file; each site must supply it"

    return {label: value for label, value in rows.items() if value}


def render_models(run: SavedRun, at: str = "") -> Markup:
    """Render the run's model files and their lineage; empty if there is neither.

    Args:
        run: the run.
        at: the run folder's URL, with a trailing slash; empty for a static page, which has no links.
    """
    files = {}
    for name, description in _FILES.items():
        if name in run.models:
            files[name] = f"{description}, {size(run.models[name])}" if run.models[name] else description

    html = render_macro("report/models.html", "downloads", at, files) if files else paragraph(_explain_absence(run))
    return html + definition_list(_describe_lineage(run, at, has_model=bool(files)))


def _explain_absence(run: SavedRun) -> str:
    """Return where the model of a completed training is, given that the folder has none."""
    kind = facts.get_kind(run)
    if kind.output != "model" or facts.get_status(run) != "completed":
        return ""
    if kind.layout == "vertical" or not run.virtual:
        return _MODEL_LOCATIONS[kind.layout]
    return ""


def _describe_lineage(run: SavedRun, folder_url: str, has_model: bool) -> dict[str, str]:
    """Return each fact by its label. A run without a model file has only its inputs."""
    inputs_label = "Initialized from" if facts.has_started(run) else "Planned inputs"
    if facts.get_kind(run) == facts.EVALUATION:
        inputs_label = "Evaluates"
    sources = [_describe_input(name, str(reference), folder_url) for name, reference in run.table("inputs").items()]
    inputs = render_macro("report/models.html", "inputs", sources)
    if not has_model:
        return {inputs_label: inputs}

    signature = read_signature(run)
    lineage = describe_signature(signature) if signature else {}
    lineage[inputs_label] = inputs
    if run.statement:
        lineage["Derived from"] = "; ".join(ancestor.describe() for ancestor in run.statement.ancestors)

    parameters = run.number("parameters")
    if parameters:
        lineage["Parameters"] = f"{parameters:,.0f}"
    lineage["Trained for"] = format_count(facts.count_rounds(run), "round")
    lineage["Plan"] = str(run.status.get("digest") or "")
    return lineage


def _describe_input(name: str, reference: str, folder_url: str) -> tuple[str, str, str]:
    """Return an input's name, source and URL. Only an earlier run has a URL, and only in the console."""
    if reference.startswith(SCHEME):
        return name, f"a file, SHA-256 {reference.removeprefix(SCHEME)}", ""

    url = "/runs/" + quote(reference, safe="", errors="replace") if folder_url else ""
    return name, reference, url
