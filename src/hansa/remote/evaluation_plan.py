"""Builds the plan that evaluates a finished model, from the plan that trained it.

The evaluation repeats the training's study cohort, variables, target and split. A site whose data has not changed
therefore holds out the same rows as it did in training.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, final

import msgspec

from hansa.artifacts import model_file, personal_models
from hansa.artifacts.model_artifact import ModelArtifact, read_model
from hansa.artifacts.saved_run import read_run
from hansa.config import registry
from hansa.config.plan_files import content_of
from hansa.core.capabilities import get_learner_facts
from hansa.core.initial_model import digest_weights
from hansa.core.introspection import implements
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.protocol import get_protocol_facts
from hansa.core.study import Study
from hansa.core.study.embeddings import collapse_features, is_embedded_whole
from hansa.data.readers.derived.variables import get_recorded_study
from hansa.data.signature.affine import list_columns
from hansa.errors import ConfigError, join_names
from hansa.horizontal.model_evaluation import ModelEvaluation, Rows
from hansa.learners.evaluation.model_scores import predicts_hazards
from hansa.learners.survival import find_horizon
from hansa.plan import Plan
from hansa.plan.preparation import (
    AUTO,
    BENDS,
    NON_NEGATIVE,
    get_stated_options,
    has_split_key,
    is_vertical,
    may_read_table,
)
from hansa.privacy.data_versions import list_data_versions
from hansa.privacy.dp_sgd import ForwardsDPSGD
from hansa.privacy.lineage import load_lineage

_OPERATOR_WORDS: Final = {
    ">=": "at least",
    "<=": "at most",
    "<>": "not",
    "!=": "not",
    ">": "above",
    "<": "below",
    "=": "is",
}
_ENCODING_KEYS: Final = ("encode", "categories", "drop_first", "missing", "codebook")
"""The reader options that say how columns become the model's features. The others only describe the training files."""


@final
@dataclass(frozen=True)
class FinishedModel:
    """A model, with what is known of its training.

    Args:
        artifact: the model.
        name: the name of its run, or of its file if it has no run.
        training: the plan that trained it; None for a model file outside its run folder.
        members: the names of its run's sites, if they are known.
    """

    artifact: ModelArtifact
    name: str
    training: Plan | None = None
    members: tuple[str, ...] = ()

    @property
    def lineage(self) -> str:
        """The record of the runs that the model derives from, as the model's file stores it."""
        return model_file.get_lineage(self.artifact.metadata)

    @property
    def has_refit(self) -> bool:
        """Whether the model has trained on the held-out rows too."""
        is_final = self.artifact.variant != "best"
        return is_final and self.training is not None and get_protocol_facts(self.training.protocol).refits

    @property
    def has_repeatable_split(self) -> bool:
        """Whether the evaluation can hold out the same rows as the training did, provided that the table is unchanged.

        This is not certain if a secret or a cross-validation fold chose the held-out rows, if the stored plan does
        not say how the sites prepared their rows, or if the training continued an earlier run that held out other rows.
        It is also false for a model that was refitted on all rows.
        """
        plan = self.training
        if plan is None or plan.dp_unit or plan.held_out is not None or plan.inputs or self.has_refit:
            return False
        return "missing" in plan.preparation

    @property
    def keeps_parts(self) -> bool:
        """Whether the split can be repeated even if the table has since gained rows, or has been sorted differently."""
        return self.training is not None and self.has_repeatable_split and has_split_key(self.training)


def read_finished_model(
    path: Path, *, best: bool = False, trust_code: bool = False, is_local: bool = False
) -> FinishedModel:
    """Read the model of a run folder or a model file. It may be a language model only if the evaluation ``is_local``.

    Raises:
        ConfigError: the model cannot be evaluated on a single table, for example because it is vertical.
    """
    is_in_run_folder = path.name in (model_file.FILE, model_file.BEST) and (path.parent / "status.json").is_file()
    if path.is_file() and best:
        raise ConfigError(f"--best needs a run, but {path} is a file")
    if path.is_file() and not is_in_run_folder:
        return FinishedModel(_require_scorable(read_model(path, trust_code=trust_code), is_local), path.stem)

    saved = read_run(path.parent if path.is_file() else path, trust_code=trust_code)
    plan = saved.parse_plan()
    if is_vertical(plan.protocol):
        raise ConfigError(
            "a vertical model has a part at each party, so no site can score it alone; hansa predict RUN --data NAME"
            " predicts jointly, and reports the metrics if the guest's rows have labels"
        )

    try:
        artifact = saved.artifact(best=best or path.name == model_file.BEST)
    except ConfigError as error:
        if best or not personal_models.has_any(saved.folder, plan):
            raise
        remedy = "write one with hansa export RUN FILE.safetensors --party NAME, and evaluate that file"
        raise ConfigError(f"{path} has a model for each site; {remedy}") from error

    _require_scorable(artifact, is_local)
    return FinishedModel(artifact, plan.name or saved.folder.resolve().name, plan, tuple(saved.table("members")))


def _require_scorable(artifact: ModelArtifact, is_local: bool) -> ModelArtifact:
    if get_learner_facts(artifact.learner).generates_text:
        if is_local:
            return artifact
        raise ConfigError(
            "the sites do not score a language model's answers for others; each owner sees them with hansa fetch, and"
            " hansa evaluate RUN FILE scores a local file of chats"
        )

    if predicts_hazards(artifact.learner, artifact.params):
        raise ConfigError(
            "a Cox model has no risks to test; compute a C-index from the output of hansa predict, or train a model"
            " with hansa init --horizon"
        )

    signature = artifact.signature
    if signature.withheld or "parties" in signature.recipe:
        reason = signature.withheld or "each site standardized its own rows"
        raise ConfigError(
            f"the model has no preprocessor for other rows ({reason}); train it again from a plan of hansa init,"
            " or score the output of hansa predict at a site that trained it"
        )
    if not signature.recipe:
        raise ConfigError(
            "the model's file records no columns of a table; run cross_site with"
            " local_models = false, and name the model under [inputs]"
        )
    return artifact


def make_plan(model: FinishedModel, *, rows: Rows = "auto", target: str = "", sites: Sequence[str] = ()) -> Plan:
    """Return the plan that evaluates a model. It lacks the model's weights, which :func:`attach_model` adds.

    Args:
        model: the model.
        rows: as for :class:`~hansa.horizontal.model_evaluation.ModelEvaluation`.
        sites: the sites to invite; none for a local table.
        target: the column with the labels, in place of the training's.

    Raises:
        ConfigError: the labels cannot be read as in the training.
    """
    artifact = model.artifact
    recipe = artifact.signature.recipe
    training = model.training
    if training is None and find_horizon(artifact.learner, artifact.params) is not None:
        raise ConfigError("a model's file does not record which rows are censored; evaluate its run's folder instead")

    site = sites[0] if len(sites) == 1 else ""

    trained_sites, knows_sites = _trace_sites(model, is_split_repeated=model.has_repeatable_split and not target)
    may_stop_early = training is not None and bool(get_protocol_facts(training.protocol).stopping_metric)
    protocol = ModelEvaluation(
        weights=digest_weights(artifact.params),
        signature=_serialize_signature(artifact),
        rows=rows,
        trained_sites=trained_sites,
        knows_sites=knows_sites,
        chose_round=may_stop_early or artifact.variant == "best",
        site=site,
        keeps_parts=model.keeps_parts and not target and rows != "all" and not trained_sites.keys().isdisjoint(sites),
    )

    study = get_recorded_study(recipe) if training is None else training.study
    definitions = {"optional_columns": recipe.get("optional", ()), **study.to_dict()}
    definitions["embeddings"] = {column: entry["backbone"] for column, entry in recipe.get("embeddings", {}).items()}
    definitions["embed_whole"] = is_embedded_whole(recipe)
    definitions["features"] = collapse_features(recipe["columns"], definitions["embeddings"])
    if training is not None and has_split_key(training) and training.features:
        definitions["features"] = training.features  # a row's key may depend on a feature that the model has dropped
    if target and artifact.signature.targets:
        raise ConfigError("the model has several targets, so --target cannot replace them; rename the table's columns")
    if target:
        definitions["target"] = target
    if artifact.signature.targets:
        definitions["targets"] = artifact.signature.targets

    preparation = _choose_preparation(model, study)

    return Plan(
        protocol,
        omit_dp_sgd(artifact.learner),
        registry.find("stages", "mean" if site else "secure_sum")(),
        name=f"{model.name}-evaluation",
        purpose=f"Measure how good the finished model of {model.name[:100]} is.",
        data=training.data if training is not None and may_read_table(training.data) else None,
        codebook={} if training is None else training.codebook,
        preparation=preparation,
        is_resolved=True,
        **definitions,
    )


def require_unseen_rows(model: FinishedModel, held_out_at: Sequence[str]) -> None:
    """Check that the rows which some sites or a file would now hold out are not known to have trained the model.

    Raises:
        ConfigError: the training held out other rows, or has trained on its held-out rows too.
    """
    training = model.training
    if training is None or not held_out_at:
        return

    is_marked = str(get_stated_options(training).get("split_by", "")).startswith("column:")
    if model.has_refit:
        cause = "it was trained again on them; name the run in place of its model file to score the earlier model"
    elif training.held_out is not None:
        cause = "it held out a fold of a cross-validation; read that run's own metrics"
    elif training.dp_unit == "example" and not is_marked:
        cause = "a training under differential privacy draws a split of its own; read that run's own metrics"
    else:
        return

    raise ConfigError(
        f"the held-out rows of {join_names(held_out_at)} may have trained {model.name}, because {cause}, or score new rows"
        " with --rows all"
    )


def add_subgroup_column(plan: Plan, by: str) -> Plan:
    """Return an evaluation's plan with subgroups by a column, a variable or a condition; unchanged if ``by`` is empty.

    Raises:
        ConfigError: the model has several targets.
    """
    if not by:
        return plan
    if plan.targets:
        raise ConfigError("--by needs a model with one target, but this one has several")

    assert isinstance(plan.protocol, ModelEvaluation)
    is_condition = by not in plan.features and any(operator in by for operator in "<>=")
    if not is_condition:
        return replace(plan, protocol=replace(plan.protocol, by=by))

    # As a variable, the condition is among the definitions that each owner reviews.
    name = _name_condition(by)
    return replace(plan, protocol=replace(plan.protocol, by=name), variables={**plan.variables, name: by})


def _name_condition(condition: str) -> str:
    """Return a variable's name that reads like a condition.

    >>> _name_condition("age >= 65")
    'age_at_least_65'
    """
    for operator, words in _OPERATOR_WORDS.items():
        condition = condition.replace(operator, f" {words} ")
    return "_".join(re.findall(r"\w+", condition))


def omit_dp_sgd(learner: Any) -> Learner:
    """Return the learner without DP-SGD. The evaluation's metrics are exact, so its plan must not claim DP."""
    if implements(learner, ForwardsDPSGD):
        return learner.with_dp_sgd(None)

    plain: Learner = replace(learner, dp_sgd=None) if uses_dp_sgd(learner) else learner
    return plain


def attach_model(plan: Plan, model: FinishedModel, folder: Path, name: str = "model") -> Plan:
    """Write the weights into ``folder``, and return the plan with that file as its input ``name``."""
    path = folder / f"evaluated-{name}.safetensors"
    model_file.write(path, model.artifact.params, lineage=model.lineage, with_digest=False)
    return replace(plan, inputs={**plan.inputs, name: content_of(path)}, files={**plan.files, name: path})


def _trace_sites(model: FinishedModel, *, is_split_repeated: bool) -> tuple[dict[str, str], bool]:
    """Find out from the model's lineage which sites have trained it, and on which version of their data.

    Returns:
        The protocol's settings ``trained_sites`` and ``knows_sites``. A site's version is empty unless its held-out
            rows are certain to be those of the training.
    """
    versions_by_run = [list_data_versions(run.fingerprints) for run in load_lineage(model.lineage, model.name)]

    trained_sites = dict.fromkeys(model.members, "")
    for versions_by_site in versions_by_run:
        for site, versions in versions_by_site.items():
            is_certain = is_split_repeated and len(versions_by_run) == len(versions) == 1
            trained_sites[site] = versions[0] if is_certain else ""
    return trained_sites, all(versions_by_run)


def _serialize_signature(artifact: ModelArtifact) -> str:
    """Serialize the model's signature for the evaluation plan.

    A site parses its table and derives the variables before it applies this signature. The signature therefore keeps
    only the options that encode columns as features.
    """
    recipe = {key: value for key, value in artifact.inference_recipe.items() if key != "variables"}

    reading = recipe.get("reading", {})
    recipe["reading"] = {key: reading[key] for key in _ENCODING_KEYS if key in reading}
    recipe["reading"]["spelling"] = {"parse_dates": reading.get("spelling", {}).get("parse_dates", [])}

    # This also removes the names of the training files.
    entries = model_file.serialize_signature(msgspec.structs.replace(artifact.signature, recipe=recipe, codes=[]))
    if not entries:
        raise ConfigError("the model has too many columns or levels for a plan; score the output of hansa predict")
    return next(iter(entries.values()))


def _choose_preparation(model: FinishedModel, study: Study) -> dict[str, Any]:
    """Return the training's ``[preparation]`` without the steps that a site would fit on its own rows."""
    training = model.training
    preparation = {} if training is None else dict(training.preparation)
    preparation |= {"missing": "keep" if training is None else _choose_missing(training), "standardize": "none"}

    preparation.pop(NON_NEGATIVE, None)  # the model's learner has it

    # The model applies its bends itself, so the setting follows the model and not its training's plan.
    preparation.pop(BENDS, None)
    if model.artifact.params.layout.bends:
        preparation[BENDS] = True

    # In a small table, a column with many levels would otherwise be rejected as an identifier.
    columns = list_columns(model.artifact.signature.recipe)
    categorical = [column.name for column in columns if column.categories and study.find_variable(column.name) is None]
    return preparation | {"encode": categorical} if categorical else preparation


def has_dropped_incomplete_rows(recipe: Mapping[str, Any]) -> bool:
    """Return whether a model's recipe shows that all its sites left out their incomplete rows."""
    return recipe.get("reading", {}).get("missing") == "drop" and not recipe.get("imputes_partly")


def _choose_missing(training: Plan) -> str:
    """Return the value of ``missing`` with which each site leaves out the same incomplete rows as in the training."""
    missing = get_stated_options(training).get("missing")

    # Under "auto", each site's source has decided, except in a stored plan for tables that has no split_key.
    has_overruled_sources = may_read_table(training.data) and "split_key" not in training.preparation
    if missing == AUTO and not has_overruled_sources:
        return AUTO
    return "drop" if missing == "drop" else "keep"
