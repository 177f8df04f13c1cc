"""Generates the tables of "Choose a learner" from the learners' capabilities, so that they cannot go stale.

A learner supports an algorithm if the comparison that checks a plan before round 1 finds no error.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Any, Final

import hansa as hs
from hansa.config import registry
from hansa.core.capabilities.checks import compare_components
from hansa.core.capabilities.lookup import get_capabilities
from hansa.core.site import uses_site

MARKER: Final = "<!-- generated: the learners' capabilities -->\n"
ALGORITHMS: Final = (
    "fedavg",
    "fedadam",
    "fedprox",
    "scaffold",
    "feddyn",
    "fednova",
    "fedper",
    "fedrep",
    "ditto",
    "fedsgd",
    "moon",
    "fedsam",
)
"""The protocols in the table: the most used ones, and some for each kind of request that an algorithm makes of a learner."""


def build_learners() -> dict[str, Any]:
    """Return a learner of each kind that averages weights, with default settings, by its name in a plan.

    Capabilities depend only on the settings, so no model is ever built.
    """
    from sklearn.linear_model import SGDClassifier

    learners = hs.learners
    return {
        "script": learners.Script(program="train"),
        "flower": learners.Flower(program="app"),
        "torch_loop": learners.TorchLoop(model=_build_nothing, train=_train_nothing),
        "lightning": learners.Lightning(model=_build_nothing),
        "hugging_face": learners.HuggingFace(model=_build_nothing, trainer=_train_nothing),
        "keras": learners.Keras(model=_build_nothing),
        "sklearn": learners.Sklearn(SGDClassifier()),
        "torch": learners.Torch(model=_build_nothing),
        "jax": learners.Jax(model=(_build_nothing, _build_nothing)),
        "mlp": learners.MLP(),
    }


def build_protocol(name: str) -> Any:
    """Return a protocol with its default settings, and a small value for those that have no default."""
    protocol_class = registry.find("protocols", name)

    settings: dict[str, Any] = {}
    for field in dataclasses.fields(protocol_class):
        has_default = field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING
        if field.init and not has_default:
            settings[field.name] = 2 if field.name in ("rounds", "cohort") else 0.01

    return protocol_class(**settings)


def supports(learner: Any, protocol: Any) -> bool:
    """Return whether a plan with these two components passes the checks before round 1."""
    return all(conflict.severity != "error" for conflict in compare_components(protocol, learner))


def describe_dp_sgd(learner: Any) -> str:
    """Return how the learner trains with DP-SGD, if it can."""
    if not hasattr(learner, "dp_sgd"):
        return "no"

    has_users_loop = get_capabilities(learner).optimizer is None
    return "with Opacus" if has_users_loop else "yes"


def describe_optimizer_state(learner: Any) -> str:
    """Return what becomes of the local optimizer's state between rounds."""
    if hasattr(learner, "keep_optimizer"):
        return "kept" if learner.keep_optimizer else "kept on request"

    # The remaining learners leave the optimizer to the user's code, which can store it only if it is given a site.
    return "kept by your code or trainer" if uses_site(learner) else "not kept"


def render_tables() -> str:
    """Return the Markdown of the table of algorithms, and of the table of other abilities."""
    learners = build_learners()
    protocols = {name: build_protocol(name) for name in ALGORITHMS}

    algorithm_rows = []
    ability_rows = []
    for name, learner in learners.items():
        marks = ["✓" if supports(learner, protocol) else "–" for protocol in protocols.values()]
        algorithm_rows.append([f"`{name}`", *marks])

        reads_lazily = "no" if get_capabilities(learner).lazy_data == "unsupported" else "yes"
        ability_rows.append([f"`{name}`", describe_dp_sgd(learner), describe_optimizer_state(learner), reads_lazily])

    links = [f"[{name}](../reference/protocols/{name}.md)" for name in protocols]
    algorithms = _render_table(["learner", *links], algorithm_rows)
    abilities = _render_table(["learner", "DP-SGD", "optimizer state between rounds", "lazy data"], ability_rows)
    return f"{algorithms}\n{abilities}"


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Put the tables in place of the marker."""
    return markdown.replace(MARKER, render_tables()) if MARKER in markdown else markdown


def _render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def _build_nothing() -> Any:
    raise NotImplementedError


def _train_nothing(model: Any, batches: Any = None) -> None:
    raise NotImplementedError
