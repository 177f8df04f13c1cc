"""The examination of an offer: the checks of its plan against the node's policy, ledger and peers.

The submitter receives the outcome before anyone has approved the run, and can submit any number of plans. Nothing here may
therefore read a row, or depend on a row that was read before. The checks that need the data are in ``data_review.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from msgspec.structs import replace

from hansa.config.extras import require_backbone_libraries, require_model_libraries
from hansa.deployment.guard.driver_runs import select_local_code
from hansa.deployment.guard.hub_attestation import AttestedHub
from hansa.deployment.guard.offer_checks import (
    find_data_owner,
    list_offer_obstacles,
    require_consistent,
    require_listed_peers,
    select_policy,
)
from hansa.deployment.guard.other_sites import OtherSites, SiteHistory
from hansa.deployment.guard.policy import importable
from hansa.deployment.guard.policy.refusal import collect_into, refuse_if_any
from hansa.deployment.guard.privacy_ledger import DataBudgets
from hansa.deployment.guard.release.checks import needs_hold, require_holdable
from hansa.deployment.guard.role_options import add_option_definitions, require_matching_binding
from hansa.deployment.guard.sealed_channel import SealedChannel
from hansa.deployment.guard.submitted_code import refuse_if_import, refuses_code, remove_imports
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.supervisor import Workers
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.reasons import Obstacle
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError


@final
class Examiner:
    """Examines a node's offers, without its data.

    Args:
        name: the node's name.
        settings: returns the node's current settings.
        workers: parse the plans.
        runs: stores the description of each plan.
        sealed_channel: holds the pinned keys of known machines.
        attested_hub: verifies the hub's attestation for each plan.
        budgets: the privacy budgets of the node's datasets.
    """

    def __init__(
        self,
        name: str,
        settings: Callable[[], NodeSettings],
        workers: Workers,
        runs: NodeRunTable,
        sealed_channel: SealedChannel,
        attested_hub: AttestedHub,
        budgets: DataBudgets,
    ) -> None:
        self._name = name
        self._settings = settings
        self._workers = workers
        self._runs = runs
        self._sealed_channel = sealed_channel
        self._attested_hub = attested_hub
        self._budgets = budgets
        self._sites = SiteHistory(name, runs, sealed_channel.read_fingerprints)

    async def examine(self, offer: Offer) -> None:
        """Store the description of an offer's plan, and check the offer. Stop early if it is withdrawn meanwhile.

        Raises:
            HansaError: the reason for refusing the run, which the submitter may see.
        """
        described = await self._parse_plan(offer)
        if not self.is_current(offer):
            return

        self._runs.keep_described(offer.run, self._add_lineage(offer, described))
        require_consistent(offer, described, self._name)

        party = find_data_owner(offer, described, self._name)
        with_options = add_option_definitions(described, party, self._settings().data.get(offer.data))
        if with_options is not described:
            described = with_options
            self._runs.keep_described(offer.run, self._add_lineage(offer, described))

        owns_data = bool(party)
        self._budgets.update_accounts()
        refuse_if_any(self._list_obstacles(offer, described))

        binding = self._settings().data.get(offer.data)
        bound = self._runs.data_versions.get(offer.run)
        if binding is not None and bound is None:  # a run that has read its rows keeps them
            require_matching_binding(described, party, binding)

        # Check the other machines' keys, and the hub's attestation.
        self._sealed_channel.require_known(offer.certificates, self._runs.recalled(offer.run))
        await self._attested_hub.verify_plan(offer.run, offer.digest)

        if owns_data and not described.bundle:
            require_model_libraries(described.plan, self._name)

        # The data review would notice this too, but its refusal gives no cause. A vertical party may have nothing to embed.
        is_vertical = sum(role.owns for role in described.roles.values()) > 1
        if owns_data and not is_vertical:
            require_backbone_libraries(described.plan, self._name)

        if owns_data and described.device_problem:
            raise ConfigError(described.device_problem)

        if owns_data:
            self._budgets.require_budget(offer, described.summary)
            self._budgets.query_history.examine(offer, described.summary)

    def _list_obstacles(self, offer: Offer, described: Described) -> list[Obstacle]:
        """Return all that the node's settings have against an offer, as far as its submitter may know it."""
        settings = self._settings()
        obstacles = list_offer_obstacles(settings, offer, described, self._name)
        if not settings.policy.grants(offer.data, offer.submitter):
            return obstacles

        with collect_into(obstacles):
            require_listed_peers(settings.policy, offer, described, self._name, self._sealed_channel.read_fingerprints)

        policy = select_policy(settings, offer, described)
        if needs_hold(policy, offer, described, self._name):
            with collect_into(obstacles):
                require_holdable(policy, offer, described)

        return obstacles

    def read_coordinator_key(self, offer: Offer) -> str:
        """Return the key fingerprint of the machine that runs an examined offer's driver; empty if it is this node."""
        return self._sealed_channel.read_fingerprints(offer.certificates).get(offer.hosts[DRIVER_ROLE], "")

    def describe_other_sites(self, offer: Offer) -> OtherSites:
        """Return the other sites of an examined offer."""
        return self._sites.describe(offer, are_peers=bool(self._settings().policy.peers))

    def is_current(self, offer: Offer) -> bool:
        """Return whether an offer is still being examined; the hub may have ended the attempt and offered a new one."""
        return self._runs.attempt(offer.run) == offer.attempt and self._runs.state(offer.run) == "examined"

    async def _parse_plan(self, offer: Offer) -> Described:
        """Have a worker describe the offered plan, and add each party's role from the offer."""
        # The protocol, which selects among the grants, is known only after parsing.
        allowed_code: set[str] = set()
        for grant in self._settings().policy.list_grants(offer.data, offer.submitter):
            allowed_code.update(importable(grant))
        if refuses_code(self._name):
            allowed_code = remove_imports(allowed_code)

        try:
            described = await self._workers.describe(offer.plan, tuple(allowed_code))
        except ConfigError as error:
            if refuses_code(self._name):
                refuse_if_import(error)
            raise

        role_by_party = {party: role for role, names in offer.roles.items() for party in names}
        return select_local_code(offer, replace(described, cast=role_by_party), self._name)

    def _add_lineage(self, offer: Offer, described: Described) -> Described:
        """Add the run's ancestors to its statement, from this node's own records; only a model file's come from the hub."""
        earlier = {}
        for run in offer.inputs.values():
            has_started = self._runs.start(run) is not None
            if not has_started:
                continue
            parent = self._runs.described(run)
            if parent is not None:
                earlier[run] = (parent, self._runs.offer(run).data)

        resolved = replace(described, inputs={**offer.inputs, **described.files})
        return replace(described, statement=resolved.with_lineage(offer.data, earlier, offer.lineage).statement)
