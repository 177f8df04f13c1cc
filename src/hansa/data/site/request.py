"""What a plan asks of each site's data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, final

from hansa.core.capabilities import get_learner_facts
from hansa.core.held_out import HeldOut
from hansa.core.learner import Learner, TreeLearner
from hansa.core.protocol import get_protocol_facts
from hansa.core.study import Study
from hansa.core.table.column_survey import PrivateSetup
from hansa.data.federated import FederatedData
from hansa.data.forms import Form, choose_form
from hansa.data.lazy.choice import reads_lazily
from hansa.data.site.listed_columns import ListedColumn, list_columns
from hansa.plan import Plan
from hansa.plan.preparation import (
    AUTO,
    get_group_column,
    get_split_settings,
    has_site_keys,
    is_vertical,
    list_names,
    prepares_examples,
    read_source_options,
    resolve_options,
)
from hansa.plan.queries import trains_and_queries
from hansa.plan.role_options import MISSING_FALLBACK, find_party_options
from hansa.plan.source_choices import SOURCE_CHOICES, list_source_choices
from hansa.plan.stated_source import StatedSource, find_stated_source


@final
@dataclass(frozen=True, kw_only=True)
class DataRequest:
    """The parts of a plan that decide how a site's rows become examples. The default reads a source as it is.

    Args:
        study: the plan's cohort, variables, target and features, with its modelling options.
        source: the options of the source of a plan that trains horizontally; otherwise None.
        allowed_code: the code and the models that those options may load on this machine.
        split: the plan's ``test`` fraction and ``seed``, where they replace the binding's.
        form: the form of :mod:`hansa.data.forms` that the plan reads.
        standardizes: whether the model scales the features of a table itself.
        with_table: whether the plan's driver also queries the typed table.
        lazy: which data stays lazy if it also has an array form.
        passes_path: whether the learner's own program opens the files, and so needs only the path of a folder.
        dp_unit: the unit for which invalid rows are skipped, and the split is stable; empty without DP.
        trains: whether the plan trains a learner. Only then do the DP unit and ``held_out`` change the split.
        held_out: the fold or the site that replaces the test rows.
        is_horizontal: whether a table with ids is split at its site. Vertical FL splits the intersection instead.
        handles_gaps: whether the learner needs no imputation.
        person: the plan's group column, whose groups count as persons if the binding names none.
        task: the learner's task, or ``"auto"`` if it has both, for a plan with DP; otherwise empty.
        model_signature: the JSON signature of a finished model, for which the rows are encoded; otherwise empty.
        other_signature: the same for a second model, with which that one is compared.
        subgroup_column: the column by whose values that model's results are divided; otherwise empty.
        follows_source: whether the run is a service that is approved for the source's later rows too.
        setup: the plan's private setup, if it has one.
        surveys: whether the data is read for that setup's survey, because the codebook is yet to be learned.
        site: the site's name, if the rows' keys include it; otherwise empty.
        uses_stand_ins: whether no pinned backbone or tokenizer may run, because the owner has yet to approve the plan.
        listed_columns: the columns in the plan's modelling options that a site may lack, but not all sites.
    """

    study: Study = field(default=Study())
    source: StatedSource | None = None
    allowed_code: tuple[str, ...] = ()
    split: Mapping[str, Any] = field(default_factory=dict)
    form: Form = "features"
    standardizes: bool = False
    with_table: bool = False
    lazy: Literal["", "all", "unless in memory"] = ""
    passes_path: bool = False
    dp_unit: str = ""
    trains: bool = True
    held_out: HeldOut | None = None
    is_horizontal: bool = False
    handles_gaps: bool = False
    person: str = ""
    task: str = ""
    model_signature: str = ""
    other_signature: str = ""
    setup: PrivateSetup | None = None
    surveys: bool = False
    uses_stand_ins: bool = False
    follows_source: bool = False
    site: str = ""
    subgroup_column: str = ""
    listed_columns: tuple[ListedColumn, ...] = ()

    @staticmethod
    def of(plan: Plan, role: str = "", party: str = "") -> DataRequest:
        """Return a plan's request.

        Args:
            plan: the plan.
            role: in a vertical plan, the role whose settings of ``[preparation]`` apply.
            party: the party that reads the data. In a vertical plan, its options in ``[data.roles]`` apply too. A
                simulation of such a plan names none, because it reads that very source, or the data that its caller
                passes instead.
        """
        request = DataRequest._of_plan(plan)
        if role and is_vertical(plan.protocol):
            study = _make_party_study(plan, role, party)
            request = replace(request, study=study)
            is_prediction = request.form == "source" and "model" in plan.inputs
            if not is_prediction:  # a finished model names its own columns
                request = replace(request, listed_columns=list_columns(dict(study.options), study))
        if has_site_keys(plan):
            request = replace(request, site=party)
        return request

    def get_form_of(self, data: FederatedData) -> Form:
        """Return the form that the plan reads of this data, which may be a table although the plan names none.

        A model that scales its features needs them unrounded, because float32 would erase a column with a large offset.
        """
        is_table = "reading" in data.recipe
        return "float64" if self.form == "features" and self.standardizes and is_table else self.form

    @staticmethod
    def _of_plan(plan: Plan) -> DataRequest:
        request = DataRequest(
            study=plan.study,
            form=choose_form(plan),
            standardizes=plan.protocol.scaling_request.standardizes,
            with_table=trains_and_queries(plan),
            passes_path=reads_lazily(plan) and get_learner_facts(plan.learner).reads == "path",
            dp_unit=plan.dp_unit,
            setup=plan.private_setup,
            surveys=plan.awaits_codebook,
            trains="learner" in plan.protocol.uses,
            held_out=plan.held_out,
            person=get_group_column(plan),
            is_horizontal=prepares_examples(plan.protocol),
            handles_gaps=isinstance(plan.learner, TreeLearner),
        )
        if reads_lazily(plan):
            request = replace(request, lazy="all" if reads_lazily(plan, prefers_arrays=True) else "unless in memory")

        if not request.is_horizontal:
            return replace(request, follows_source=bool(plan.protocol.terms().period))

        request = replace(request, source=find_stated_source(plan))
        scored_model = get_protocol_facts(plan.protocol).scored_model
        if scored_model is not None:
            other_signature = "" if scored_model.other is None else scored_model.other.signature
            request = replace(request, model_signature=scored_model.signature, other_signature=other_signature)
            request = replace(request, subgroup_column=scored_model.by)
        if plan.dp_unit:
            request = replace(request, task=_find_task(plan.learner))

        options = resolve_options(plan)
        if not request.model_signature:  # a finished model names its own columns
            # The resolved `drop` may also hold the target of the plan's source, which no site needs to have.
            stated = (read_source_options(plan.data), plan.preparation)
            dropped = [name for each in stated for name in list_names(each.get("drop", ()))]
            request = replace(request, listed_columns=list_columns(options | {"drop": dropped}, plan.study))

        source_choices = list_source_choices(plan)
        if source_choices:
            options[SOURCE_CHOICES] = source_choices
        return replace(request, study=plan.study.with_options(options), split=get_split_settings(plan))


def _make_party_study(plan: Plan, role: str, party: str) -> Study:
    """Return a vertical plan's study with the modelling options of one party."""
    data = vars(plan.data) if party and plan.data is not None else {}
    options = find_party_options(data, plan.preparation, role, party)

    # PSI reads no features, and a prediction treats gaps as its model says.
    facts = get_protocol_facts(plan.protocol)
    if plan.preparation.get("missing") == AUTO and not facts.reads_source:
        options[MISSING_FALLBACK] = "keep" if facts.handles_gaps else "mean"

    return replace(plan.study, is_vertical=True).with_options(options) if options else plan.study


def _find_task(learner: Learner) -> str:
    """Return the task that a learner's loss implies; ``"auto"`` if it adapts to the target, or is the user's own."""
    facts = get_learner_facts(learner)
    if facts.expects_classes:
        return "classification"

    loss = facts.loss
    if isinstance(loss, Mapping):
        loss = loss.get("name")

    if loss in ("mse", "l1", "huber", "squared_error", "absolute_error", "poisson", "survival"):
        return "regression"
    return "classification" if loss in ("cross_entropy", "nll", "bce_with_logits", "logistic") else "auto"


AS_BOUND = DataRequest()
"""The request that takes a source as its binding describes it."""
