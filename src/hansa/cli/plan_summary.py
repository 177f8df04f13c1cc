"""The output of ``hansa explain``: a plan's messages, their receivers and protection, and its privacy guarantee."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

import msgspec

from hansa.artifacts.ancestors import trace_plan
from hansa.cli.training_summary import EffectiveSetting, list_effective_settings
from hansa.config import schema
from hansa.core.capabilities import check_components, describe_effective_weights, list_notes, list_requirements
from hansa.core.initial_model import SupportsGivenLayout
from hansa.core.pipeline import stages
from hansa.core.plurals import format_count
from hansa.core.protocol import get_protocol_facts
from hansa.core.site import list_programs
from hansa.core.study import Study
from hansa.core.terms import Terms, share_of
from hansa.data import FederatedData
from hansa.data.forms import check_support
from hansa.data.neighbours import list_public_sizes
from hansa.errors import ConfigError, MissingExtra
from hansa.plan import Plan
from hansa.plan.fleet_services import DESCRIBE_ROUNDS, TRY_EXPORT
from hansa.privacy.exposure import describe_memorization
from hansa.privacy.extra_tensors import find_payload
from hansa.privacy.query_text import format_driver_queries, format_study
from hansa.privacy.statement import Disclosure, Statement, list_prominent_threats, models_in, statement
from hansa.privacy.statement_record import render_exposure
from hansa.simulation.checks import check
from hansa.simulation.loader_settings import list_loader_warnings
from hansa.simulation.plan_data import (
    count_parties,
    load_data,
    prepare_data,
    require_stable_preprocessing,
)
from hansa.simulation.provenance import fingerprint_data
from hansa.simulation.unused_settings import list_size_warnings

_OTHER_DIGEST = "a run with another number of sites has other settings, and so another digest"


@dataclass(frozen=True)
class Explanation:
    """What ``hansa explain`` reports about a plan.

    Args:
        name, digest: those of the plan.
        protocol, settings: the protocol's class name and settings.
        waits: sentences about a round's timeout, quorum and traffic.
        disclosures: what each message type reveals, and to whom.
        protections: the name and the effect of each aggregation stage.
        threat_models, guarantee: as in the privacy statement.
        model_bytes: the size of the exchanged model, if it is known.
        remark: warnings and notes, one per line.
        privacy: the whole privacy statement.
        training: the settings with which the parties train.
        client_weights: how the parties' updates are weighted; empty if the protocol averages none.
        stage_notes: where the aggregation's stages depart from the algorithm, without making the plan wrong.
        has_devices: whether the plan is for a fleet.
        study: the plan's cohort and variables.
        prominent_threats: the threat models that the summary shows too.
    """

    name: str
    digest: str
    protocol: str
    settings: dict[str, Any]
    waits: list[str]
    disclosures: list[Disclosure]
    protections: list[tuple[str, str]]
    threat_models: list[str]
    guarantee: str
    model_bytes: int | None
    remark: str
    privacy: Statement
    training: list[EffectiveSetting]
    client_weights: str
    stage_notes: list[str]
    has_devices: bool
    study: Study
    prominent_threats: list[str]

    def data(self) -> dict[str, Any]:
        """Return JSON-compatible data."""
        disclosures = [msgspec.structs.asdict(disclosure) for disclosure in self.disclosures]
        data = asdict(self) | {"disclosures": disclosures}
        del data["privacy"], data["has_devices"], data["study"]
        del data["prominent_threats"]
        if self.study:
            data["study"] = {**self.study.to_dict(), "digest": self.study.digest}

        return data | {
            "dp": [msgspec.structs.asdict(claim) for claim in self.privacy.dp],
            "constructions": [msgspec.structs.asdict(used) for used in self.privacy.constructions],
            "ancestors": [ancestor.describe() for ancestor in self.privacy.ancestors],
            "model_guarantees": msgspec.to_builtins(self.privacy.model_guarantees),
            "training": [setting._asdict() for setting in self.training],
            "warnings": [*self.privacy.rating.warnings, *self.privacy.warnings],
        }

    def summarize(self) -> str:
        """Return the method, the guarantee with its conditions, and every warning."""
        privacy = self.privacy
        lines = [f"Runs {privacy.method}"]
        if privacy.model:
            lines.append(f"Trains {privacy.model}")
        if self.protections:
            names = [name for name, _ in self.protections]
            lines.append(f"Aggregates with {', '.join(names)}")

        unpublished = tuple(used for used in privacy.constructions if not used.published)
        lines += msgspec.structs.replace(privacy, constructions=unpublished).lines()
        if privacy.protects:
            lines.append(
                "This holds only under the plan's threat model, which also says what each role can still infer."
            )
        lines += self.prominent_threats
        lines += [f"note: {setting.describe()}" for setting in self.training if setting.overridden_by]
        lines += [f"note: {note}" for note in self.stage_notes]
        if self.has_devices:  # these say whether a fleet can fill its rounds, and how long it takes
            lines += self.waits
        lines += [remark for remark in self.remark.splitlines() if not remark.endswith(_OTHER_DIGEST)]
        return "\n".join(lines)

    def text(self) -> str:
        """Return the full report."""
        lines = [f"plan {self.name or '(unnamed)'}", f"digest {self.digest}", "", *self.privacy.lines()]
        lines += ["", f"protocol: {self.protocol}"]
        queries = format_driver_queries(self.privacy.settings)
        study = format_study(self.privacy.settings.get("protocol", {}).get("query") or {})
        shown_apart = {"name"}
        if queries or study:
            shown_apart |= {"queries", "query"}
        lines += [f"  {key} = {value}" for key, value in self.settings.items() if key not in shown_apart]
        if queries:
            lines += ["", "queries, each of which the driver may run once"]
            lines += [f"  {name} ({text})" for name, text in queries.items()]
        if study:
            lines += ["", "analyses of the study"]
            lines += [f"  {name} ({text})" for name, text in study.items()]
        lines += self._describe_study()
        if self.training:
            lines += ["", "local training", *(f"  {setting.describe()}" for setting in self.training)]
        if self.waits:
            lines += ["", "each round", *(f"  {sentence}" for sentence in self.waits)]

        lines += self._describe_disclosures()
        lines += ["", "aggregation stages", *self._describe_stages()]
        lines += ["", "threat model", *(f"  {text}" for text in self.threat_models)]
        if self.remark:
            lines += ["", self.remark]
        return "\n".join(lines)

    def _describe_study(self) -> list[str]:
        """Return the criteria and variables in the canonical SQL that a node's owner sees."""
        lines = []
        if self.study.cohort:
            lines += ["", "study cohort"]
            lines += [f"  {criterion.name}: {criterion.expression.text}" for criterion in self.study.cohort]
        if self.study.variables:
            lines += ["", "variables"]
            lines += [f"  {variable.name} = {variable.expression.text}" for variable in self.study.variables]
        if self.study.target:
            lines += ["", f"target: {self.study.target}"]
        if self.study.targets:
            lines += ["", f"targets: {', '.join(self.study.targets)}"]
        if self.study.features:
            lines += ["", f"features: {', '.join(self.study.features)}"]
        if self.study.embeddings:
            lines += ["", "embeddings"]
            lines += [f"  {column}: {backbone}" for column, backbone in self.study.embeddings]
        if self.study.optional_columns:
            lines += ["", f"optional columns: {', '.join(self.study.optional_columns)}"]
        return lines

    def _describe_disclosures(self) -> list[str]:
        """Return a paragraph for each receiver, with a line for each type of message that it gets."""
        lines = []
        for receiver in dict.fromkeys(disclosure.receiver for disclosure in self.disclosures):
            lines += ["", f"{receiver} receives"]
            for disclosure in self.disclosures:
                if disclosure.receiver == receiver:
                    size = self._describe_size(disclosure)
                    lines.append(f"  {disclosure.message} from {disclosure.senders} ({size}): {disclosure.discloses}")
        return lines

    def _describe_stages(self) -> list[str]:
        """Return the lines about the aggregation: each stage's effect, the clients' weights, and the notes."""
        lines = [f"  {name}: {effect}" for name, effect in self.protections]
        if not self.protections:
            lines.append("  none: this protocol has no aggregation")
        if self.client_weights:
            contributors = "devices" if self.has_devices else "clients"
            lines.append(f"  {contributors} are weighted {self.client_weights}")
        lines += [f"  note: {note}" for note in self.stage_notes]
        return lines

    def _describe_size(self, disclosure: Disclosure) -> str:
        """Describe a message's size. ``disclosure.models`` is the number of copies of the model that it carries."""
        if not disclosure.models:
            return "small" if disclosure.small else "size varies"
        if self.model_bytes is None:
            return f"at least {disclosure.models} x the model each"
        return f"at least {_format_bytes(disclosure.models * self.model_bytes)} each"


@dataclass
class _Measurements:
    """What the plan's data reveals about a run. A field keeps its default if it could not be measured.

    Args:
        data: the data, split among the parties.
        population: the number of parties.
        party_sizes: each party's number of training examples.
        model_bytes: the size of the exchanged model.
        remarks: the warnings about the data, or why it could not be measured.
    """

    data: FederatedData | None = None
    population: int | None = None
    party_sizes: list[int] = field(default_factory=list)
    model_bytes: int | None = None
    remarks: list[str] = field(default_factory=list)


def _measure(plan: Plan) -> _Measurements:
    """Load the plan's data and build its model, if it trains one, to learn their sizes."""
    measured = _Measurements()
    if "learner" not in plan.protocol.uses:
        if plan.aggregation.is_secure and not plan.dp_unit:  # its thresholds depend on the number of parties
            with suppress(ConfigError):
                measured.population = count_parties(plan)
        return measured

    # A plan is explained even if its data cannot be loaded here. What was measured before the error is kept.
    try:
        loaded = load_data(plan)
        data = prepare_data(plan, loaded)
        measured.data = data
        measured.population = len(data)
        measured.party_sizes = list_public_sizes(data) if plan.hides_rows else data.sizes.tolist()

        params = check(plan, data)
        measured.model_bytes = params.flat.nbytes or _measure_model_file(plan)
        measured.remarks = [*check_support(plan, data), *list_size_warnings(plan, params.layout.size)]
        measured.remarks += list_loader_warnings(plan, loaded)
    except ConfigError as error:
        measured.remarks = [*_list_plan_warnings(plan), f"sizes are not known: {error}"]

    return measured


def explanation(plan: Plan, *, daily_users: int | None = None) -> Explanation:
    """Return the disclosures and privacy guarantee of ``plan``, as declared by its protocol and stages.

    Args:
        plan: what to explain.
        daily_users: for a fleet, the number of devices that check in on a day, from which the run's duration follows.

    Raises:
        ConfigError: the plan's data configuration invalidates the guarantee.
    """
    if daily_users is not None and not plan.protocol.terms().has_devices:
        raise ConfigError("--daily-users applies only to the protocols fleet and fleet_statistics; omit it")

    share_remarks = []
    if plan.shares:
        parties = count_parties(plan)
        shares = ", ".join(plan.shares)
        plan = plan.for_parties(parties)

        assert parties is not None  # for_parties has rejected a plan without [data]
        share_remarks.append(f"{shares}: resolved for the {format_count(parties, 'site')} of [data]; {_OTHER_DIGEST}")

    measured = _measure(plan)
    plan = plan.for_parties(measured.population)
    datasets = []
    if measured.data is not None:
        require_stable_preprocessing(plan, measured.data)
        datasets.append(measured.data)

    remarks = [*share_remarks, *measured.remarks, *_check_device_export(plan, measured.data)]
    if not plan.bundles_learner:
        for program in list_programs(plan.learner):
            remarks.append(
                f"each site runs its own program {program!r}: determinism is up to that script, and the guarantees"
                " cover only what it sends through hansa.client"
            )

    fingerprints = fingerprint_data(plan, datasets)
    privacy = statement(plan, measured.population, measured.party_sizes)
    privacy = privacy.with_lineage(trace_plan(plan, Path("runs")), fingerprints)

    prominent_threats = list_prominent_threats(plan, measured.population)
    if memorization := describe_memorization(plan, privacy.dp):
        prominent_threats += render_exposure([memorization], privacy.remedy)

    settings = _get_settings(plan.protocol)

    return Explanation(
        name=plan.name,
        digest=plan.digest,
        protocol=type(plan.protocol).__name__,
        settings=_add_own_stopping_rule(settings, plan),
        waits=_describe_round(plan, plan.protocol.terms(), measured.population, measured.model_bytes, daily_users),
        disclosures=list(privacy.disclosures),
        protections=list(privacy.protections),
        threat_models=list(privacy.threats),
        guarantee=privacy.guarantee,
        model_bytes=measured.model_bytes,
        remark="\n".join(remarks),
        privacy=privacy,
        training=list_effective_settings(plan),
        client_weights=describe_effective_weights(list_requirements(plan.protocol, stages(plan.aggregation))),
        stage_notes=list(list_notes(plan.protocol, stages(plan.aggregation)).values()),
        has_devices=plan.protocol.terms().has_devices,
        study=plan.study,
        prominent_threats=prominent_threats,
    )


def _add_own_stopping_rule(settings: dict[str, Any], plan: Plan) -> dict[str, Any]:
    """Return the settings with the rule by which the protocol stops unasked, where scripts look for a starter's rule."""
    facts = get_protocol_facts(plan.protocol)
    if not facts.own_patience:
        return settings

    stop = {"metric": facts.stopping_metric, "patience": facts.own_patience}
    return {**settings, "evaluation": {"parties_every": 0, **settings["evaluation"]}, "stop": stop}


def _check_device_export(plan: Plan, data: FederatedData | None) -> list[str]:
    """Export a fleet's model as ``hansa submit`` does, and return a line with the outcome; none for any other plan.

    A model that devices cannot run is no error here, because the plan can still be simulated.
    """
    if not plan.protocol.terms().has_devices or "learner" not in plan.protocol.uses:
        return []
    if data is None:
        return ["the export for devices is not checked, because it needs sample data from the plan's [data] table"]

    try_export = TRY_EXPORT.load()
    try:
        export = try_export(plan)
    except MissingExtra as error:
        return [f"the export for devices is not checked: {error}"]
    except ConfigError as error:
        return [f"warning: hansa submit will reject this plan: {error}"]

    outcome = f"devices can train this model; its training graph takes {_format_bytes(export.training_bytes)}"
    if export.prefix_bytes:
        outcome += f", and its prefix {_format_bytes(export.prefix_bytes)}"
    return [outcome, *(f"warning: {warning}" for warning in export.warnings)]


def _list_plan_warnings(plan: Plan) -> list[str]:
    """Return the warnings that need no data."""
    return check_components(plan.protocol, plan.learner, stages=stages(plan.aggregation))


def _measure_model_file(plan: Plan) -> int | None:
    """Return the bytes that a learner exchanges of the model in ``[inputs] model``; None if that names no file."""
    if "model" not in plan.files or not isinstance(plan.learner, SupportsGivenLayout):
        return None

    from hansa.artifacts.model_file import load_initial_model  # few plans need it, and the command should start quickly

    return plan.learner.adopt(load_initial_model(plan.files["model"]).params).flat.nbytes


def _format_bytes(size: int) -> str:
    if size < 50:  # This would round to 0.0 kB.
        return f"{size} bytes"
    return f"{size / 1e3:,.1f} kB"


def _get_settings(protocol: Any) -> dict[str, Any]:
    """Return all of the protocol's settings, including defaults, which apply just as explicit values do."""
    return {
        setting.name: schema.write(getattr(protocol, setting.name))
        for setting in fields(protocol)
        if not setting.metadata.get(schema.ASIDE)
    }


def _describe_round(
    plan: Plan, terms: Terms, population: int | None, model_bytes: int | None, daily_users: int | None
) -> list[str]:
    """Describe a round: the protocol's forecast, the timeout, the quorum and the total size of the updates."""
    lines = []
    if population is not None:
        try:
            forecast = plan.protocol.forecast(population)
        except ConfigError as error:
            if not terms.has_devices:
                raise
            forecast = f"warning: the data is enough to submit the plan, but not to simulate it: {error}"
        if forecast:
            lines.append(forecast)
    if terms.has_devices:
        describe_rounds = DESCRIBE_ROUNDS.load()
        lines += describe_rounds(plan.protocol, daily_users)
    elif terms.timeout is not None:
        lines.append(f"timeout: {terms.timeout:g} s")

    # Without a cohort size or a list of named parties, every party takes part.
    if terms.cohort is None and terms.named is None:
        cohort_size = population
    else:
        cohort_size = terms.cohort or len(terms.named or ())
    if "aggregation" not in plan.protocol.uses or cohort_size is None:
        return lines

    if not terms.has_devices:
        lines.append(_describe_quorum(terms, cohort_size))
    return lines + _describe_traffic(plan, cohort_size, model_bytes)


def _describe_quorum(terms: Terms, cohort_size: int) -> str:
    """Describe how many parties must answer, and what happens otherwise."""
    quorum = share_of(cohort_size, terms.quorum)
    has_one_aggregate_per_round = terms.reports is None
    if not has_one_aggregate_per_round:
        return f"{format_count(cohort_size, 'client')} and quorum {quorum} per aggregate; an aggregate below the quorum is dropped"

    fallback = "the round is skipped" if terms.skips else "the run fails and names the missing sites"
    return f"{format_count(cohort_size, 'client')} per round, quorum {quorum}; below the quorum {fallback}"


def _describe_traffic(plan: Plan, cohort_size: int, model_bytes: int | None) -> list[str]:
    """Return the line about a round's uplink and downlink, or none if their size is unknown."""
    payload = find_payload(plan.protocol.roles(plan.learner, plan.aggregation))
    if payload is not None and not payload.has_model:
        return [f"uplink: only {' and '.join(payload.extras)}; downlink: the model once, then the broadcast state"]

    updates = [kind.__name__ for kind in plan.aggregation.messages if models_in(kind, plan)]
    if model_bytes is None or not updates:
        return []

    uplink = f"at least {_format_bytes(cohort_size * model_bytes)} of {' and '.join(updates)}"
    return [f"uplink: {uplink}; downlink: the model to every sampled site"]
