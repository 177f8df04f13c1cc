"""Whether a plan trains a language model, which can repeat its training texts.

A hub or a node must decide this before it imports a bundle, fetches a checkpoint or reads any data. So the answer follows
from the plan's tables alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Any, Final

from hansa.core.capabilities import get_capabilities, get_learner_facts
from hansa.core.protocol import get_protocol_facts
from hansa.plan.plan import Plan, plain
from hansa.plan.stated_source import find_stated_source

SUPERVISED_TASKS: Final = ("classification", "regression")
"""The tasks under which a ``text:`` source labels whole records, and not their tokens."""


class ModelKind(Enum):
    """What a plan shows of the model that it trains."""

    LANGUAGE_MODEL = auto()
    UNKNOWN = auto()
    """The model is the user's own, and learns whichever task its data has."""
    OTHER = auto()
    """It generates no text, or the plan trains none."""


def trains_model(plan: Plan) -> bool:
    """Return whether a plan trains a model, and does not only score one or run queries."""
    return "learner" in plan.protocol.uses and get_protocol_facts(plan.protocol).scored_model is None


def trains_language_model(plan: Plan) -> bool:
    """Return whether a plan counts as training a language model.

    If a ``text:`` source states no task, each site's records decide it. That counts too, because a submitter could
    otherwise avoid a node's rule by stating nothing.
    """
    kind = find_model_kind(plan)
    if kind is ModelKind.UNKNOWN:
        has_text_source = bool(_find_text_task(plan))
        return has_text_source
    return kind is ModelKind.LANGUAGE_MODEL


def find_model_kind(plan: Plan) -> ModelKind:
    """Return the kind of model that a plan trains.

    Evidence of a language model takes precedence over evidence against one. Without either, the kind is unknown.
    """
    if not trains_model(plan):
        return ModelKind.OTHER

    # A LoRA model generates text unless it has classes. The protocol's table is searched too, because a protocol may give
    # single parties learners of their own.
    tables = plain(plan)
    lora_tables = _list_lora_tables([tables["learner"], tables["protocol"]])
    task = _find_text_task(plan)
    if task == "causal_lm" or not all(map(_is_classifier, lora_tables)):
        return ModelKind.LANGUAGE_MODEL

    learner = tables["learner"]
    model = learner.get("model") if isinstance(learner, Mapping) else None  # a user's own object has no table
    is_lora_classifier = _is_lora(model)  # any other LoRA model has been found above

    # With a frozen base, or with texts that the plan embeds beforehand, only a head on fixed features is trained.
    trains_only_head = get_learner_facts(plan.learner).frozen_base is not None or bool(plan.embeddings)

    # A text source is read lazily, so a learner that needs arrays in memory cannot train on its tokens.
    needs_arrays = get_capabilities(plan.learner).lazy_data == "unsupported"
    if task in SUPERVISED_TASKS or is_lora_classifier or trains_only_head or needs_arrays:
        return ModelKind.OTHER
    return ModelKind.UNKNOWN


def _find_text_task(plan: Plan) -> str:
    """Return the task that the plan's ``text:`` source has at all sites.

    It is ``"auto"`` if the source states none that all sites share, and empty if the plan has another kind of source.
    """
    source = find_stated_source(plan)
    if source is None or source.scheme != "text":
        return ""
    return str(source.options.get("task", "auto"))


def _list_lora_tables(value: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the settings of each ``LoRA`` model, at any depth of some plain data."""
    if _is_lora(value):
        yield value
    elif isinstance(value, Mapping | list):
        children = value.values() if isinstance(value, Mapping) else value
        for child in children:
            yield from _list_lora_tables(child)


def _is_lora(value: Any) -> bool:
    if not isinstance(value, Mapping):
        return False

    # A bundle's learner keeps the submitter's spelling, and the reader of plans accepts any case and separators.
    name = str(value.get("name"))
    return name.lower().replace("_", "").replace("-", "") == "lora"


def _is_classifier(lora: Mapping[str, Any]) -> bool:
    classes = lora.get("classes")  # in a bundle's learner, nothing has checked its type yet
    return isinstance(classes, int) and classes > 0
