"""The privacy statement of a plan: who receives which messages, what protects them, and the resulting guarantee."""

from __future__ import annotations

import importlib
import inspect
import re
import typing
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, final

import msgspec

from hansa._compat.statements import parse_claims
from hansa.config import catalog, registry, schema
from hansa.config.maturity import find_key_level
from hansa.config.spellings import renames_of
from hansa.core.learner import example_release, uses_dp_sgd
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.patterns.progress import REPORTS
from hansa.core.pipeline import Projection, Stage, stages
from hansa.core.pipeline_typing import list_accuracy_warnings
from hansa.core.privacy.allowance import Allowance
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.construction import MATURITY_LABELS, Construction
from hansa.core.privacy.events import Event, Mechanism
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import OBSERVER, Progress
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.errors import MissingExtra
from hansa.plan import Plan, plain
from hansa.privacy.accountant import account
from hansa.privacy.budget import accounting_terms
from hansa.privacy.claims import list_claims, needs_client_metrics
from hansa.privacy.lineage import (
    Ancestor,
    ModelGuarantee,
    compose,
    deduplicate,
    dump_lineage,
    make_unknown,
    select_data_inputs,
)
from hansa.privacy.noise_to_signal import describe_excess_noise

THREAT_MODEL: Final = re.compile(r"\*?Threat model\*?:\s*(.*?)(?:\n\n|\Z)", re.DOTALL)
"""Matches the threat-model paragraph of a docstring."""
_EXACT_METRICS: Final = "Clients report exact metrics and counts of their test rows, which no epsilon covers."
_BUNDLED_CODE: Final = (
    "The code bundle {} reads each party's data, and can do whatever that party's launcher allows, such as using the"
    " network. Clipping, noise and secure aggregation run outside it and cover the update that it returns. They do not"
    " cover its metrics, its timing or its failures, nor anything that it sends by itself or reads from the node's home."
)
_BUNDLE_ASSUMPTION: Final = "This assumes that the code bundle releases data only through its update"
_HISTOGRAMS: Final = (
    "For pooled_roc_auc, each party sends the evaluating server its test rows' counts by class, prediction and score bin,"
    " and the run's owner gets their sum. A count of 1 shows one row's class and approximate score."
)
_LINEAGE_MARKER: Final = ". That is for this run alone. With its ancestors: "


@final
class Disclosure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What one role learns from one message class.

    Args:
        receiver: the receiving role, or the observer (the run's owner).
        senders: the sending roles, as text.
        message: the name of the message class.
        discloses: what the receiver learns.
        models: the minimum number of model-sized vectors in one message.
        several: whether several parties have the receiving role.
        tag: the class's wire tag.
        small: whether the message has no tensors, whose size would depend on the model, the data or the settings.
    """

    receiver: str
    senders: str
    message: str
    discloses: str
    models: int
    several: bool = False
    tag: str = ""
    small: bool = True


@final
class Statement(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A plan's privacy statement as plain data, which a machine can store without the plan's libraries.

    Args:
        method, model: short descriptions of the protocol and the learner; ``model`` is empty without a learner.
        disclosures: every message class, by receiver.
        protections: the stages that an update passes through, each with its effect.
        guarantee: the guarantee against the participating parties, in prose.
        threats: the threat models of the protocol and the stages.
        settings: the plan with all defaults filled in.
        dp: the DP guarantees. This and the following fields are empty in a statement stored by 0.2.0.
        visibility: who sees individual updates; empty if the threat model alone says so.
        warnings: sentences that a user should read before running the plan.
        constructions: the cryptographic and DP constructions that the plan can use.
        ancestors: the runs and files that the run derives from, directly or not. ``dp`` does not cover them.
        fingerprints: identify the run's data: two runs that share one used the same data.
    """

    method: str
    model: str
    disclosures: tuple[Disclosure, ...]
    protections: tuple[tuple[str, str], ...]
    guarantee: str
    threats: tuple[str, ...]
    settings: dict[str, Any]
    dp: tuple[DPClaim, ...] = ()
    visibility: str = ""
    warnings: tuple[str, ...] = ()
    constructions: tuple[Construction, ...] = ()
    ancestors: tuple[Ancestor, ...] = ()
    fingerprints: tuple[str, ...] = ()

    @property
    def protects(self) -> bool:
        """Whether secure aggregation, DP or a cryptographic protocol protects anything."""
        return not self.guarantee.startswith("none")

    @property
    def asks_for_exact_metrics(self) -> bool:
        """Whether a plan with DP makes its clients report their test metrics, which they otherwise withhold."""
        return _EXACT_METRICS in self.warnings

    @property
    def hides_participation(self) -> bool:
        """Whether client-level DP protects the fact that a party took part."""
        if not self.dp:  # 0.2.0 stored only the prose
            return "one party is added or removed" in self.guarantee
        return any((claim.unit, claim.adjacency) == ("client", "add/remove") for claim in self.dp)

    @property
    def code(self) -> str:
        """The digest of the plan's code bundle; empty if it has none."""
        return str(self.settings.get("code", ""))

    @property
    def own_guarantee(self) -> str:
        """The part of ``guarantee`` that describes this run alone."""
        return self.guarantee.partition(_LINEAGE_MARKER)[0]

    @property
    def _claims(self) -> tuple[DPClaim, ...] | None:
        """``dp``, or the claims in the prose of a statement of 0.2.0; None if those cannot be read."""
        return self.dp or (() if self.fingerprints else parse_claims(self.own_guarantee))

    @property
    def model_guarantees(self) -> tuple[ModelGuarantee, ...]:
        """Each claim of ``dp``, composed with the ancestors; empty if there are none."""
        claims = self._claims if self.ancestors else None
        return tuple(compose(claim, self.ancestors, self.fingerprints) for claim in claims or ())

    def with_lineage(self, ancestors: Iterable[Ancestor], fingerprints: Collection[str]) -> Statement:
        """Return the statement of a run with these ancestors, on the data with these fingerprints."""
        unique = deduplicate(ancestors)

        # A hash of the rows is an output without noise, so a DP run keeps only those that an ancestor has released.
        released = {fingerprint for ancestor in unique for fingerprint in ancestor.fingerprints}
        kept = tuple(item for item in fingerprints if not (self.dp and item.startswith("rows:")) or item in released)
        linked = msgspec.structs.replace(self, ancestors=unique, fingerprints=kept)
        own = self.own_guarantee
        composed = "; ".join(map(str, linked.model_guarantees))

        return msgspec.structs.replace(linked, guarantee=own + _LINEAGE_MARKER + composed if composed else own)

    def pass_on(self, name: str, key: str, fingerprints: Collection[str] = ()) -> tuple[Ancestor, ...]:
        """Return the ancestors that a run inherits from this one: this run's, and then this run.

        Args:
            name, key: this run's name and :attr:`Ancestor.key`.
            fingerprints: identify this run's data if the statement is of 0.2.0, which has none.
        """
        own = Ancestor(
            name=f"run {name}",
            key=key,
            claims=self._claims,
            fingerprints=self.fingerprints or tuple(fingerprints),
            code=self.code,
        )
        return (*self.ancestors, own)

    def dump_lineage(self, name: str) -> str:
        """Return what the model file of this run, named ``name``, records about its origin."""
        return dump_lineage(self.pass_on(name or "without a name", ""))

    def summarize(self) -> list[str]:
        """Return one line for each DP claim of the run and, if it has ancestors, for each guarantee of its model."""
        alone = ", for this run alone" * bool(self.ancestors)
        return [
            *(f"privacy: {claim.format(claim.epsilon)}{alone}" for claim in self.dp),
            *(f"model guarantee: {guarantee}" for guarantee in self.model_guarantees),
        ]

    @property
    def budget_scope(self) -> str:
        """The delta, unit and adjacency of the epsilon in the run's records; empty if the statement has no such claim."""
        return next((claim.scope for claim in self.dp if claim.budget is not None), "")

    def rows(self) -> list[tuple[str, str]]:
        """Return the guarantee as labelled rows. A label that starts with spaces belongs to the row above it."""
        scope = ", for this run alone" if self.ancestors else ""
        rows = [
            row
            for claim in self.dp
            for row in (
                ("Differential privacy", claim.headline + scope),
                *((f"  {key}", text) for key, text in claim.rows()),
            )
        ]
        if self.dp and self.visibility:
            rows.append(("Visibility", self.visibility))

        rows = rows or [("guarantee", self.guarantee)]
        for maturity, label in MATURITY_LABELS.items():
            listed = [used for used in self.constructions if used.maturity == maturity]
            if listed:
                rows.append(("Constructions", f"{label}: {'; '.join(used.name for used in listed)}"))
            paths = [used.specification for used in listed if used.specification and not used.published]
            if paths:
                rows.append(("  specified in", f"{', '.join(paths)} (in the source distribution)"))

        lineage = [
            *(("Model guarantee", str(guarantee)) for guarantee in self.model_guarantees),
            *(("Derived from", ancestor.describe()) for ancestor in self.ancestors),
        ]
        return [*lineage, *rows, *(("Warning", text) for text in self.warnings)]

    def lines(self) -> list[str]:
        """Return :meth:`rows` for a terminal."""
        return [
            f"{label}: {text}" if label in ("guarantee", "Warning") else f"{label:<22} {text}"
            for label, text in self.rows()
        ]

    def without_details(self) -> Statement:
        """Return the statement with only the fields that 0.2.0 can decode."""
        return Statement(*msgspec.structs.astuple(self)[: self.__struct_fields__.index("dp")])


def statement(plan: Plan, population: int | None = None, sizes: Collection[int] = ()) -> Statement:
    """Build the privacy statement of ``plan`` from the declarations of its protocol, learner and stages.

    Args:
        plan: the plan.
        population: the number of parties that own data, if known. Client-level epsilon depends on it.
        sizes: each party's number of training examples, if known. Example-level epsilon depends on them.

    >>> from hansa import FedAvg
    >>> from hansa.learners import Softmax
    >>> first = statement(Plan(FedAvg(rounds=5, cohort=10), Softmax())).disclosures[0]
    >>> first.receiver, first.discloses
    ('server', "one party's model update, its number of examples and its training metrics")
    """
    terms = accounting_terms(plan.protocol.terms(), plan.aggregation)
    parts = _list_stages(plan)
    fixed_point_sums = (
        plan.protocol.sums and plan.aggregation.is_secure and not any(isinstance(stage, Mechanism) for stage in parts)
    )
    claims = list_claims(plan, population, sizes)
    disclosures = _list_disclosures(plan)
    guarantee = _describe_guarantee(plan, terms, parts, population, _describe_example_dp(plan, terms, sizes))
    assumptions = [_BUNDLE_ASSUMPTION] if plan.code and not guarantee.startswith("none") else []
    parties = population or (plan.data and plan.data.population)
    result = Statement(
        method=_summarize(plan.protocol, "protocols"),
        model=_summarize(plan.learner, "learners") if "learner" in plan.protocol.uses else "",
        disclosures=disclosures,
        protections=tuple(
            (
                schema.type_name(type(stage)) or type(stage).__name__,
                ((fixed_point_sums and stage.effect_on_sums) or stage.effect).format(**_format_settings(stage))
                + _describe_fidelity(plan, stage, population)
                or "not said",
            )
            for stage in parts
        ),
        guarantee=". ".join((guarantee, *_qualify_claims(claims), *assumptions)),
        threats=tuple(
            dict.fromkeys(
                text for part in (plan.protocol, plan.protocol.question, *parts) for text in _find_threat_model(part)
            )
        ),
        settings=plain(plan, defaults=True),
        dp=claims,
        visibility=_describe_visibility(plan, parts, claims),
        warnings=(
            *([_BUNDLED_CODE.format(plan.code)] if plan.code else ()),
            *(text for part in (plan.protocol, *parts) for text in getattr(part, "privacy_warnings", ())),
            *list_accuracy_warnings(plan.aggregation),
            *[_HISTOGRAMS] * plan.sends_histograms,
            *(f"{text}." for text in [describe_excess_noise(parts, terms.cohort)] if text),
            *(
                [_EXACT_METRICS]
                if plan.dp_unit and "learner" in plan.protocol.uses and needs_client_metrics(plan)
                else ()
            ),
        ),
        constructions=tuple(used for used in plan.constructions if not parties or parties >= used.min_parties),
    )

    # The plan only names its inputs; a runtime that knows their origin replaces these.
    return _flag_toy_keys(result, plan).with_lineage(map(make_unknown, select_data_inputs(plan.inputs).values()), ())


def _flag_toy_keys(result: Statement, plan: Plan) -> Statement:
    """Withdraw the claims that rest on encryption, if the plan has toy keys."""
    key_level = find_key_level(plan.protocol)
    if key_level is None or key_level[1] != "toy":
        return result

    warning = (
        f'{key_level[0]} = "toy" uses insecure 768-bit keys, for tests only. Whoever receives a ciphertext can break its'
        " key and read the labels, gradients or features in it."
    )
    return msgspec.structs.replace(
        result,
        guarantee=". ".join(
            filter(None, ("none. With toy keys the encryption protects nothing", plan.protocol.promise))
        ),
        threats=("With toy keys, nothing below that relies on encryption holds.", *result.threats),
        warnings=(warning, *result.warnings),
    )


def disclosed(kind: type[Message], plan: Plan) -> str:
    """Return what the receiver learns from a message class under ``plan``."""
    if plan.protocol.sums:  # its contributions carry neither an update nor a weight or metrics
        return re.sub("model update(, its number of examples and its training metrics)?", "local sums", kind.discloses)
    return kind.discloses.replace("model update", plan.protocol.contributes)


def models_in(kind: type[Message], plan: Plan) -> int:
    """Return the minimum number of model-sized vectors in a message of this class."""
    if "learner" not in plan.protocol.uses:
        return 0
    if kind in plan.aggregation.messages and any(isinstance(stage, Projection) for stage in _list_stages(plan)):
        return 0
    return sum(hint in (Tensor, Params) for hint in _get_field_types(kind))


@lru_cache(maxsize=1024)
def _get_field_types(kind: Hashable) -> tuple[Any, ...]:
    """Return the field types of a message class."""
    return tuple(typing.get_type_hints(kind).values())


def _summarize(part: Any, group: str) -> str:
    """Return a component's class name and its summary in the catalog or, for a user's own class, in its docstring.

    >>> from hansa.learners import Softmax
    >>> _summarize(Softmax(), "learners")
    'Softmax: Multinomial logistic regression'
    """
    name = type(part).__name__
    registered = registry.standard_name(group, schema.type_name(type(part)) or "")

    _, summary = catalog.describe(group).get(registered, ("", ""))
    if not summary:
        summary, code, _ = " ".join((inspect.getdoc(type(part)) or "").partition("\n\n")[0].split()).partition("``")
        if code:
            summary = summary[: max(summary.rfind(mark) for mark in ":;.,") + 1]
        summary = summary.rstrip(":;., ")

    return summary if name in summary else ": ".join(filter(None, (name, summary)))


def _list_stages(plan: Plan) -> Sequence[Any]:
    return stages(plan.aggregation) if "aggregation" in plan.protocol.uses else []


def _describe_fidelity(plan: Plan, stage: Any, population: int | None) -> str:
    """Return sentences on how a secure sum differs from ``mean()``; empty for other stages and for exact sums."""
    if plan.protocol.sums or not hasattr(stage, "describe_rounding"):
        return ""

    terms = plan.protocol.terms()
    parts = stages(plan.aggregation)
    cohort = len(terms.named) if terms.named is not None else terms.cohort or population

    cohort, means = getattr(plan.protocol, "leaf_means", (cohort, 0))
    rounding = stage.describe_rounding(cohort, parts[: parts.index(stage)])
    if rounding and means:
        rounding += (
            f". That covers every region's mean; a server round adds up {means} of them per region, and the weighted"
            " means of the higher levels do not enlarge the error"
        )

    sentences = rounding, getattr(stage, "weighting", "")
    return "".join(f". {text[0].upper()}{text[1:]}" for text in sentences if text)


def _list_disclosures(plan: Plan) -> tuple[Disclosure, ...]:
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    disclosures = [
        Disclosure(
            receiver=name,
            senders=" or ".join(f"other {other}s" if other == name else other for other in senders),
            message=kind.__name__,
            discloses=disclosed(kind, plan),
            models=models_in(kind, plan),
            several=role.multi_party,
            tag=kind.tag,
            small=not any(
                container.__name__ in str(hint) for container in (Tensor, Params) for hint in _get_field_types(kind)
            ),
        )
        for name, role in roles.items()
        for kind, senders in role.receives.items()
    ]
    reporters = " or ".join(name for name, role in roles.items() if role.starts)
    reports = REPORTS if plan.sends_histograms else (Progress,)

    return (
        *disclosures,
        *(
            Disclosure(
                receiver=OBSERVER, senders=reporters, message=r.__name__, discloses=r.discloses, models=0, tag=r.tag
            )
            for r in reports
        ),
    )


def _format_settings(stage: Any) -> dict[str, Any]:
    """Return a stage's settings for its ``effect`` template, with tables, nested stages and None as text."""
    names = [*getattr(stage, "__dataclass_fields__", {}), *renames_of(type(stage)).settings]
    return {name: _format_value(getattr(stage, name)) for name in names}


def _format_value(value: Any) -> Any:
    if isinstance(value, Stage):
        table = schema.write(value, spelling="standard")
        del table["name"]
        return f"{schema.display_name(type(value))} ({_format_value(table)})"

    if isinstance(value, Mapping):
        return ", ".join(f"{key} = {item}" for key, item in value.items())
    return "none" if value is None else value


def _describe_guarantee(plan: Plan, terms: Terms, parts: Sequence[Any], population: int | None, examples: str) -> str:
    """Describe the combined guarantee of the stages: secure aggregation and differential privacy.

    ``examples`` describes the learner's example-level guarantee.
    """
    if plan.protocol.promise:
        return plan.protocol.promise

    secure = bool(parts) and plan.aggregation.is_secure
    releases = [stage.guarantee() for stage in parts if isinstance(stage, Mechanism)]
    if "learner" not in plan.protocol.uses and not releases:
        view = "each role sees only the messages listed for it, and can infer what the threat model describes"
        label = next((claim for claim in plan.protocol.dp_claims if claim.unit == "label"), None)
        if label:
            return (
                f"{view}; label differential privacy by {label.mechanism}: epsilon"
                f" {label.epsilon:g} at delta {label.delta:g}, when one label is replaced; {label.note}"
            )
        return f"{view}. No noise is added, so no differential privacy holds"

    if not secure and not releases and not examples:
        trusted = "the aggregating party is trusted" if parts else "every receiver sees its messages unprotected"
        return f"none. No noise is added, so no differential privacy holds; no secure aggregation, so {trusted}"

    visibility = _describe_aggregator_view(plan, parts)
    if not releases and not examples:
        return f"{visibility}. No noise is added, so no differential privacy holds"

    if not releases:
        visibility = visibility if secure else "the aggregating party sees every update"
        return f"{visibility}. {examples}. There is no client-level guarantee"

    if plan.protocol.allowance is not None:
        text = f"{visibility}. Differential privacy by {_describe_budget(plan, plan.protocol.allowance)}"
    else:
        text = f"{visibility}. Differential privacy by " + "; ".join(
            _describe_mechanism(event, terms, population) for event in releases
        )

    noise_warning = describe_excess_noise(parts, terms.cohort)
    return ". ".join(filter(None, (text, examples, noise_warning and noise_warning[0].upper() + noise_warning[1:])))


def _qualify_claims(claims: Sequence[DPClaim]) -> Iterator[str]:
    """Yield the claims' replace-one epsilons, assumptions and exclusions, for readers of the prose alone."""
    for claim in claims:
        if claim.replace_epsilon is not None:
            yield (
                f"One record of a known member has epsilon {claim.replace_epsilon:.3g} at delta {claim.delta:g}, when"
                " one party has its data replaced"
            )
        yield from (f"This assumes that {assumption}" for assumption in claim.assumptions)

    exclusions = dict.fromkeys(exclusion for claim in claims for exclusion in claim.exclusions)
    yield from (f"The guarantee excludes {exclusion}" for exclusion in exclusions)


def _describe_aggregator_view(plan: Plan, parts: Sequence[Any]) -> str:
    secure = bool(parts) and plan.aggregation.is_secure
    view = plan.protocol.exposes or (
        "no party sees a single update" if secure else "the aggregating party sees every update and is trusted"
    )
    if parts and plan.aggregation.group_size is not None:
        view += (
            f", but the aggregating party sees the mean of each group of at least {plan.aggregation.group_size} parties"
        )

    return view


def _describe_visibility(plan: Plan, parts: Sequence[Any], claims: Sequence[DPClaim]) -> str:
    """Describe who sees individual updates, and whether the DP guarantees trust that party."""
    if not parts:
        return ""

    central = any(claim.mechanism.startswith(("central", "DP-FTRL")) for claim in claims)
    if plan.aggregation.is_secure or plan.protocol.exposes:
        return _describe_aggregator_view(plan, parts) + "; the aggregating party is trusted to add the noise" * central
    if claims and not central:
        return "the aggregating party sees every update, after its sender has added the noise"
    return _describe_aggregator_view(plan, parts)


def _describe_budget(plan: Plan, allowance: Allowance) -> str:
    """Describe the mechanism and the epsilon of a budgeted run, and the round at which the budget stops it."""
    planned = plan.protocol.within(None).terms().rounds
    rounds = plan.protocol.terms().rounds or 1
    event = allowance.after(rounds)
    early = f"; the run ends there, after {rounds} of {planned} rounds" if rounds != planned else ""
    return f"{event}: {account(event, allowance.delta)}. The budget is epsilon {allowance.epsilon:g}{early}"


def _describe_mechanism(release: Event, terms: Terms, population: int | None) -> str:
    """Describe one mechanism over a run, with its epsilon if the population is known and the accountant installed."""
    if population is None:
        return str(release)

    event = terms.event(release, population)
    try:
        return f"{event}: {account(event)}"
    except MissingExtra as missing:
        return f"{event}; {missing.reason}"


def _describe_example_dp(plan: Plan, terms: Terms, sizes: Collection[int]) -> str:
    """Describe the learner's example-level guarantee with its range of epsilon across parties; empty without DP-SGD."""
    if "learner" not in plan.protocol.uses or not uses_dp_sgd(plan.learner):
        return ""

    prefix = "Example-level differential privacy by DP-SGD at each party"
    allowance = plan.protocol.allowance
    if allowance is not None and allowance.release is None:
        return (
            f"{prefix}: epsilon {allowance.epsilon:g} at most for each party, at delta {allowance.delta:g}, when one example is added or"
            " removed; a party trains no more often than the budget allows"
        )

    events = {size: release for size in sorted(set(sizes) - {0}) if (release := example_release(plan.learner, size))}
    if not events:
        return prefix

    # Epsilon grows with q sqrt(steps), which is not monotone in the dataset size because steps is an integer.
    ranked = sorted(events, key=lambda size: events[size].probability * events[size].steps ** 0.5)
    try:
        guarantees = {size: account(terms.event(events[size], len(sizes))) for size in (ranked[0], ranked[-1])}
    except MissingExtra as missing:
        return f"{prefix}; {missing.reason}"

    epsilons = " to ".join(
        f"{guarantee.epsilon:.3g} for a party with {size} examples" for size, guarantee in guarantees.items()
    )
    if len({f"{guarantee.epsilon:.3g}" for guarantee in guarantees.values()}) == 1:
        epsilons = f"{guarantees[ranked[0]].epsilon:.3g} for each party"

    return (
        f"{prefix}: epsilon {epsilons}, at delta {guarantees[ranked[0]].delta:g}, when one example is added or removed and the party trains in"
        " each round"
    )


def threat_model(module: str) -> list[str]:
    """Return the threat model that a module declares, preceded by the one that it extends.

    Raises:
        ValueError: the module states no threat model.
    """
    imported = importlib.import_module(module)
    declared = getattr(imported, "THREAT_MODEL", None)
    if not isinstance(declared, ThreatModel):
        declared = _parse_threat_model(inspect.getdoc(imported) or "")

    if declared is None:
        raise ValueError(f"{module} must state its threat model: declare THREAT_MODEL = ThreatModel(...)")

    inherited = threat_model(declared.extends) if declared.extends else []
    if declared.text:
        return [*inherited, declared.text[0].upper() + declared.text[1:]]
    return inherited


def _parse_threat_model(docstring: str) -> ThreatModel | None:
    """Return the threat model in a module docstring, where extensions written for 0.2.0 state it."""
    paragraph = THREAT_MODEL.search(docstring)
    if paragraph is None:
        return None

    body = " ".join(paragraph[1].split())
    reference = re.match(r"that of :mod:`([\w.]+)`[.;]?\s*(.*)", body)
    if reference:
        return ThreatModel(reference[2], extends=reference[1])
    return ThreatModel(body)


def _find_threat_model(part: Any) -> list[str]:
    """Return the threat model of the first class in the component's MRO whose module states one."""
    for kind in type(part).__mro__:
        try:
            return [re.sub(r":\w+:`~?([\w.]+)`|``([^`]+)``", r"\1\2", text) for text in threat_model(kind.__module__)]
        except ValueError:
            continue
    return []
