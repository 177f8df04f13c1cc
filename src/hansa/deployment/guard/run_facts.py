"""What a node knows about an offered run beyond its plan: the local data, the other machines, the budget and earlier runs."""

from __future__ import annotations

from typing import Final

import msgspec

from hansa.config.connection_strings import redact
from hansa.data.site.binding import Binding
from hansa.deployment.guard.ledger.freezing import describe_gaps
from hansa.deployment.guard.offer_checks import find_data_owner, select_policy
from hansa.deployment.guard.other_sites import OtherSites
from hansa.deployment.guard.policy.budget_checks import bounds_persons
from hansa.deployment.guard.policy.comparison import WeakerSetting, list_weaker_settings
from hansa.deployment.guard.policy.noise_checks import has_strong_noise
from hansa.deployment.guard.policy.profiles import describe_run_promise, has_open_sums
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.guard.role_options import get_party_options
from hansa.deployment.guard.shared_names import list_shared
from hansa.deployment.guard.source_checks import apply_bound_task, names_persons
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.store import NodeRunTable
from hansa.deployment.store.tables.data_versions import BoundVersion
from hansa.deployment.store.tables.node_runs import DataReview, NodeRun
from hansa.deployment.wire.definitions import DefinitionFindings, Definitions
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.deployment.wire.worker_messages import DataUse, Described
from hansa.errors import ConfigError
from hansa.plan.preparation import list_names
from hansa.plan.role_options import override_options

MAX_NAMES: Final = 200
"""Maximum number of columns, and of machines per role, that are named. The rest are counted."""
_MAX_CANDIDATES: Final = 50
"""The number of recent runs that are searched for a related plan."""
_COLUMN_OPTIONS: Final = ("target", "event", "exposure", "weight", "ids")


class RoleFacts(msgspec.Struct, frozen=True):
    """Where a role runs.

    Args:
        machines: the other machines that run it, by name.
        unnamed: the number of further such machines.
        here: whether this node runs it.
        holds: a noun for the result that it keeps; empty for none.
    """

    machines: tuple[str, ...]
    unnamed: int
    here: bool
    holds: str = ""


class DataFacts(msgspec.Struct, frozen=True):
    """The node's own binding of the run's dataset.

    Args:
        source: where the data is, without a password.
        description: the binding's description.
        rows: the number of rows; None if unknown.
        columns: the feature columns, or those that a query reads.
        unnamed: the number of further columns.
        options: the columns that the binding names, by option: ``target``, ``ids`` and so on.
        version, scope: the data's version, and how much of the data it covers; empty until the data is read.
        previous_version: the version that the run had before; empty if it has not changed.
        may_change: whether the run goes on if the rows change.
        is_loading: whether the node has yet to read the data, so that the rows, columns and findings are still unknown.
        problem: why the plan cannot use the data; empty if it can.
        warnings: the values that the plan would clip, blank or leave out, and other doubts about the data.
        people, most_rows: the number of people, and a bound on the rows of one; 0 without a ``person`` column.
        shared: the names of columns, categories and classes that an acceptance discloses, as lines.
    """

    source: str
    description: str
    rows: int | None
    columns: tuple[str, ...]
    unnamed: int
    options: dict[str, str]
    version: str = ""
    scope: str = ""
    previous_version: str = ""
    may_change: bool = False
    is_loading: bool = False
    problem: str = ""
    warnings: tuple[str, ...] = ()
    people: int = 0
    most_rows: int = 0
    shared: tuple[str, ...] = ()


class BudgetFacts(msgspec.Struct, frozen=True):
    """The privacy budget of the run's dataset.

    Args:
        cost: the run's epsilon; None if its plan has no privacy budget.
        before, after: the epsilon composed over the dataset's budgeted runs, without the run and with it.
        limit: the policy's limit on that epsilon, if any.
        scope: the delta, unit, adjacency and assumptions of ``after``.
        unbudgeted: the number of runs that used the dataset without a budget.
        weakness: why ``after`` protects little or nothing; empty if it is strong.
        gap: why the ledger may lack runs, so that ``before`` may be too low; empty if it is complete.
        differencing: what the run would reveal together with earlier ones, in one line for each cause.
    """

    cost: float | None
    before: float
    after: float
    limit: float | None
    scope: str
    unbudgeted: int
    weakness: str = ""
    gap: str = ""
    differencing: str = ""


class DefinitionFacts(msgspec.Struct, frozen=True):
    """A plan's cohort and variables.

    Args:
        definitions: as the plan has them.
        findings: what they do to the node's rows; None until the data is read, or if they cannot be applied to it.
        is_approved: whether the owner has approved them for all runs on the dataset.
    """

    definitions: Definitions
    findings: DefinitionFindings | None
    is_approved: bool


class RelatedRun(msgspec.Struct, frozen=True):
    """An earlier run whose plan the offered one is compared with."""

    run: str
    name: str
    submitter: str


class RiskFacts(msgspec.Struct, frozen=True):
    """What protects the node's data in a run, and what does not.

    Args:
        promise: what the policy's profile promises for this run; empty if nothing, or if no party on this node owns data.
        has_open_sums: whether another party sees this site's own sums or updates, without noise.
        shows_small_counts: whether the server is trusted with the pooled counts that an answer hides.
        related_version: the version of the data in the related run; empty if there is none, or it is not known.
        confinement: what the plan's code bundle can reach on this node; empty if it has none.
        bounds_persons: whether the plan's noise covers all rows of a person.
        repeats_records: whether the run trains a language model on this site's data, without strong noise.
    """

    promise: str
    has_open_sums: bool
    shows_small_counts: bool
    related_version: str
    confinement: str = ""
    bounds_persons: bool = False
    repeats_records: bool = False


class RunFacts(msgspec.Struct, frozen=True):
    """The facts behind an approval, all derived on the node from the offer, its plan and ``node.toml``.

    Args:
        node: this node's name.
        digest: the plan's digest, as this node computed it.
        asked: when the offer arrived, in POSIX seconds.
        attempt: above 1 for a resumed run.
        rounds: the maximum number of rounds; None if unbounded.
        roles: by role name.
        data, budget: None if no party on this node owns data.
        related: see :func:`find_related`.
        code: the import paths and model files that the plan names.
        programs: the programs of ``node.toml`` that it launches.
        is_query, is_vertical: whether the plan only runs queries, and whether it joins rows by their IDs.
        reports_metrics: whether this node evaluates models on its test rows, which it does not under DP unless asked.
        risks: what the review needs to judge the remaining risk.
        scored_weights: the digest of the model that the plan only scores; otherwise empty.
        trained_run: the run in which this node helped to train that model; empty if it knows of none.
        other_weights, other_trained_run: the same two for a second model, with which the plan compares that one.
        bundle: the digest of the code bundle that comes with the plan; empty for none.
        weaker_settings: the settings of the policy for this run that protect less than the safe defaults.
        population: the name of a fleet's devices; empty for any other run.
        driver: the submitter's code that the server runs; empty if it runs none.
        coordinator_key: the key fingerprint of the machine that runs it, unless that is this node.
        definitions: None if the plan has none, or no party on this node owns data.
        min_rows: the threshold of the policy for this run; 0 if unknown.
        requires_release: whether the result waits until this node's owner releases it.
        differs_from_model: whether a model is on either side of one of the differences in ``budget``.
        is_model_compared: whether the node has compared the rows of the run's model with those of the related run.
        other_sites: the other nodes of the run, and which of them are new to this one.
        sends_survey: whether the run has a private setup, for which this node sends the hub a survey of its table.
    """

    node: str
    digest: str
    asked: float
    attempt: int
    rounds: int | None
    roles: dict[str, RoleFacts]
    data: DataFacts | None
    budget: BudgetFacts | None
    related: RelatedRun | None
    code: tuple[str, ...]
    programs: tuple[str, ...]
    is_query: bool
    is_vertical: bool
    reports_metrics: bool
    risks: RiskFacts
    bundle: str = ""
    weaker_settings: tuple[WeakerSetting, ...] = ()
    population: str = ""
    driver: str = ""
    coordinator_key: str = ""
    definitions: DefinitionFacts | None = None
    min_rows: int = 0
    requires_release: bool = False
    scored_weights: str = ""
    trained_run: str = ""
    other_weights: str = ""
    differs_from_model: bool = False
    is_model_compared: bool = False
    other_trained_run: str = ""
    other_sites: OtherSites = OtherSites()
    sends_survey: bool = False

    @property
    def allows_per_site_output(self) -> bool:
        """Whether the run's policy lets a result show this site's share on its own."""
        return any(setting.name == "per_site_output" for setting in self.weaker_settings)

    @property
    def has_new_data(self) -> bool:
        """Whether the data is known to differ from that of the related run."""
        if self.data is None or not self.data.version:
            return False
        return self.risks.related_version not in ("", self.data.version)


def collect_facts(
    node: str, run: NodeRun, runs: NodeRunTable, settings: NodeSettings, budgets: DataBudgets
) -> RunFacts:
    """Return the facts of an offer that the node ``node`` has examined."""
    offer = runs.offer(run.run)
    plan = runs.described(run.run)
    assert plan is not None and plan.statement is not None

    summary = plan.summary
    roles = {role: _locate_role(node, role, offer, plan) for role in plan.roles}

    data = None
    budget = None
    owns_data = any(facts.here and plan.roles[role].owns for role, facts in roles.items())
    if owns_data and offer.data in settings.data:
        data = _describe_binding(settings.data[offer.data], plan.data_use or DataUse(), runs.review(run.run))
        data = _add_version(data, runs.review(run.run), runs.data_versions.get(run.run))
        data = _add_party_options(data, plan, find_data_owner(offer, plan, node))
        budget = _describe_budget(budgets, offer, summary, settings.policy.limit_of(offer.data))

    policy = select_policy(settings, offer, plan)
    reports_metrics = not plan.dp_unit or plan.statement.asks_for_exact_metrics

    related = find_related(offer, plan, runs)
    history = budgets.query_history.rows
    has_sketches = related is not None and history.has(related.run) and history.is_sketched(offer.run)
    is_compared = has_sketches and policy.profile != "trusted"
    related_data = runs.data_versions.get(related.run) if related else None
    has_person = data is not None and names_persons(settings.data[offer.data], plan)
    row_charges = budgets.ledger.expenses.count_row_charges(offer.data)
    promise = describe_run_promise(policy, offer.data, plan, has_person=has_person, row_charges=row_charges)
    bound_plan = apply_bound_task(settings.data.get(offer.data), plan)
    trains_language_model = owns_data and bound_plan.summary.safeguards.trains_language_model
    risks = RiskFacts(
        promise=promise if owns_data else "",
        has_open_sums=owns_data and has_open_sums(plan),
        shows_small_counts=policy.disclosure.scope != "site",
        related_version=str(related_data.version) if related_data else "",
        confinement=settings.bundles.describe_confinement() if plan.bundle else "",
        bounds_persons=bounds_persons(summary, plan.statement),
        repeats_records=trains_language_model and not has_strong_noise(policy, plan.statement.dp),
    )

    scored_weights = summary.safeguards.scored_weights
    other_weights = summary.safeguards.other_weights
    return RunFacts(
        node=node,
        digest=summary.digest,
        asked=run.since,
        attempt=offer.attempt,
        rounds=summary.terms.rounds,
        roles=roles,
        data=data,
        budget=budget,
        related=related,
        code=summary.code,
        programs=summary.safeguards.programs,
        is_query=summary.only_queries,
        scored_weights=scored_weights,
        trained_run=runs.find_trained_run(scored_weights),
        other_weights=other_weights,
        differs_from_model=budget is not None and budgets.query_history.differs_from_model(offer),
        is_model_compared=is_compared and not summary.only_queries,
        other_trained_run=runs.find_trained_run(other_weights),
        is_vertical="guest" in roles,
        reports_metrics=reports_metrics,
        bundle=plan.bundle,
        weaker_settings=tuple(list_weaker_settings(policy)),
        population=plan.population,
        driver=plan.driver,
        definitions=_describe_definitions(offer, summary.definitions, runs) if owns_data else None,
        min_rows=policy.min_rows,
        requires_release=policy.release == "manual" and owns_data,
        risks=risks,
        sends_survey=owns_data and summary.has_private_setup,
    )


def covers_persons(binding: Binding | None, plan: Described) -> bool:
    """Return whether a plan's privacy spend on a dataset holds for all rows of one person."""
    if plan.dp_unit == "client":
        return True
    return binding is not None and names_persons(binding, plan) and bounds_persons(plan.summary, plan.statement)


def _add_party_options(data: DataFacts, plan: Described, party: str) -> DataFacts:
    """Return a dataset's facts with the options that a vertical plan states for its party, in place of the binding's."""
    try:
        stated = get_party_options(plan, party)
    except ConfigError:  # the node has refused the run for this reason
        return data

    if "ids" in data.options:  # a plan cannot replace them
        stated.pop("ids", None)

    merged = override_options(data.options, stated)
    columns = {option: ", ".join(list_names(merged[option])) for option in _COLUMN_OPTIONS if merged.get(option)}
    return msgspec.structs.replace(data, options=columns) if stated else data


def _describe_definitions(offer: Offer, definitions: Definitions | None, runs: NodeRunTable) -> DefinitionFacts | None:
    if definitions is None:
        return None

    review = runs.review(offer.run)
    is_approved = runs.definitions.get_standing(offer.data, definitions.digest) is not None
    if review is None or review.definitions is None:
        return DefinitionFacts(definitions, None, is_approved)
    return DefinitionFacts(
        definitions, msgspec.structs.replace(review.definitions, concerns=review.concerns), is_approved
    )


def find_related(offer: Offer, plan: Described, runs: NodeRunTable) -> RelatedRun | None:
    """Return the latest approved run with the same dataset and protocol, or with the same dataset and name.

    One that shares both is preferred. A diff against any other plan would mark every line as changed.
    """
    best = None
    best_score = (False, False)
    for run in runs.list_approved(offer.data, among=_MAX_CANDIDATES):
        earlier = runs.offer(run)
        same_name = earlier.name == offer.name
        if (True, same_name) <= best_score:  # it cannot be better, whatever its protocol
            continue

        described = runs.described(run)
        same_protocol = described is not None and described.summary.protocol == plan.summary.protocol
        score = (same_protocol, same_name)  # the protocol counts for more than the name
        if score > best_score:
            best = RelatedRun(run, earlier.name, earlier.submitter)
            best_score = score

    return best


def _add_version(data: DataFacts, review: DataReview | None, bound: BoundVersion | None) -> DataFacts:
    """Return the facts of a dataset with the version that its review found."""
    if review is None or review.version is None or bound is None:
        return data
    return msgspec.structs.replace(
        data,
        version=str(review.version),
        scope=review.version.scope,
        previous_version=bound.previous,
        may_change=review.may_change,
    )


def _describe_budget(budgets: DataBudgets, offer: Offer, summary: PlanSummary, limit: float | None) -> BudgetFacts:
    """Return the state of the dataset's privacy budget without the offered run, and with it."""
    before, after, cost = budgets.forecast(offer, summary)
    gaps = budgets.ledger.gaps.list_open(offer.data)

    # A frame that holds an int for a float is not canonical, and would be rejected.
    return BudgetFacts(
        cost=_to_float(cost),
        before=float(before.epsilon),
        after=float(after.epsilon),
        limit=_to_float(limit),
        scope=after.describe_scope(),
        unbudgeted=after.unbudgeted,
        weakness=after.weakness,
        gap=describe_gaps(gaps) if gaps else "",
        differencing=budgets.query_history.describe_differences(offer),
    )


def _to_float(number: float | None) -> float | None:
    return None if number is None else float(number)


def _locate_role(node: str, role: str, offer: Offer, plan: Described) -> RoleFacts:
    """Return where a role runs. Parties that the offer only counts, and machines beyond the limit, are unnamed."""
    hosts = {offer.hosts[party] for party in offer.roles[role]}
    others = sorted(hosts - {node})
    unnamed = offer.others.get(role, 0) + len(others[MAX_NAMES:])
    return RoleFacts(
        machines=tuple(others[:MAX_NAMES]), unnamed=unnamed, here=node in hosts, holds=plan.roles[role].holds or ""
    )


def find_column_options(binding: Binding) -> dict[str, list[str]]:
    """Return the columns that a binding names besides its features, by option: ``target``, ``ids`` and so on."""
    options = binding.source_options

    column_options = {}
    for key in _COLUMN_OPTIONS:
        value = options.get(key)
        if not value:
            continue
        columns = value if isinstance(value, list | tuple) else [value]
        column_options[key] = [str(column) for column in columns]
    return column_options


def reads_option(option: str, *, is_query: bool, is_vertical: bool) -> bool:
    """Return whether a run reads the columns that an option of the binding names."""
    if is_query:
        return option == "weight"
    if option == "ids":
        return is_vertical
    return True


def _describe_binding(binding: Binding, use: DataUse, review: DataReview | None) -> DataFacts:
    """Describe a dataset from its settings in ``node.toml``, and from what a worker found that the run reads of it."""
    column_options = {key: ", ".join(columns) for key, columns in find_column_options(binding).items()}

    return DataFacts(
        source=redact(binding.source),
        description=binding.description,
        rows=use.rows,
        columns=use.columns[:MAX_NAMES],
        unnamed=len(use.columns[MAX_NAMES:]),
        options=column_options,
        is_loading=review is None,
        problem="" if review is None else review.problem,
        warnings=() if review is None else review.warnings,
        people=0 if review is None else review.people,
        most_rows=0 if review is None else review.most_rows,
        shared=() if review is None or review.shared is None else tuple(list_shared(review.shared)[:MAX_NAMES]),
    )
