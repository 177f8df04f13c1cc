"""A plan's privacy statement: who receives which messages, what protects them, and what is guaranteed.

:func:`hansa.privacy.statement.statement` derives a statement from a plan. It is plain data, so a machine can store and show it
without the plan's libraries. A node shows it to the owner who approves a run, and reports and model cards quote it.
:mod:`.statement_fields` defines the stored fields, and this module the questions that code asks of them. Its terms are:

- A *disclosure* says what one role learns from one class of messages.
- A *fact* is a yes-or-no property of the run, such as "the server sees every update".
- The *exposure* is what the parties can still learn despite the protections, and the *remedy* is what would prevent that.
- A *claim* is one DP guarantee: an epsilon and a delta for a unit, such as a client or an example.
- An *ancestor* is an earlier run or a model file on which the run builds. A *model guarantee* composes a claim with those of
  the ancestors, since the final model has seen their data too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, final

from msgspec.structs import replace

from hansa.core.privacy.claim import PUBLIC_NOISE, DPClaim
from hansa.core.privacy.construction import MATURITY_LABELS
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
from hansa.privacy.statement_fields import Disclosure as Disclosure  # noqa: PLC0414 - also imported from here
from hansa.privacy.statement_fields import StatementFields

HUB_OPERATOR: Final = "the hub's operator"
_WITH_ANCESTORS: Final = ". That is for this run alone. With its ancestors: "


@final
class Statement(StatementFields, frozen=True):
    """A plan's privacy statement. :class:`~hansa.privacy.statement_fields.StatementFields` describes its fields."""

    # The plan

    @property
    def code(self) -> str:
        """The digest of the plan's code bundle; empty if it has none."""
        return str(self.settings.get("code", ""))

    @property
    def purpose(self) -> str:
        """Why the run is wanted, in its submitter's words, which nobody has verified."""
        return str(self.settings.get("purpose", ""))

    # What the parties learn

    @property
    def effects(self) -> list[str]:
        """What each of the ``protections`` does, without those that do nothing in this plan."""
        effects = []
        for position, (_name, effect) in enumerate(self.protections):
            if position not in self.idle_protections:
                effects.append(effect)
        return effects

    @property
    def threat_models(self) -> list[str]:
        """The ``threats`` without the sentences on :attr:`exposure` and :attr:`remedy`, with which they end."""
        closing_sentences = render_exposure(self.exposure, self.remedy)
        n_threat_models = len(self.threats) - len(closing_sentences)
        return list(self.threats[:n_threat_models])

    @property
    def exposure(self) -> list[str]:
        """What each party can learn in this run, as clauses with the worst first."""
        return list(self.leaks)

    @property
    def exposure_among_many(self) -> list[str]:
        """The :attr:`exposure` of a run that is known to have more than two sites."""
        return [leak for leak in self.leaks if leak not in self.two_site_leaks]

    @property
    def remedy(self) -> str:
        """What would protect the records from every party, as a noun phrase; empty if none is needed or offered."""
        return self.leak_remedy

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

    # Facts

    def _has(self, fact: Fact) -> bool:
        return fact in (self.facts or ())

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
        """Whether a secure sum weights the updates by their example counts, so that the server learns the total."""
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
    def asks_for_exact_metrics(self) -> bool:
        """Whether a plan with DP makes its clients report their test metrics, which they otherwise withhold."""
        return self._has("asks_for_exact_metrics")

    # The guarantee of this run alone

    @property
    def own_guarantee(self) -> str:
        """The part of ``guarantee`` that describes this run alone."""
        return self.guarantee_alone or self.guarantee

    @property
    def _claims(self) -> tuple[DPClaim, ...] | None:
        """The run's own DP claims; empty if it has no DP, and None if that is unknown."""
        if self.dp or self.fingerprints:
            return self.dp
        return () if self.denies_dp else None

    @property
    def hides_participation(self) -> bool:
        """Whether client-level DP protects the fact that a party took part."""
        return any(claim.unit == "client" and claim.adjacency == "add/remove" for claim in self.dp)

    @property
    def budget_scope(self) -> str:
        """The delta, unit and adjacency of the epsilon in the run's records; empty if the statement has no such claim."""
        for claim in self.dp:
            if claim.budget is not None:
                return claim.scope
        return ""

    def as_rehearsal(self) -> Statement:
        """Return the statement of a simulation with a stated seed, whose noise follows from it and so is no secret."""
        claims = tuple(replace(claim, has_public_noise=True) for claim in self.dp)
        return replace(self, dp=claims)

    @property
    def caveat(self) -> str:
        """The sentence that must precede the guarantee of a simulation with seeded noise; empty for any other run."""
        if not any(claim.has_public_noise for claim in self.dp):
            return ""
        return f"{PUBLIC_NOISE.capitalize()}. The guarantee below is the one that the plan has on nodes, whose noise is secret."

    # The guarantee together with the ancestors

    @property
    def model_guarantees(self) -> tuple[ModelGuarantee, ...]:
        """Each of the run's claims, composed with those of its ancestors; empty if no ancestor has read data."""
        if not select_trained(self.ancestors):
            return ()

        claims = self._claims or ()
        return tuple(compose(claim, self.ancestors, self.fingerprints) for claim in claims)

    @property
    def rating(self) -> Rating:
        """How strong the run's differential privacy is. With toy keys it counts for nothing."""
        claims = self._claims if self.protects else None
        return rate_guarantee(claims or (), self.model_guarantees)

    def with_lineage(self, ancestors: Iterable[Ancestor], fingerprints: Collection[str]) -> Statement:
        """Return the statement of a run with these ancestors, on the data with these fingerprints."""
        unique_ancestors = deduplicate(ancestors)
        if self.dp:
            fingerprints = _drop_unreleased_hashes(fingerprints, unique_ancestors)
        linked = replace(self, ancestors=unique_ancestors, fingerprints=tuple(fingerprints))

        own_guarantee = self.own_guarantee
        composed = "; ".join(str(guarantee) for guarantee in linked.model_guarantees)
        if not composed:
            return replace(linked, guarantee=own_guarantee, guarantee_alone="")

        return replace(linked, guarantee=own_guarantee + _WITH_ANCESTORS + composed, guarantee_alone=own_guarantee)

    def pass_on(self, name: str, key: str, fingerprints: Collection[str] = ()) -> tuple[Ancestor, ...]:
        """Return the ancestors that a later run inherits: this run's ancestors, followed by this run itself.

        Args:
            name, key: this run's name and :attr:`Ancestor.key`.
            fingerprints: identify this run's data if the statement has none of its own.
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
        lineage = self.pass_on(name or "without a name", key="")
        return dump_lineage(lineage)

    # Text for people

    def summarize(self) -> list[str]:
        """Return one line for each DP claim of the run and, if it has ancestors, for each guarantee of its model.

        A warning follows for each of them that is weak.
        """
        lines = []
        if self.caveat:
            lines.append(f"not private: {PUBLIC_NOISE}")

        lines += [f"privacy: {claim.format(claim.epsilon)}{self._claim_suffix}" for claim in self.dp]
        lines += [f"model guarantee: {guarantee}" for guarantee in self.model_guarantees]
        lines += [f"warning: {text}" for text in self.rating.warnings]
        return lines

    @property
    def _claim_suffix(self) -> str:
        """The words that keep a reader from taking a claim for the model's guarantee, where the two differ."""
        return ", for this run alone" if select_trained(self.ancestors) else ""

    def rows(self) -> list[tuple[str, str]]:
        """Return the guarantee as (label, text) rows. A label that starts with spaces belongs to the row above it."""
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

        rows = []
        for claim in self.dp:
            rows.append(("Differential privacy", claim.headline + self._claim_suffix))
            rows += [(f"  {label}", text) for label, text in claim.rows()]

        if self.visibility:
            rows.append(("Visibility", self.visibility))
        return rows

    def _construction_rows(self) -> list[tuple[str, str]]:
        """Return a row of constructions for each level of maturity, and where the unpublished ones are specified."""
        rows = []
        for maturity, label in MATURITY_LABELS.items():
            constructions = [used for used in self.constructions if used.maturity == maturity]
            if not constructions:
                continue

            names = "; ".join(used.name for used in constructions)
            rows.append(("Constructions", f"{label}: {names}"))

            paths = [used.specification for used in constructions if used.specification and not used.published]
            if paths:
                rows.append(("  specified in", f"{', '.join(paths)} (in the source distribution)"))

        return rows

    def lines(self) -> list[str]:
        """Return :meth:`rows` for a terminal."""
        lines = []
        for label, text in self.rows():
            is_prose = label in ("guarantee", "Warning")
            lines.append(f"{label}: {text}" if is_prose else f"{label:<22} {text}")
        return lines


def render_exposure(leaks: Iterable[str], remedy: str) -> list[str]:
    """Return the sentences with which a statement's ``threats`` end."""
    sentences = [f"In this run, {leak}." for leak in leaks]
    if remedy:
        sentences.append(f"The remedy is {remedy}.")
    return sentences


def _drop_unreleased_hashes(fingerprints: Iterable[str], ancestors: Iterable[Ancestor]) -> list[str]:
    """Return the fingerprints that a run with DP may record.

    A hash of the rows is an output without noise, so such a run keeps only those that an ancestor has released already.
    """
    released: set[str] = set()
    for ancestor in ancestors:
        released.update(ancestor.fingerprints)

    return [fingerprint for fingerprint in fingerprints if fingerprint in released or not _is_hash_of_rows(fingerprint)]


def _is_hash_of_rows(fingerprint: str) -> bool:
    """Return whether a fingerprint was computed from the data, as opposed to naming a dataset."""
    return fingerprint.startswith("rows:")
