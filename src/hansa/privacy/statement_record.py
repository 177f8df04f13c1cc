"""A plan's privacy statement as plain data: who receives which messages, what protects them, and the guarantee.

Each fact on which code decides has a field, and the sentences are for people. A statement of 0.6.0 or earlier has
sentences alone, so the properties read the fields of its upgraded form; see :mod:`hansa._compat.statements`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final, final

import msgspec
from msgspec import UNSET, UnsetType

from hansa._compat import statements as former_statements
from hansa.core.message import ContentKind
from hansa.core.privacy.claim import PUBLIC_NOISE, DPClaim
from hansa.core.privacy.construction import MATURITY_LABELS, Construction
from hansa.core.privacy.facts import Fact
from hansa.core.privacy.threat_model import THE_SERVER
from hansa.privacy.data_versions import is_data_version
from hansa.privacy.lineage import (
    Ancestor,
    ModelGuarantee,
    compose,
    deduplicate,
    dump_lineage,
    select_trained,
)
from hansa.privacy.rating import Rating, rate_guarantee

HUB_OPERATOR: Final = "the hub's operator"
_WITH_ANCESTORS: Final = ". That is for this run alone. With its ancestors: "


@final
class Disclosure(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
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
        sender_roles: the sending roles.
        content_kind: what the message holds. This and ``sender_roles`` are unset if 0.6.0 or earlier stored it; see
            :meth:`Statement.list_disclosures`.
    """

    receiver: str
    senders: str
    message: str
    discloses: str
    models: int
    # Programs read these three from stored statements, and a field with a factory is written even at its default.
    several: bool = msgspec.field(default_factory=bool)
    tag: str = msgspec.field(default_factory=str)
    small: bool = msgspec.field(default_factory=lambda: True)
    sender_roles: tuple[str, ...] | UnsetType = UNSET
    content_kind: ContentKind | UnsetType = UNSET


@final
class Statement(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A plan's privacy statement as plain data, which a machine can store without the plan's libraries.

    Args:
        method, model: short descriptions of the protocol and the learner; ``model`` is empty without a learner.
        disclosures: every message class, by receiver.
        protections: the stages that an update passes through, each with its effect, and then the extra tensors.
        guarantee: the guarantee against the participating parties, in prose.
        threats: the threat models of the protocol and the stages, and then :attr:`exposure` and :attr:`remedy`.
        settings: the plan with all defaults filled in.
        dp: the DP guarantees. This and the following fields are empty in a statement stored by 0.2.0.
        visibility: who sees individual updates; empty if the threat model alone says so.
        warnings: sentences that a user should read before running the plan.
        constructions: the cryptographic and DP constructions that the plan can use.
        ancestors: the runs and files that the run derives from, directly or not. ``dp`` does not cover them.
        fingerprints: identify the run's data: two runs that share one used the same data. The data versions among them
            (:mod:`.data_versions`) are only a record.
        facts: the facts that hold for the run. It is None if 0.6.0 or earlier stored the statement, and the following fields
            are then empty too.
        leaks, leak_remedy: the stored form of :attr:`exposure` and :attr:`remedy`.
        two_site_leaks: those of the ``leaks`` that concern only a run of two sites.
        idle_protections: the positions of the ``protections`` that do nothing in this plan.
        guarantee_alone: the part of ``guarantee`` that describes this run alone; empty if that is all of it.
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
    facts: tuple[Fact, ...] | None = None
    leaks: tuple[str, ...] = ()
    leak_remedy: str = ""
    two_site_leaks: tuple[str, ...] = ()
    idle_protections: tuple[int, ...] = ()
    guarantee_alone: str = ""

    def upgrade(self) -> Statement:
        """Return the statement with all of today's fields, whichever release has stored it."""
        if self.facts is not None:
            return self

        from hansa._compat.statement_sentences import add_facts  # it builds on this module's classes

        return add_facts(self)

    def _has(self, fact: Fact) -> bool:
        return fact in (self.upgrade().facts or ())

    def list_disclosures(self) -> tuple[Disclosure, ...]:
        """Return the disclosures, each with its ``sender_roles`` and its ``content_kind``."""
        return self.upgrade().disclosures

    @property
    def exposure(self) -> list[str]:
        """What each party can learn in this run, as clauses with the worst first; empty if 0.5.0 or earlier stored it."""
        return list(self.upgrade().leaks)

    @property
    def exposure_among_many(self) -> list[str]:
        """The :attr:`exposure` of a run that is known to have more than two sites."""
        upgraded = self.upgrade()
        return [leak for leak in upgraded.leaks if leak not in upgraded.two_site_leaks]

    @property
    def remedy(self) -> str:
        """What would protect the records from every party, as a noun phrase; empty if none is needed or offered."""
        return self.upgrade().leak_remedy

    @property
    def threat_models(self) -> list[str]:
        """The ``threats`` without the sentences on :attr:`exposure` and :attr:`remedy`, with which they end."""
        n_rendered = len(render_exposure(self.exposure, self.remedy))
        return list(self.threats[: len(self.threats) - n_rendered])

    @property
    def effects(self) -> list[str]:
        """What each of the ``protections`` does, without those that do nothing in this plan."""
        idle = self.upgrade().idle_protections
        return [effect for position, (_, effect) in enumerate(self.protections) if position not in idle]

    def summarize_exposure(self, *, on_hub: bool) -> list[str]:
        """Return a sentence on the worst exposure, and one on its remedy, if any. ``on_hub`` says that the hub is the server."""
        if not self.exposure:
            return []

        worst = self.exposure[0]
        if on_hub:
            worst = worst.replace(THE_SERVER, HUB_OPERATOR)

        sentences = [f"{worst[:1].upper()}{worst[1:]}."]
        if self.remedy:
            sentences.append(f"The remedy is {self.remedy}.")
        return sentences

    @property
    def protects(self) -> bool:
        """Whether secure aggregation, DP or a cryptographic protocol protects anything."""
        return self._has("protects")

    @property
    def denies_dp(self) -> bool:
        """Whether the statement says that no DP holds.

        If this is false and ``dp`` is empty, the protocol states its own kind of guarantee, or none.
        """
        return self._has("denies_dp")

    @property
    def shows_updates(self) -> bool:
        """Whether the aggregating party sees every single update."""
        return self._has("shows_updates")

    @property
    def hides_updates(self) -> bool:
        """Whether secure aggregation hides every single update."""
        return self._has("hides_updates")

    @property
    def sums_example_counts(self) -> bool:
        """Whether the plan has a secure sum weight the updates by examples, so that the server learns the total count."""
        aggregation = self.settings.get("aggregation")
        stages = aggregation if isinstance(aggregation, list | tuple) else [aggregation]
        is_weighted = any(isinstance(stage, dict) and stage.get("weights") == "examples" for stage in stages)
        return self.hides_updates and is_weighted

    @property
    def senders_add_noise(self) -> bool:
        """Whether the updates that the aggregating party sees already have their noise."""
        return self._has("senders_add_noise")

    @property
    def coalitions_differ(self) -> bool:
        """Whether the secure sums of two coalitions differ by one party's contribution, so that subtracting reveals it."""
        return self._has("coalitions_differ")

    @property
    def has_toy_keys(self) -> bool:
        """Whether the plan's keys are too short to protect anything."""
        return self._has("has_toy_keys")

    @property
    def has_plugin_query(self) -> bool:
        """Whether the plan runs a query that is not Hansa's own."""
        return self._has("has_plugin_query")

    @property
    def sends_extras(self) -> bool:
        """Whether the parties send extra tensors, which ``protections`` then lists."""
        return self._has("sends_extras")

    @property
    def sends_model(self) -> bool:
        """Whether the parties send model updates, given that they train a model."""
        return not self._has("omits_model")

    @property
    def has_former_replace_one_claim(self) -> bool:
        """Whether this is a statement of 0.2.0, which has no ``dp``, whose guarantee is under replace-one adjacency."""
        return self.facts is None and not self.dp and former_statements.REPLACE_ONE in self.guarantee

    @property
    def asks_for_exact_metrics(self) -> bool:
        """Whether a plan with DP makes its clients report their test metrics, which they otherwise withhold."""
        return self._has("asks_for_exact_metrics")

    @property
    def hides_participation(self) -> bool:
        """Whether client-level DP protects the fact that a party took part."""
        if self.facts is None and not self.dp:
            return former_statements.ADDS_OR_REMOVES_PARTY in self.guarantee
        return any((claim.unit, claim.adjacency) == ("client", "add/remove") for claim in self.dp)

    @property
    def code(self) -> str:
        """The digest of the plan's code bundle; empty if it has none."""
        return str(self.settings.get("code", ""))

    @property
    def purpose(self) -> str:
        """Why the run is wanted, in its submitter's words, which nobody has verified."""
        return str(self.settings.get("purpose", ""))

    @property
    def own_guarantee(self) -> str:
        """The part of ``guarantee`` that describes this run alone."""
        return self.upgrade().guarantee_alone or self.guarantee

    @property
    def caveat(self) -> str:
        """The sentence that must precede the guarantee of a simulation with DP; empty for any other run."""
        if not any(claim.has_public_noise for claim in self.dp):
            return ""
        return f"{PUBLIC_NOISE.capitalize()}. The guarantee below is the one that the plan has on nodes, whose noise is secret."

    def as_rehearsal(self) -> Statement:
        """Return the statement of a simulation, whose noise follows from its seed."""
        claims = tuple(msgspec.structs.replace(claim, has_public_noise=True) for claim in self.dp)
        return msgspec.structs.replace(self, dp=claims)

    @property
    def _claims(self) -> tuple[DPClaim, ...] | None:
        """``dp``, or the claims in the prose of a statement of 0.2.0; None if those cannot be read."""
        if self.dp or self.fingerprints:
            return self.dp
        if self.facts is not None:
            return () if self.denies_dp else None
        return former_statements.parse_claims(self.own_guarantee)

    @property
    def model_guarantees(self) -> tuple[ModelGuarantee, ...]:
        """Each claim of ``dp``, composed with the ancestors; empty if there are none."""
        if not select_trained(self.ancestors):
            return ()
        return tuple(compose(claim, self.ancestors, self.fingerprints) for claim in self._claims or ())

    @property
    def rating(self) -> Rating:
        """How strong the run's differential privacy is. With toy keys it counts for nothing."""
        claims = self._claims if self.protects else None
        return rate_guarantee(claims or (), self.model_guarantees)

    def with_lineage(self, ancestors: Iterable[Ancestor], fingerprints: Collection[str]) -> Statement:
        """Return the statement of a run with these ancestors, on the data with these fingerprints."""
        unique = deduplicate(ancestors)

        # A hash of the rows is an output without noise, so a DP run keeps only those that an ancestor has released.
        if self.dp:
            released = {fingerprint for ancestor in unique for fingerprint in ancestor.fingerprints}
            fingerprints = [item for item in fingerprints if item in released or not _is_hash_of_rows(item)]
        linked = msgspec.structs.replace(self, ancestors=unique, fingerprints=tuple(fingerprints))

        own = self.own_guarantee
        composed = "; ".join(map(str, linked.model_guarantees))
        guarantee = own + _WITH_ANCESTORS + composed if composed else own
        guarantee_alone = own if composed and self.facts is not None else ""
        return msgspec.structs.replace(linked, guarantee=guarantee, guarantee_alone=guarantee_alone)

    def pass_on(self, name: str, key: str, fingerprints: Collection[str] = ()) -> tuple[Ancestor, ...]:
        """Return the ancestors that a later run inherits: this run's ancestors, followed by this run itself.

        Args:
            name, key: this run's name and :attr:`Ancestor.key`.
            fingerprints: identify this run's data if the statement is of 0.2.0, which has none.
        """
        # Data versions name the sites, and model files are shared, so they are omitted if participation is private.
        own_fingerprints = self.fingerprints
        if self.hides_participation:
            own_fingerprints = tuple(item for item in own_fingerprints if not is_data_version(item))

        own = Ancestor(
            name=f"run {name}",
            key=key,
            claims=self._claims,
            fingerprints=own_fingerprints or tuple(fingerprints),
            code=self.code,
        )
        return (*self.ancestors, own)

    def dump_lineage(self, name: str) -> str:
        """Return what the model file of this run, named ``name``, records about its origin."""
        return dump_lineage(self.pass_on(name or "without a name", ""))

    def summarize(self) -> list[str]:
        """Return one line for each DP claim of the run and, if it has ancestors, for each guarantee of its model.

        A warning follows for each of them that is weak.
        """
        alone = ", for this run alone" if select_trained(self.ancestors) else ""
        return [
            *([f"not private: {PUBLIC_NOISE}"] if self.caveat else []),
            *(f"privacy: {claim.format(claim.epsilon)}{alone}" for claim in self.dp),
            *(f"model guarantee: {guarantee}" for guarantee in self.model_guarantees),
            *(f"warning: {text}" for text in self.rating.warnings),
        ]

    @property
    def budget_scope(self) -> str:
        """The delta, unit and adjacency of the epsilon in the run's records; empty if the statement has no such claim."""
        return next((claim.scope for claim in self.dp if claim.budget is not None), "")

    def rows(self) -> list[tuple[str, str]]:
        """Return the guarantee as labelled rows. A label that starts with spaces belongs to the row above it."""
        rows = [("Model guarantee", str(guarantee)) for guarantee in self.model_guarantees]
        rows += [("Derived from", ancestor.describe()) for ancestor in self.ancestors]
        rows += self._guarantee_rows()
        rows += self._construction_rows()
        rows += [("Warning", text) for text in (*self.rating.warnings, *self.warnings)]
        return rows

    def _guarantee_rows(self) -> list[tuple[str, str]]:
        """Return the rows of each DP claim and of the visibility; without claims, the guarantee in prose."""
        if not self.dp:
            return [("guarantee", self.guarantee)]

        scope = ", for this run alone" if select_trained(self.ancestors) else ""
        rows = []
        for claim in self.dp:
            rows.append(("Differential privacy", claim.headline + scope))
            rows += [(f"  {label}", text) for label, text in claim.rows()]

        if self.visibility:
            rows.append(("Visibility", self.visibility))
        return rows

    def _construction_rows(self) -> list[tuple[str, str]]:
        """Return a row of constructions for each level of maturity, and where the unpublished ones are specified."""
        rows = []
        for maturity, label in MATURITY_LABELS.items():
            listed = [used for used in self.constructions if used.maturity == maturity]
            if listed:
                rows.append(("Constructions", f"{label}: {'; '.join(used.name for used in listed)}"))

            paths = [used.specification for used in listed if used.specification and not used.published]
            if paths:
                rows.append(("  specified in", f"{', '.join(paths)} (in the source distribution)"))

        return rows

    def lines(self) -> list[str]:
        """Return :meth:`rows` for a terminal."""
        return [
            f"{label}: {text}" if label in ("guarantee", "Warning") else f"{label:<22} {text}"
            for label, text in self.rows()
        ]


def render_exposure(leaks: Iterable[str], remedy: str) -> list[str]:
    """Return the sentences with which a statement's ``threats`` end."""
    sentences = [f"In this run, {leak}." for leak in leaks]
    return [*sentences, f"The remedy is {remedy}."] if remedy else sentences


def _is_hash_of_rows(fingerprint: str) -> bool:
    """Return whether a fingerprint was computed from the data, as opposed to naming a dataset."""
    return fingerprint.startswith("rows:")
