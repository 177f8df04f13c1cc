"""The hub's choice of published constructions, or of a quorum, for a plan that a node would otherwise refuse.

A new node allows only published constructions, but a plan's defaults prefer Hansa's own, which are faster or need less
noise. A submitter cannot read the nodes' policies, so the hub sets the plan's ``published_constructions_only`` when an
invited node has announced that it needs this. The nodes check and approve the resulting plan like any other.

SecureBoost gets the faster Okamoto-Uchiyama encryption instead, if every invited node admits that. A regression without
a dealer then keeps that encryption too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, NamedTuple

from hansa.config.maturity import describe_unpublished, exempt_okamoto_uchiyama
from hansa.config.toml import tables_of
from hansa.core.privacy.construction import ENCRYPTED_TRIPLES, OKAMOTO_UCHIYAMA, SECUREBOOST, Construction
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError
from hansa.plan import to_toml

_SETTING: Final = "published_constructions_only"


class Variant(NamedTuple):
    """A plan that the hub has adapted: its text, and its description."""

    text: str
    plan: Described


async def find_published_variant(
    text: str, plan: Described, parties: int, describe: Callable[[str], Awaitable[Described]]
) -> Variant | None:
    """Return the published variant of a plan; None if it needs none, has none, or its submitter has made the choice.

    Args:
        text, plan: the plan as it was submitted, and its description.
        parties: the number of invited parties.
        describe: parses a plan in a worker.
    """
    if not describe_unpublished(_list_constructions(plan), parties):
        return None

    table = tables_of(text)
    if _SETTING in table:
        return None

    try:
        table = await _remove_calibrated_noise(table, plan, describe)
        variant_text = to_toml({_SETTING: True, **table})
        return Variant(variant_text, await describe(variant_text))
    except ConfigError:  # The plan asks for an unpublished construction, and the node's refusal names the alternative.
        return None


async def find_okamoto_uchiyama_variant(
    text: str, plan: Described, parties: int, describe: Callable[[str], Awaitable[Described]]
) -> Variant | None:
    """Return a plan of SecureBoost, or with encrypted triples, whose only unpublished construction is Okamoto-Uchiyama encryption.

    The arguments, and the meaning of None, are those of :func:`find_published_variant`.
    """

    def is_admitted(candidate: Described) -> bool:
        return not describe_unpublished(exempt_okamoto_uchiyama(_list_constructions(candidate)), parties)

    constructions = set(_list_constructions(plan))
    may_choose_scheme = {SECUREBOOST, OKAMOTO_UCHIYAMA} <= constructions
    if not (may_choose_scheme or ENCRYPTED_TRIPLES in constructions) or is_admitted(plan):
        return None

    table = tables_of(text)
    if _SETTING in table:
        return None

    protocol = _as_table(table["protocol"])
    if may_choose_scheme:
        protocol["scheme"] = "okamoto-uchiyama"
    protocol["align"] = {"method": "ecdh", **_as_table(protocol.get("align", {}))}

    variant_text = to_toml({**table, "protocol": protocol})
    variant = Variant(variant_text, await describe(variant_text))
    return variant if is_admitted(variant.plan) else None


async def find_quorum_variant(
    text: str, plan: Described, clients: Collection[str], describe: Callable[[str], Awaitable[Described]]
) -> Variant | None:
    """Return a plan that waits for both parties of its cohort; None unless a default quorum lets a round end with one."""
    terms = plan.summary.terms
    if (terms.min_contributions(clients), terms.target_contributions(clients)) != (1, 2):
        return None

    table = tables_of(text)
    protocol = _as_table(table["protocol"])
    if "quorum" in protocol:
        return None

    try:
        variant_text = to_toml({**table, "protocol": {**protocol, "quorum": 1.0}})
        variant = Variant(variant_text, await describe(variant_text))
    except ConfigError:  # The protocol has no such setting.
        return None
    return variant if variant.plan.summary.terms.min_contributions(clients) > 1 else None


def _list_constructions(plan: Described) -> tuple[Construction, ...]:
    return plan.summary.safeguards.constructions


def _as_table(component: str | Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a component's table, which a plan may abbreviate to its name."""
    return {"name": component} if isinstance(component, str) else dict(component)


async def _remove_calibrated_noise(
    table: dict[str, Any], plan: Described, describe: Callable[[str], Awaitable[Described]]
) -> dict[str, Any]:
    """Return a plan's tables without the Skellam noise that its privacy budget added, if there is any.

    A plan that was built in Python spells that stage out. The published accounting needs more noise for the same
    epsilon, so the budget must calibrate it again, or it would end the run early.
    """
    stages = table.get("aggregation")
    if "privacy" not in table or not isinstance(stages, list):
        return table

    other_stages = [stage for stage in stages if not (isinstance(stage, dict) and stage.get("name") == "skellam")]
    if other_stages == stages:
        return table

    # The stage was the budget's choice, and not the submitter's, if the budget adds the very same one again.
    reduced = {**table, "aggregation": other_stages}
    recalibrated = await describe(to_toml(reduced))
    return reduced if recalibrated.summary.digest == plan.summary.digest else table
