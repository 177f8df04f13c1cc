"""The checks that a plan's parts fit together. Each returns its errors, so that a user sees them all at once."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from hansa.config import registry, schema
from hansa.config.settings import shown
from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.initial_model import GRAPHS, OTHER_MODEL, SCHEME, UNTRAINED, files_of
from hansa.core.learner import Learner, TreeLearner
from hansa.core.pipeline import ClientStage, stages
from hansa.core.protocol import Aggregation, Protocol, get_protocol_facts
from hansa.core.study import Study
from hansa.core.update import UNREACHED_CLIP_NORM
from hansa.plan.defaults.implied_parts import NoLearner, make_plain_mean

_INPUT_PATTERN: Final = re.compile(rf"run:(?!{SCHEME})[^\s/]+|{SCHEME}[0-9a-f]{{64}}")
_LEARNERS: Final = {
    "flax": "Jax(model=...)",
    "keras": "Keras(model=...)",
    "lightning": "Lightning(model=...)",
    "sklearn": "Sklearn(...)",
    "torch": "Torch(model=...)",
}
"""The learner that wraps each library's models, for error hints."""

_CHOOSE_PENALTIES: Final = ("fedavg", "fedavgm")
"""The protocols that treat every parameter by itself, so that several models can train as one vector."""

_STACKLEVEL_OF_CALLER: Final = 6
"""The distance from :func:`check_aggregation` to the code that constructs a plan."""


def check_type(setting: str, part: object, kind: type, example: str) -> list[str]:
    """Return an error if the part of a plan is not an instance of ``kind``."""
    if isinstance(part, kind) and not isinstance(part, type):
        return []
    return [f"{setting} must be a {kind.__name__} such as {example}, not {shown(part)}{_suggest_fix(part)}"]


def check_aggregation_type(aggregation: object) -> list[str]:
    """Return an error if the aggregation is not a complete pipeline."""
    if isinstance(aggregation, Aggregation):
        return []

    hint = _suggest_fix(aggregation)
    if not hint:
        is_list = isinstance(aggregation, Sequence) and not isinstance(aggregation, str)
        hint = "; join its stages with |" if is_list else "; add '| mean()'"
    return [f"aggregation must end in an aggregator: no stage combines the sites' updates{hint}"]


def _suggest_fix(part: object) -> str:
    """Return a hint for a model passed instead of a learner, or a class or function passed without being called."""
    kind = part if isinstance(part, type) else type(part)
    for base in kind.__mro__:
        library = base.__module__.partition(".")[0]
        if library in _LEARNERS:
            return f"; write hs.learners.{_LEARNERS[library]}"

    if isinstance(part, type) or inspect.isfunction(part):
        return f"; write {part.__name__}(...)"
    return ""


def check_learner(protocol: Protocol, learner: Learner) -> list[str]:
    """Return an error if the protocol needs a learner and has none, has one and needs none, or cannot train this one."""
    protocol_name = schema.display_name(type(protocol))
    errors = []
    needs_learner = "learner" in protocol.uses
    has_learner = not isinstance(learner, NoLearner)
    if needs_learner and not has_learner:
        errors.append(f"a plan with {protocol_name} needs a [learner] table")
    if has_learner and not needs_learner:
        errors.append(f"{protocol_name} uses no learner: remove [learner]")

    only_scores = get_protocol_facts(protocol).scored_model is not None
    if get_learner_facts(learner).penalties and protocol_name not in _CHOOSE_PENALTIES and not only_scores:
        errors.append(
            f"{protocol_name} cannot choose among several values of l2; set l2 to one number, or use"
            f" {' or '.join(_CHOOSE_PENALTIES)}"
        )

    if needs_learner and isinstance(learner, TreeLearner) and not only_scores:
        # Another package's protocol may know how to combine trees.
        built_in = (entry for entry in registry.BUILT_IN["protocols"])
        required = learner.grown_by
        if required != protocol_name and protocol_name in built_in:
            errors.append(f"{type(learner).__name__}: trees cannot be averaged; write protocol = '{required}'")
    return errors


def check_aggregation(protocol: Protocol, aggregation: Aggregation[Any, Any]) -> list[str]:
    """Return an error if the plan has aggregation stages that its protocol would not use."""
    if "aggregation" in protocol.uses or aggregation == make_plain_mean():
        return []
    if protocol.driver and protocol.fill_defaults(aggregation, None):  # these stages switch it to using them
        return []

    protocol_name = schema.display_name(type(protocol))
    return [f"{protocol_name} uses no aggregation, so its stages would do nothing: remove [[aggregation]]"]


def check_unclipped_sum(aggregation: Aggregation[Any, Any]) -> list[str]:
    """Return an error if a secure sum would take the default clip norm as its range, and so round every update to zero."""
    parts = stages(aggregation)
    if not aggregation.is_secure or any(get_stage_facts(stage).follows_algorithm for stage in parts):
        return []

    bounds = [stage.bound_after(None) for stage in parts if isinstance(stage, ClientStage)]
    if min((bound for bound in bounds if bound is not None), default=None) != UNREACHED_CLIP_NORM:
        return []

    mistake = (
        "only secure_sum with weights = 'examples' and without max_weight can add updates that are not clipped; lower"
        f" clip_norm from {UNREACHED_CLIP_NORM:g} to just above the norm of an update"
    )
    return [mistake]


def check_inputs(inputs: Mapping[str, str]) -> list[str]:
    """Return an error for each input that is neither a run nor a file, and each file that is not a model input."""
    errors = []
    for name, reference in inputs.items():
        if not _INPUT_PATTERN.fullmatch(reference):
            errors.append(
                f"[inputs] {name} = {reference!r} is not a valid input: write run:NAME, or file:PATH for a model in a"
                " local plan file"
            )

    for name in files_of(inputs):
        if name not in ("model", "layers", OTHER_MODEL, GRAPHS, UNTRAINED):
            errors.append(
                f"[inputs] {name}: a file can only supply a model, so the input must be named model or layers"
            )
    return errors


def check_study(protocol: Protocol, study: Study) -> list[str]:
    """Return an error if the protocol's parties cannot apply the plan's cohort, variables, target or features."""
    if not study:
        return []

    settings = " and ".join(study.to_dict())
    terms = protocol.terms()
    if terms.has_devices:
        return [f"a fleet's devices evaluate no SQL; remove {settings}, and prepare the examples in the app"]

    if study.is_vertical:
        return _check_vertical_study(study)

    if study.features and "learner" not in protocol.uses:
        return ["features selects the inputs of a [learner], which this plan lacks; name the columns in the query"]
    return []


def _check_vertical_study(study: Study) -> list[str]:
    """Return an error for each setting that presumes the same columns at every party."""
    errors = [
        f"the sites of a vertical protocol hold different columns, so none can apply {setting}; remove it, and use"
        " the options target and drop of each site's source"
        for setting in study.to_dict()
        if setting not in ("cohort", "variables", "embeddings", "embed_whole")
    ]
    if study.embeddings:
        errors.append("[embeddings] needs a horizontal protocol; add the features to the site's table instead")
    errors += [
        f"[variables.{variable.name}] a vertical model cannot read a linked table; add the column to the site's table"
        for variable in study.variables
        if variable.link
    ]
    return errors
