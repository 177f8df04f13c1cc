"""A differential privacy claim as data: (epsilon, delta) with the unit, adjacency and mechanism that give it meaning."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, final

import msgspec

Unit: TypeAlias = Literal["client", "example", "label"]
Adjacency: TypeAlias = Literal["add/remove", "replace-one"]
NoiseSource: TypeAlias = Literal["aggregator", "shares", "sender", "learner"]
"""Who adds a claim's noise: the aggregating party, all parties in shares, each party to its message, or its learner."""

PUBLIC_NOISE: Final = "this rehearsal's noise follows from the plan's seed, so its model is not private"
"""The caveat of a claim with :attr:`DPClaim.has_public_noise`."""


def format_scope(delta: float, unit: Unit, adjacency: Adjacency) -> str:
    """Format what must accompany every printed epsilon."""
    return f"at delta {delta:.3g}, {unit}-level, {adjacency} adjacency"


def format_epsilon(epsilon: float | None, delta: float, unit: Unit, adjacency: Adjacency) -> str:
    """Format an epsilon with its delta, unit and adjacency.

    >>> format_epsilon(2.983, 1e-5, "client", "add/remove")
    'epsilon 2.98 at delta 1e-05, client-level, add/remove adjacency'
    """
    value = "not computed" if epsilon is None else f"{epsilon:.3g}"
    return f"epsilon {value} {format_scope(delta, unit, adjacency)}"


@final
class GaussianReleases(msgspec.Struct, frozen=True, omit_defaults=True):
    """A run as repeated Gaussian mechanisms that are no more private than it, for composition with other runs.

    Args:
        multiplier: the standard deviation of the noise, divided by the sensitivity under the claim's adjacency.
        count: the number of releases.
        probability: the Poisson sampling rate.
        rdp_only: whether only their RDP curve at integer orders bounds the run.
    """

    multiplier: Annotated[float, msgspec.Meta(ge=1e-9, le=1e12)]
    count: Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]
    probability: Annotated[float, msgspec.Meta(ge=1e-9, le=1)] = 1.0
    rdp_only: bool = False


@final
class DPClaim(msgspec.Struct, frozen=True, omit_defaults=True):
    """One DP guarantee of a run.

    Args:
        unit: the privacy unit.
        adjacency: how neighbouring datasets differ in one unit.
        mechanism: the mechanism's name.
        epsilon, delta: the guarantee of the whole run. ``epsilon`` is None if it cannot be computed here; ``note`` says why.
        budget: the epsilon of the plan's privacy budget, if it has one.
        noise_multiplier: the scale of the noise divided by the clip norm.
        clip_norm: the L2 bound on one unit's contribution; for adaptive clipping, that of the first round.
        rounds: the number of rounds that ``epsilon`` covers.
        sampling: the sampling or participation limit that ``epsilon`` relies on.
        note: a qualification of ``epsilon``.
        replace_epsilon: for a client-level add/remove claim, the epsilon at ``delta`` under replace-one adjacency. One
            changed record can reverse a clipped update, so this is the guarantee for the records of a known member.
        assumptions: the conditions that ``epsilon`` needs and Hansa cannot enforce, each as a clause.
        releases: the mechanism behind ``epsilon``; None if it is not Gaussian or differs between the parties.
        exclusions: the outputs of the run that ``epsilon`` does not cover, each as a noun phrase.
        metric_exclusions: those of the ``exclusions`` that concern only a party which reports its test metrics.
        noise_source: who adds the noise; None if the claim does not say.
        is_per_round: whether ``epsilon`` covers one round, because the run has no round limit.
        has_public_noise: whether the noise follows from a seed, as in a simulation. The claim then describes what the
            plan would guarantee on nodes, and does not hold for this run.
        example_replace_epsilon: for an example-level add/remove claim, a bound on the epsilon at ``delta`` when one record
            is replaced by another. It is a field of its own, because policies take
            ``replace_epsilon`` for a client-level figure.
    """

    unit: Unit
    adjacency: Adjacency
    mechanism: str
    epsilon: float | None
    delta: float
    budget: float | None = None
    noise_multiplier: float | None = None
    clip_norm: float | None = None
    rounds: int | None = None
    sampling: str = ""
    note: str = ""
    replace_epsilon: float | None = None
    assumptions: tuple[str, ...] = ()
    releases: GaussianReleases | None = None
    exclusions: tuple[str, ...] = ()
    metric_exclusions: tuple[str, ...] = ()
    noise_source: NoiseSource | None = None
    is_per_round: bool = False
    has_public_noise: bool = False
    example_replace_epsilon: float | None = None

    @property
    def headline(self) -> str:
        """The guarantee and the budget.

        >>> DPClaim("client", "add/remove", "Gaussian", 2.983, 1e-5, budget=3.0).headline
        '(ε = 2.98, δ = 1e-05), budget ε = 3'
        """
        guarantee = "ε not computed" if self.epsilon is None else f"(ε = {self.epsilon:.3g}, δ = {self.delta:g})"
        if self.budget is None:
            return guarantee
        return f"{guarantee}, budget ε = {self.budget:g}"

    @property
    def scope(self) -> str:
        """What must accompany an epsilon that is printed outside the claim's table.

        >>> DPClaim("client", "add/remove", "Gaussian", 2.99, 1e-5, replace_epsilon=6.69).scope
        'at delta 1e-05, client-level, add/remove adjacency; at most 6.69 for one record of a known member (replace-one)'
        """
        scope = format_scope(self.delta, self.unit, self.adjacency)
        if self.replace_epsilon is None:
            return scope
        return f"{scope}; at most {self.replace_epsilon:.3g} for one record of a known member (replace-one)"

    def format(self, epsilon: float | None) -> str:
        """Format an epsilon with this claim's delta, unit and adjacency."""
        return format_epsilon(epsilon, self.delta, self.unit, self.adjacency)

    def rows(self) -> list[tuple[str, str]]:
        """Return the labelled rows of the table below :attr:`headline`."""
        rows = [
            ("not private", PUBLIC_NOISE if self.has_public_noise else ""),
            ("unit", f"{self.unit}, {self.adjacency} adjacency"),
            ("mechanism", self._describe_mechanism()),
            ("sampling", self.sampling),
            ("note", self.note),
        ]
        rows = [(label, text) for label, text in rows if text]

        if self.replace_epsilon is not None:
            guarantee = f"(ε = {self.replace_epsilon:.3g}, δ = {self.delta:g})"
            rows.append(("one record", f"{guarantee} for any record of a known member: client, replace-one adjacency"))
        if self.example_replace_epsilon is not None:
            guarantee = f"(ε = {self.example_replace_epsilon:.3g}, δ = {self.delta:g})"
            rows.append(("replaced", f"{guarantee} for the values of a person who is known to be in the data"))

        rows += [("assumes", assumption) for assumption in self.assumptions]
        rows += [("excludes", exclusion) for exclusion in self.exclusions]
        return rows

    def _describe_mechanism(self) -> str:
        parts = [self.mechanism] if self.mechanism else []
        if self.noise_multiplier is not None:
            parts.append(f"noise multiplier {self.noise_multiplier:g}")
        if self.clip_norm is not None:
            parts.append(f"L2 clip {self.clip_norm:g}")
        if self.rounds is not None:
            parts.append("1 round" if self.rounds == 1 else f"{self.rounds} rounds")
        return ", ".join(parts)
