"""The policy's floors: key strength, quorum, batch size, label DP, published constructions and named peers.

A *floor* is a minimum level of protection that a node's owner demands of every plan. The plan's own values are in its
:class:`~hansa.deployment.wire.plan_summary.Safeguards`. The functions here raise nothing: they return or yield reasons,
which :mod:`.checks` turns into refusals. A reason continues a sentence that begins with the setting's name, as in
``min_quorum = 0.8 does not allow ...``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from math import isfinite
from typing import Protocol

from hansa.config import registry
from hansa.config.maturity import describe_unpublished, exempt_okamoto_uchiyama
from hansa.core.privacy.construction import KEY_LEVELS, PAILLIER_SUM, SHARED_NOISE, KeyLevel
from hansa.deployment.identity.coordinator_names import POLICY_PREFIX
from hansa.deployment.identity.names import party_name
from hansa.deployment.wire.plan_summary import PlanSummary, Safeguards
from hansa.errors import IdentityError


class Floors(Protocol):
    """The settings of :class:`~hansa.deployment.Policy` that this module evaluates."""

    @property
    def min_key_level(self) -> KeyLevel: ...
    @property
    def min_quorum(self) -> float: ...
    @property
    def min_batch_size(self) -> int: ...
    @property
    def max_label_epsilon(self) -> Mapping[str, float]: ...
    @property
    def published_constructions_only(self) -> bool: ...
    @property
    def allow_okamoto_uchiyama(self) -> bool: ...
    @property
    def allow_shared_noise(self) -> bool: ...
    @property
    def peers(self) -> Mapping[str, str]: ...


def validate_floors(floors: Floors) -> Iterator[str]:
    """Yield an error message for each invalid setting."""
    if floors.min_key_level not in KEY_LEVELS:
        yield f"min_key_level must be one of {', '.join(KEY_LEVELS)}, not {floors.min_key_level!r}"
    if not 0 <= floors.min_quorum <= 1:
        yield f"min_quorum must be between 0 and 1, not {floors.min_quorum:g}"
    if floors.min_batch_size < 1:
        yield f"min_batch_size must be at least 1, not {floors.min_batch_size}"

    for data, limit in floors.max_label_epsilon.items():
        if not (isfinite(limit) and limit > 0):
            yield f"max_label_epsilon of {data!r} must be a positive number, not {limit:g}"

    for name, fingerprint in floors.peers.items():
        try:
            party_name(name.removeprefix(POLICY_PREFIX))
        except IdentityError:
            yield f"peers contains {name!a}, which is not a valid node name"
        if not re.fullmatch(r"[0-9a-f]{32}", _normalize(fingerprint)):
            yield f"peers: the key fingerprint of {name!a} must be 32 hexadecimal digits, as `hansa join` prints it"

    if len(set(map(_normalize, floors.peers.values()))) < len(floors.peers):
        yield "peers lists one key fingerprint under several names"


def find_violations(floors: Floors, plan: PlanSummary, data: str, parties: int) -> Iterator[tuple[str, str]]:
    """Yield the setting and the reason for each floor that a run of ``parties`` data owners on ``data`` violates."""
    safeguards = plan.safeguards
    for reason in _find_key_violations(floors.min_key_level, safeguards):
        yield "min_key_level", reason
    for reason in _find_quorum_violations(floors.min_quorum, safeguards, plan.terms.sampling):
        yield "min_quorum", reason
    for reason in _find_batch_violations(floors.min_batch_size, safeguards):
        yield "min_batch_size", reason

    label_limit = floors.max_label_epsilon.get(data, floors.max_label_epsilon.get("*"))
    for reason in _find_label_violations(label_limit, safeguards):
        yield "max_label_epsilon", reason

    if plan.expense is not None and plan.expense.shares_noise and not floors.allow_shared_noise:
        remedy = 'remove noise = "shared" from [privacy], or ask the node\'s owner to allow it'
        yield "allow_shared_noise", f"= false does not allow an epsilon that relies on the other sites' noise; {remedy}"

    if floors.published_constructions_only:
        constructions = tuple(used for used in safeguards.constructions if used.name != SHARED_NOISE.name)
        if floors.allow_okamoto_uchiyama:
            constructions = exempt_okamoto_uchiyama(constructions)
        unpublished = describe_unpublished(constructions, parties)
        if unpublished:
            yield "published_constructions_only", f"does not allow {unpublished}"


def _find_key_violations(min_level: KeyLevel, safeguards: Safeguards) -> Iterator[str]:
    if safeguards.key_level is None:
        return

    setting, level = safeguards.key_level
    if KEY_LEVELS.index(level) < KEY_LEVELS.index(min_level):
        risk = ", whose keys protect nothing" if level == "toy" else ""
        yield f'= "{min_level}" does not allow {setting} = "{level}"{risk}; set {setting} = "{min_level}"'


def _find_quorum_violations(min_quorum: float, safeguards: Safeguards, sampling: str) -> Iterator[str]:
    if min_quorum and sampling in ("poisson", "any"):
        yield f"= {min_quorum:g} does not allow a variable number of clients per round; use another sampling"
    if safeguards.quorum < min_quorum:
        yield f"= {min_quorum:g} does not allow a quorum of {safeguards.quorum:g}; raise it"


def _find_batch_violations(minimum: int, safeguards: Safeguards) -> Iterator[str]:
    if safeguards.batch_size is not None and safeguards.batch_size < minimum:
        yield f"= {minimum} does not allow batch_size = {safeguards.batch_size}; raise it"

    if safeguards.min_train_rows is not None and safeguards.min_train_rows < minimum:
        cause = f"an intersection that may leave {safeguards.min_train_rows} training rows"
        yield f"= {minimum} does not allow {cause}; raise min_intersection in the plan's PSI settings"


def _find_label_violations(limit: float | None, safeguards: Safeguards) -> Iterator[str]:
    if limit is None or not safeguards.uses_labels:
        return

    if safeguards.label_epsilon is None:
        remedy = f"set label_epsilon = {limit:g} or less, in a protocol that has this setting"
        yield f"= {limit:g} does not allow vertical FL on the true labels; {remedy}"
    elif safeguards.label_epsilon > limit:
        yield f"= {limit:g} does not allow label_epsilon = {safeguards.label_epsilon:g}; lower it"


def find_data_violations(
    floors: Floors, plan: PlanSummary, data: str, train_rows: int | None, labelled: bool
) -> Iterator[tuple[str, str]]:
    """Yield the setting and the reason for each floor that a run violates on the party's own rows.

    The submitter receives the reason, so it states no row count.
    """
    reports_metrics = plan.protocol == "joint_prediction"
    limits_labels = data in floors.max_label_epsilon or "*" in floors.max_label_epsilon
    if labelled and reports_metrics and limits_labels:
        remedy = "use online_prediction, or a dataset without labels"
        yield "max_label_epsilon", f"does not allow joint_prediction's metrics of the true labels; {remedy}"

    safeguards = plan.safeguards
    minimum = floors.min_batch_size
    if not train_rows or not plan.learner or minimum == 1:
        return

    # One step may divide the rows among several batches, and each of them must reach the minimum.
    if train_rows // safeguards.disjoint_batches < minimum:
        yield "min_batch_size", f"= {minimum} does not allow training on this dataset, which has too few rows"

    for size in safeguards.ragged_sizes:
        last_batch_size = train_rows % size
        if 0 < last_batch_size < minimum:
            remedy = "choose another batch_size, or set drop_last = true in a torch learner"
            yield "min_batch_size", f"= {minimum} does not allow an epoch's last batch at batch_size = {size}; {remedy}"


def find_lazy_violation(floors: Floors, plan: PlanSummary, smallest_batch: int | None) -> str:
    """Return why ``min_batch_size`` rules out a lazy dataset; empty if it does not.

    Args:
        floors, plan: the policy and the plan.
        smallest_batch: that of the party's own loader; 0 if the learner batches the data, which
            :func:`find_data_violations` checks; None if it is unknown.
    """
    minimum = floors.min_batch_size
    if not plan.learner or minimum == 1:
        return ""

    learner = registry.find_learner_entry(plan.learner)
    if plan.own_learners or learner is None or not learner.has_known_batches:
        return f"= {minimum} cannot be enforced on lazy data that this learner batches itself; use torch or torch_loop"

    if smallest_batch is None:
        remedy = "bind arrays, a map-style Dataset, or a DataLoader with a batch_size"
        return f"= {minimum} cannot be enforced on a stream or a custom batch sampler; {remedy}"

    # On arrays such an algorithm draws only full batches, so its summary does not report a shorter last one.
    if smallest_batch == 0 and plan.safeguards.draws_fresh_batches:
        return f"= {minimum} cannot be enforced on a lazy Dataset under {plan.protocol}; bind arrays or a DataLoader"

    if 0 < smallest_batch < minimum:
        return (
            f"= {minimum} does not allow the batches of this dataset's loader; raise its batch_size, or set drop_last"
        )

    return ""


def find_trust_in_hub(floors: Floors, plan: PlanSummary, hub_serves: bool) -> str:
    """Describe how the epsilon of a budgeted plan depends on the hub's honesty; empty if it does not."""
    if plan.expense is not None and plan.expense.shares_noise and not floors.peers:
        return 'the noise of nodes that the hub could invent; set noise = "own", or ask the node\'s owner to list its peers'

    # Under other example-level DP, which has no RDP curve here, and under local DP, the party adds all of the noise itself.
    if plan.expense is None or not plan.expense.divergences or plan.expense.noise == "local":
        return ""

    remedy = 'use unit = "example" or local DP'
    if plan.expense.noise != "distributed" and hub_serves:
        return f"noise that the hub adds; {remedy}, or run the server on a node"
    if plan.expense.drawn:
        return f"amplification by sampling, because the hub sees each round's sites; {remedy}, or round-robin sampling"
    if not floors.peers:
        return f"the noise of nodes that the hub could invent; {remedy}, or ask the node's owner to list its peers"
    if hub_serves and PAILLIER_SUM in plan.safeguards.constructions:
        return "noise inside a Paillier sum, which trusts the hub to follow the protocol; use secure_sum"

    return ""


def find_unlisted_peer(floors: Floors, fingerprints: Mapping[str, str]) -> str:
    """Return why ``peers`` rejects one of these machines, given by name with their key fingerprints; empty if none."""
    if not floors.peers:
        return ""

    for name, fingerprint in sorted(fingerprints.items()):
        if name not in floors.peers and name.startswith(POLICY_PREFIX):
            return f'does not list "{name}"; give the node\'s owner your key fingerprint, or name a listed node with --server'
        if name not in floors.peers:
            return f"does not list {name}; run the plan without it"
        if _normalize(floors.peers[name]) != _normalize(fingerprint):
            return f"lists another key for {name} than the offered one, {fingerprint}; verify it with its owner"
    return ""


def _normalize(fingerprint: str) -> str:
    """Return a key fingerprint in lower case and without white space, for comparison."""
    return "".join(fingerprint.split()).lower()
