"""A node's decisions on a plan, without a hub or a network, for a rehearsal in the simulator.

Every decision is made by the function that a running node calls. Those that depend on a federation or on a node's history are
left out: other machines' keys, attestation, the budget that is already spent, and earlier queries.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, final

from msgspec import structs

from hansa.config import registry, schema
from hansa.config.maturity import select_okamoto_uchiyama, select_published
from hansa.config.toml import read_toml_text
from hansa.core.pipeline import stages
from hansa.data import FederatedData
from hansa.deployment.blocking import run_blocking
from hansa.deployment.guard.data_floors import require_floors
from hansa.deployment.guard.driver_runs import select_local_code
from hansa.deployment.guard.offer_checks import list_offer_obstacles
from hansa.deployment.guard.policy import ANY
from hansa.deployment.guard.policy.refusal import collect_into
from hansa.deployment.guard.release.checks import needs_hold, require_holdable
from hansa.deployment.hub.published_variants import (
    Variant,
    find_okamoto_uchiyama_variant,
    find_published_variant,
    find_quorum_variant,
)
from hansa.deployment.identity.coordinator_names import make_coordinator_name
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import NodeSettings, parse, template_node
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import DRIVER_ROLE, summary_of
from hansa.deployment.wire.reasons import DatasetNotBound, Obstacle, format_obstacles
from hansa.deployment.wire.worker_messages import Described, Unusable
from hansa.deployment.worker.description import describe
from hansa.deployment.worker.review.measuring import count_rows
from hansa.errors import ConfigError
from hansa.plan import Plan


@final
class OfflineNode:
    """Implements :class:`hansa.simulation.rehearsal.Node`.

    Args:
        plan: the plan, whose protocol selects among the policy's rules.
        file: the node's ``node.toml``; None for the one that a new node gets.

    Raises:
        ConfigError: the file is invalid.
    """

    def __init__(self, plan: Plan, file: Path | None) -> None:
        self._settings = _load_settings(file)

        # A simulation has neither a submitter nor a dataset name, so it takes the first that may run the protocol.
        policy = self._settings.policy
        protocol = schema.display_name(type(plan.protocol))
        grants = [grant for variant in policy.variants for grant in product(variant.data, variant.submitters)]
        usable = [grant for grant in grants if policy.select(*grant, protocol).covers(*grant, protocol)]
        self._data, submitter = (usable or grants)[0]
        self._submitter = "your-name" if submitter == ANY else submitter

        self._policy = policy.select(self._data, self._submitter, protocol)
        self.checker = self._policy.output_checker
        self.asks_owner = self._policy.approval == "manual"
        self.published_only = self._policy.published_constructions_only
        _, _, refuses_okamoto_uchiyama = policy.plan_requirements
        self.admits_okamoto_uchiyama = not refuses_okamoto_uchiyama

    def refuses_site_output(self, plan: Plan) -> bool:
        """Return whether the node refuses the whole plan for showing single sites' shares, and not only some analyses."""
        outline = summary_of(plan).safeguards.outline
        return bool(outline and outline.per_site) and not self._policy.per_site_output

    def review(
        self, plan: Plan, role_data: Mapping[str, FederatedData], *, reads_rows: bool
    ) -> tuple[list[str], list[str]]:
        """Return why nodes with these settings would refuse a plan, and remarks on how they would receive it."""
        try:
            described, notes = run_blocking(self._submit(plan, role_data))
        except ConfigError as error:
            return [f"a node cannot read the plan: {error}"], []

        offer = self._make_offer(plan, described, role_data)
        if HUB in offer.hosts.values():
            notes += [
                f"note: the hub runs the server, so its operator must also list {name!r} in {registry.name_allowlist(name)}"
                for name in described.unpinned_references
            ]

        obstacles: dict[str, list[Obstacle]] = {}
        for role, data in role_data.items():
            for index, site in enumerate(offer.roles[role]):
                obstacles[site] = self._examine(offer, described, site)
                if site in data.origin.named_sites and not self._policy.per_site_output:
                    obstacles[site].append(data.origin.named_sites[site])
                if reads_rows:
                    with collect_into(obstacles[site]):
                        require_floors(self._policy, self._data, described, count_rows(data.shard(index)))

        return format_obstacles(obstacles, all_sites=obstacles), notes

    async def _submit(self, plan: Plan, role_data: Mapping[str, FederatedData]) -> tuple[Described, list[str]]:
        """Return the plan as a hub would adapt it to such nodes, with a note on each change."""
        text = plan.to_toml()
        current = Variant(text, await _describe(text))
        sites = [site for data in role_data.values() for site in data.names]
        needs_published, needs_several, _ = self._settings.policy.plan_requirements

        changes = []
        variant = None
        if needs_published and self.admits_okamoto_uchiyama:
            variant = await find_okamoto_uchiyama_variant(*current, len(sites), _describe)

        if variant is not None:
            current = variant
            changes.append(f"the protocol's {_describe_substitutes(plan, select_okamoto_uchiyama)}")
        elif needs_published and (variant := await find_published_variant(*current, len(sites), _describe)):
            current = variant
            change = "published_constructions_only = true"
            if substitutes := _describe_substitutes(plan, select_published):
                change += f", which selects {substitutes}"
            changes.append(change)

        if needs_several and (variant := await find_quorum_variant(*current, sites, _describe)):
            current = variant
            changes.append("the protocol's quorum = 1")

        return current.plan, [
            f"note: the hub would set {change}; set it in the plan to rehearse that" for change in changes
        ]

    def _make_offer(self, plan: Plan, described: Described, role_data: Mapping[str, FederatedData]) -> Offer:
        """Return the offer of a submission that places each role by default."""
        roles: dict[str, tuple[str, ...]] = {name: (name,) for name in described.roles}
        hosts = {name: HUB for name in roles if name not in role_data}
        for name, data in role_data.items():
            if described.roles[name].many:
                roles[name] = tuple(data.names)
            hosts |= {party: party for party in roles[name]}

        if described.driver:
            hosts[DRIVER_ROLE] = make_coordinator_name(self._submitter.removeprefix("operator/"))

        # A second server has no default, but it needs a machine other than the hub.
        cast = {party: role for role, parties in roles.items() for party in parties}
        colocated = structs.replace(described, cast=cast).together(hosts)
        if colocated is not None:
            hosts[colocated[0]] = next((name for name in self._policy.aggregators if name != HUB), colocated[0])

        offer = Offer(
            run="",
            attempt=1,
            name=plan.name,
            plan=described.plan,
            digest=described.summary.digest,
            submitter=self._submitter,
            data=self._data,
            roles=roles,
            hosts=hosts,
            certificates={},
            seconds=0.0,
        )
        return offer if plan.bundle is None else structs.replace(offer, bundle=plan.bundle.encoded)

    def _examine(self, offer: Offer, described: Described, site: str) -> list[Obstacle]:
        """Return the obstacles that need no rows. The simulation's data stands in for the node's binding."""
        described = select_local_code(offer, described, site)
        obstacles = list_offer_obstacles(self._settings, offer, described, site, is_rehearsal=True)
        if needs_hold(self._policy, offer, described, site):
            with collect_into(obstacles):
                require_holdable(self._policy, offer, described)

        return [obstacle for obstacle in obstacles if not isinstance(obstacle, DatasetNotBound)]


def _describe_substitutes(plan: Plan, select: Callable[[Any], Any]) -> str:
    """Return the settings that ``select`` changes in a plan's components; empty if there are none."""
    settings: list[str] = []
    for component in (plan.protocol, *stages(plan.aggregation)):
        substitute = select(component)
        if substitute is not component:
            before, after = (schema.write(each) for each in (component, substitute))
            settings += _list_changes(before, after)

    return " and ".join(settings)


def _list_changes(before: Mapping[str, Any], after: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield each entry of the table ``after`` that differs in ``before``, as a plan file spells it."""
    for key, value in after.items():
        if isinstance(value, Mapping):
            yield from _list_changes(before.get(key, {}), value, f"{prefix}{key}.")
        elif key != "name" and value != before.get(key):
            yield f"{prefix}{key} = {json.dumps(value)}"


async def _describe(text: str) -> Described:
    # The simulation has already imported the plan's code. Whether a node would is among the policy's obstacles.
    described = describe(text, (ANY,))
    if isinstance(described, Unusable):
        raise ConfigError(described.reason)
    return described


def _load_settings(file: Path | None) -> NodeSettings:
    """Return a node's settings as they are once it has joined, and its owner has allowed a submitter and a dataset."""
    try:
        text = template_node() if file is None else read_toml_text(file)
    except ConfigError as error:
        raise ConfigError(f"[simulation] node: {file}: {error}") from None

    settings = parse(NodeSettings, text, file or Path("node.toml"))
    policy = settings.policy
    if not policy.rules:
        datasets = policy.data or tuple(settings.data) or (ANY,)
        policy = replace(policy, submitters=policy.submitters or (ANY,), data=datasets)
    return replace(settings, policy=policy)
