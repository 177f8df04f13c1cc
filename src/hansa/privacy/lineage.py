"""The lineage of a model: the runs and files that it derives from, and its guarantee once they are counted.

A run's own epsilon treats its inputs as public. For the model, each ancestor is one of:

- private: Gaussian mechanisms under the run's neighbouring relation are composed tightly (:mod:`.composition`). Other
  guarantees are converted to that relation and added by basic composition (Dwork and Roth, 2014, theorem 3.16). The
  ancestor's data are assumed to be the same, which gives an upper bound.
- without such a guarantee, on the same data: the model has no guarantee.
- the initial weights that the plan's own code has built: public, as they are if a server builds them.
- anything else: not covered, and named as such.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, final

import msgspec

from hansa.core.escaping import printable
from hansa.core.initial_model import GRAPHS, SCHEME, UNTRAINED, files_of
from hansa.core.privacy.claim import Adjacency, DPClaim, GaussianReleases, Unit, format_epsilon
from hansa.core.privacy.relation import Relation, apply_group_privacy, count_steps
from hansa.errors import join_names
from hansa.migrations.claims import upgrade_claim
from hansa.privacy.composition import compose_releases
from hansa.privacy.data_versions import is_data_version

_ID_INPUTS: Final = ("alignment", "ids")
"""Inputs that hold the result of PSI, which reads no feature or label."""
_MAX_NAMES: Final = 5
_MAX_LINEAGE_CHARS: Final = 1 << 20
_SHORT_DIGEST: Final = len("sha256:") + 12
"""The number of characters that are shown of a code bundle's digest."""
_RECORDED: Final = " (as its model file records)"
"""Marks an ancestor that is known only from a file's metadata, which nothing authenticates."""


@final
class Ancestor(msgspec.Struct, frozen=True, omit_defaults=True):
    """An earlier run or a model file that a run depends on.

    Args:
        name: its display name, such as ``run pilot``.
        key: identifies it, so that an ancestor reached twice is counted once.
        claims: its own DP guarantees, without those of its ancestors; empty if it had none, None if they are unknown.
        fingerprints: identify its data; see :attr:`hansa.privacy.statement.Statement.fingerprints`.
        code: the digest of the code bundle that it ran; empty if it had none.
        is_untrained: whether it is only the initial model that a plan's own code has built, and no earlier run.
    """

    name: str
    key: str
    claims: tuple[DPClaim, ...] | None = None
    fingerprints: tuple[str, ...] = ()
    code: str = ""
    is_untrained: bool = False

    def describe(self) -> str:
        """Describe the ancestor and its own guarantee."""
        name = self.name
        if self.code:
            name += f" with the code bundle {printable(self.code[:_SHORT_DIGEST])}"
        if self.is_untrained:
            return f"{name}, which count as public"
        if self.claims is None:
            return f"{name}, of unknown origin"
        if not self.claims:
            return f"{name}, without DP"
        if any(claim.has_public_noise for claim in self.claims):
            name += ", a rehearsal whose model is not private"
        return f"{name}, " + " and ".join(claim.format(claim.epsilon) for claim in self.claims)


@final
class ModelGuarantee(msgspec.Struct, frozen=True):
    """One DP claim of a run, composed with the run's ancestors.

    Args:
        unit, adjacency: the neighbouring relation.
        epsilon, delta: the composed guarantee. ``epsilon`` is None if it is void or the run's own is unknown.
        composed: the ancestors that it includes.
        voided_by: the ancestors that used the same data without a guarantee under this relation.
        not_covered: the remaining ancestors.
        replace_epsilon: the composed :attr:`DPClaim.replace_epsilon`, if all composed runs have one.
    """

    unit: Unit
    adjacency: Adjacency
    epsilon: float | None
    delta: float
    composed: tuple[str, ...]
    voided_by: tuple[str, ...]
    not_covered: tuple[str, ...]
    replace_epsilon: float | None = None

    def __str__(self) -> str:
        if self.voided_by:
            return (
                f"void: the model has no {self.unit}-level DP guarantee ({self.adjacency}), because it derives from "
                f"{join_names(self.voided_by, _MAX_NAMES)}, which used the same data without one"
            )

        text = format_epsilon(self.epsilon, self.delta, self.unit, self.adjacency)
        if self.composed:
            text += f", composed with {join_names(self.composed, _MAX_NAMES)}"
        if self.replace_epsilon is not None:
            text += f"; at most {self.replace_epsilon:.3g} for one record of a known member (replace-one)"
        if self.not_covered:
            text += f"; not covered: {join_names(self.not_covered, _MAX_NAMES)}, so no guarantee holds for any data used there"

        return text


class PrivacyLoss(NamedTuple):
    """The guarantee of one or several runs. An unknown epsilon is infinite."""

    epsilon: float
    delta: float
    replace_epsilon: float


def select_data_inputs(inputs: Mapping[str, str]) -> dict[str, str]:
    """Return the inputs that can depend on features or labels."""
    # A fleet's graphs hold nothing that its initial model does not.
    without_data = {*_ID_INPUTS, *files_of(inputs).keys() & {GRAPHS, UNTRAINED}}
    return {name: reference for name, reference in inputs.items() if name not in without_data}


def make_unknown(reference: str) -> Ancestor:
    """Return the ancestor for a plan input whose origin is not known.

    >>> make_unknown("run:pilot").describe()
    'run pilot, of unknown origin'
    """
    if reference.startswith(SCHEME):
        return Ancestor(f"the initial model file {reference[: len(SCHEME) + 16]}", reference)
    return Ancestor(f"run {reference.removeprefix('run:')}", reference)


def dump_untrained_lineage() -> str:
    """Return the lineage of an initial model that a plan's own code has built.

    >>> [ancestor.describe() for ancestor in load_lineage(dump_untrained_lineage(), "sha256:0")]
    ["the initial weights from the plan's code (as its model file records), which count as public"]
    """
    return dump_lineage([Ancestor("the initial weights from the plan's code", "", is_untrained=True)])


def select_trained(ancestors: Iterable[Ancestor]) -> list[Ancestor]:
    """Return the ancestors that may have read data, which a model's guarantee must therefore count."""
    return [ancestor for ancestor in ancestors if not ancestor.is_untrained]


def dump_lineage(ancestors: Iterable[Ancestor]) -> str:
    """Serialize the lineage of a model for its file. It holds no key, time or party size, so equal runs give equal files."""

    def shorten(claim: DPClaim) -> DPClaim:
        note = "per round" if claim.is_per_round else ""
        return msgspec.structs.replace(claim, assumptions=(), note=note, metric_exclusions=())

    entries = []
    for ancestor in ancestors:
        claims = None if ancestor.claims is None else tuple(map(shorten, ancestor.claims))
        entries.append(msgspec.structs.replace(ancestor, key="", claims=claims))
    return msgspec.json.encode(entries).decode()


def load_lineage(text: str, reference: str) -> tuple[Ancestor, ...]:
    """Return the ancestors that the model file ``reference`` records; it is of unknown origin if ``text`` is empty or invalid.

    >>> [ancestor.describe() for ancestor in load_lineage(dump_lineage([Ancestor("run pilot", "1", ())]), "sha256:0")]
    ['run pilot (as its model file records), without DP']
    """
    try:
        entries = msgspec.json.decode(text, type=list[Ancestor]) if len(text) <= _MAX_LINEAGE_CHARS else []
    except msgspec.DecodeError, RecursionError:
        entries = []

    claims = [claim for entry in entries for claim in entry.claims or ()]
    if not entries or any(_is_out_of_range(claim) for claim in claims):
        return (make_unknown(reference),)

    ancestors = []
    for index, entry in enumerate(entries):
        name = printable(entry.name.removesuffix(_RECORDED), 200)
        if entry.claims is not None or entry.is_untrained:
            name += _RECORDED
        own_claims = None if entry.claims is None else tuple(map(upgrade_claim, entry.claims))
        ancestors.append(msgspec.structs.replace(entry, name=name, key=f"{reference}/{index}", claims=own_claims))
    return tuple(ancestors)


def _is_out_of_range(claim: DPClaim) -> bool:
    """Return whether a claim from a model file has a delta outside [0, 1] or a negative epsilon."""
    return not 0 <= claim.delta <= 1 or min(claim.epsilon or 0, claim.replace_epsilon or 0) < 0


def deduplicate(ancestors: Iterable[Ancestor]) -> tuple[Ancestor, ...]:
    """Return each ancestor once, in order of first appearance."""
    return tuple({ancestor.key: ancestor for ancestor in ancestors}.values())


def compose(claim: DPClaim, ancestors: Sequence[Ancestor], fingerprints: Collection[str]) -> ModelGuarantee:
    """Compose one claim of a run with its ancestors.

    >>> claim = DPClaim("client", "add/remove", "Gaussian", 3.0, 1e-5)
    >>> print(compose(claim, [Ancestor("run pilot", "1", (claim,))], ()))
    epsilon 6 at delta 2e-05, client-level, add/remove adjacency, composed with run pilot

    Args:
        claim: a claim of the run alone.
        ancestors: all its ancestors, direct or not.
        fingerprints: identify the run's data.
    """
    target = Relation(claim.unit, claim.adjacency)
    claims = [claim]

    # A data version does not identify a dataset: two datasets can have one label, and a run with DP discloses only that.
    identities = {fingerprint for fingerprint in fingerprints if not is_data_version(fingerprint)}

    composed = list[str]()
    voided_by = list[str]()
    not_covered = list[str]()
    for ancestor in select_trained(ancestors):
        # Two rehearsals compose as their plans would on nodes, but a rehearsal's model gives a real run no guarantee.
        is_public = any(earlier.has_public_noise for earlier in ancestor.claims or ())
        tightest = None if is_public and not claim.has_public_noise else _find_tightest_claim(ancestor, target)
        if tightest is not None:
            if math.isfinite(tightest.epsilon):
                claims.append(tightest.claim)
                composed.append(ancestor.name)
            else:
                not_covered.append(f"{ancestor.name} (epsilon unknown)")
        elif ancestor.claims is None:
            not_covered.append(f"{ancestor.name} (origin unknown)")
        elif identities.isdisjoint(ancestor.fingerprints):  # it used other data
            not_covered.append(f"{ancestor.name} (no such guarantee)")
        else:
            voided_by.append(ancestor.name)

    total = PrivacyLoss(math.inf, claim.delta, math.inf) if voided_by else compose_claims(claims, target)
    return ModelGuarantee(
        unit=claim.unit,
        adjacency=claim.adjacency,
        epsilon=total.epsilon if math.isfinite(total.epsilon) else None,
        delta=total.delta,
        composed=tuple(composed),
        voided_by=tuple(voided_by),
        not_covered=tuple(not_covered),
        replace_epsilon=total.replace_epsilon if math.isfinite(total.replace_epsilon) else None,
    )


def compose_claims(claims: Sequence[DPClaim], target: Relation) -> PrivacyLoss:
    """Return the guarantee of several runs under ``target``."""
    losses = []
    for claim in claims:
        epsilon, delta = _convert(claim, target) or (math.inf, claim.delta)
        replace_epsilon = math.inf if claim.replace_epsilon is None else claim.replace_epsilon
        losses.append(PrivacyLoss(epsilon, delta, replace_epsilon))

    # Gaussian mechanisms under the target relation are composed tightly, and then count as one run.
    gaussian_releases = []
    gaussian_losses = []
    other_losses = []
    for claim, loss in zip(claims, losses, strict=True):
        has_target_relation = (claim.unit, claim.adjacency) == target
        if claim.releases is not None and has_target_relation and 0 < claim.delta < 1:
            gaussian_releases.append(claim.releases)
            gaussian_losses.append(loss)
        else:
            other_losses.append(loss)

    if len(gaussian_releases) > 1:
        tight = _compose_gaussian(gaussian_releases, gaussian_losses)
        if tight is not None:
            losses = [tight, *other_losses]

    # Basic composition adds the rest.
    epsilon = sum(loss.epsilon for loss in losses)
    delta = sum(loss.delta for loss in losses)
    replace_epsilon = sum(loss.replace_epsilon for loss in losses) if math.isfinite(epsilon) else math.inf
    return PrivacyLoss(epsilon, min(1.0, delta), replace_epsilon)


def _compose_gaussian(releases: Sequence[GaussianReleases], losses: Sequence[PrivacyLoss]) -> PrivacyLoss | None:
    """Return the tight composition of runs with these separate losses; None if it does not beat their sum."""
    delta = max(loss.delta for loss in losses)
    epsilon = compose_releases(releases, delta)
    if not epsilon < sum(loss.epsilon for loss in losses):
        return None

    replace_epsilon = math.inf
    if math.isfinite(sum(loss.replace_epsilon for loss in losses)):
        replace_epsilon = compose_releases(releases, delta, replace=True)
    return PrivacyLoss(epsilon, delta, replace_epsilon)


class _ConvertedClaim(NamedTuple):
    """A claim, with the guarantee that it implies under another relation."""

    claim: DPClaim
    epsilon: float
    delta: float


def _find_tightest_claim(ancestor: Ancestor, target: Relation) -> _ConvertedClaim | None:
    """Return the ancestor's claim with the smallest epsilon under ``target``; None if none implies a guarantee."""
    converted = []
    for claim in ancestor.claims or ():
        bound = _convert(claim, target)
        if bound is not None:
            converted.append(_ConvertedClaim(claim, *bound))
    return min(converted, key=lambda candidate: (candidate.epsilon, candidate.delta), default=None)


def _convert(claim: DPClaim, target: Relation) -> tuple[float, float] | None:
    """Return a whole run's (epsilon, delta) under ``target``, or None if the claim implies none. Unknown is infinite."""
    # Two datasets that are neighbours under ``target`` are one or two steps apart under the claim's own relation.
    steps = count_steps(Relation(claim.unit, claim.adjacency), target)
    if steps is None:
        return None
    if claim.epsilon is None or claim.is_per_round:
        return math.inf, claim.delta
    if steps == 1:
        return claim.epsilon, claim.delta

    # Two steps are a replacement, for which a claim may have a direct bound. Otherwise group privacy applies.
    if claim.replace_epsilon is not None:
        return claim.replace_epsilon, claim.delta
    return apply_group_privacy(claim.epsilon, claim.delta)
