"""Adapts a plan to the nodes that will run it, just before it is submitted.

A plan may give a number of parties as a share, such as half of all sites. A node approves a plan by its digest, and its
policy checks the number of clients per round. The shares must therefore become numbers before any node is asked, and
the run must then invite exactly the nodes that were counted. Those nodes are the run's *roster*.

This module also fits the secure sum and the privacy budget to the roster, and turns off some settings if a machine of
the run may be too old for them. A submission holds its plan as tables, as TOML text and as a parsed object, so each
edit updates all three.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from operator import attrgetter
from typing import Any, Final, NamedTuple

from hansa import plan as plans
from hansa.config import schema
from hansa.config.toml import put
from hansa.core.plurals import format_count
from hansa.core.protocol import Protocol, get_protocol_facts
from hansa.core.row_keys import NO_SPLIT_KEY, SITE_AND_CONTENT
from hansa.core.terms import PartyShare
from hansa.core.wire_features import WireFeature
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.placement import Deployment
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.errors import ConfigError, NotAuthorized, VersionMismatch, join_names
from hansa.plan.editions.table import FIRST_EDITION
from hansa.plan.party_counts import allow_two_parties, list_shares, resolve_shares
from hansa.plan.plan import avoid_retraining, count_population
from hansa.plan.preparation import AUTO, NON_NEGATIVE, has_site_keys
from hansa.remote.plan_source import Notify, PlanSource

_CLIENT_ROLE: Final = "client"


class _OptionalFlag(NamedTuple):
    """A setting without which a run can do, so that it need not exclude the machines of earlier releases.

    Args:
        part, components, setting: the part of the plan, the names of the components in it that have the flag, and its name.
        feature: what every machine needs for it.
        remark: the end of the notice to the user.
    """

    part: str
    components: tuple[str, ...]
    setting: str
    feature: WireFeature
    remark: str


_TREES: Final = ("boosted_trees",)
_OPTIONAL_FLAGS: Final = (
    _OptionalFlag("learner", _TREES, "adaptive_bins", WireFeature.ADAPTIVE_BINS, "for wider bins, lower max_bins"),
    _OptionalFlag(
        "learner",
        (*_TREES, "linear", "mlp"),
        NON_NEGATIVE,
        WireFeature.MODEL_OUTPUTS,
        "the model may predict negative values",
    ),
    _OptionalFlag(
        "learner",
        _TREES,
        "names_hazard",
        WireFeature.MODEL_OUTPUTS,
        "hansa predict writes the relative hazards under 'prediction'",
    ),
    _OptionalFlag(
        "learner",
        ("torch",),
        "channels_last",
        WireFeature.CHANNELS_LAST,
        "this affects only the speed and rounding of convolutions",
    ),
    _OptionalFlag(
        "protocol",
        ("boosting",),
        "additive_bends",
        WireFeature.ADDITIVE_BENDS,
        "the model may flatten a U-shaped effect",
    ),
)


def fix_roster(credentials: Credentials, source: PlanSource, notify: Notify) -> PlanSource:
    """Return the submission adapted to the federation's nodes, as the module's docstring describes.

    Raises:
        ConfigError: the plan is invalid with the federation's nodes.
    """
    if source.is_fitted:
        return source

    source = _settle_attribution(source, notify)
    if list_shares(_read_protocol(source)) or list_shares(source.deployment):
        source = resolve_for_nodes(source, client.list_nodes(credentials), notify)
    source = _fit_evaluation(credentials, source, notify)
    for flag in _OPTIONAL_FLAGS:
        source = _fit_flag(credentials, source, flag, notify)
    source = _fit_site_keys(credentials, source, notify)
    source = _fit_split(credentials, source, notify)
    return replace(_fit_stages(credentials, source), is_fitted=True)


def _fit_evaluation(credentials: Credentials, source: PlanSource, notify: Notify) -> PlanSource:
    """Turn off ``evaluation.pool_scores`` unless every machine of the run is known to support it."""
    protocol: Any = _read_protocol(source)
    evaluation = get_protocol_facts(protocol).evaluation if isinstance(protocol, Protocol) else None
    if evaluation is None:
        return source

    # If this machine lacks the learner's library, it is the hub that applies the edition.
    awaits_edition = source.plan is None and source.table.get("defaults", "") not in ("", FIRST_EDITION)
    if not (evaluation.pools_scores or awaits_edition) or _all_support(
        credentials, source.deployment, WireFeature.POOLED_SCORES
    ):
        return source

    table = deepcopy(dict(source.table))
    if isinstance(table["protocol"], str):
        table["protocol"] = {"name": table["protocol"]}
    put(table, "protocol.evaluation.pool_scores", False)
    if not awaits_edition:  # an earlier hub rejects the setting, whatever its value
        del table["protocol"]["evaluation"]["pool_scores"]

    unpooled = replace(protocol, evaluation=replace(protocol.evaluation, pool_scores=False))
    plan = None if source.plan is None else replace(source.plan, protocol=unpooled)
    notify(
        "evaluation.pool_scores is off, because not every machine of the run is known to have"
        f" {WireFeature.POOLED_SCORES.release}; the sites report only the learner's metrics"
    )
    return replace(source, table=table, text=plans.to_toml(table), plan=plan)


def _fit_flag(credentials: Credentials, source: PlanSource, flag: _OptionalFlag, notify: Notify) -> PlanSource:
    """Turn off an optional flag unless every machine of the run is known to support it."""
    plan = source.plan
    settings = source.table.get(flag.part)
    if plan is None or not isinstance(settings, Mapping):
        return source

    component = getattr(plan, flag.part)
    has_flag = schema.display_name(type(component)) in flag.components
    is_set = has_flag and (settings.get(flag.setting) or plan.preparation.get(flag.setting))

    # An evaluation must score the predictions that the model really makes.
    is_required = flag.setting == NON_NEGATIVE and _scores_finished_model(source)
    if not is_set or is_required or _all_support(credentials, source.deployment, flag.feature):
        return source

    table = deepcopy(dict(source.table))
    table[flag.part].pop(flag.setting, None)
    table.get("preparation", {}).pop(flag.setting, None)

    changes: dict[str, Any] = {
        flag.part: replace(component, **{flag.setting: False}),
        "preparation": {key: value for key, value in plan.preparation.items() if key != flag.setting},
    }
    release = flag.feature.release
    notify(f"{flag.setting} is off, because not every machine of the run is known to have {release}; {flag.remark}")
    return replace(source, table=table, text=plans.to_toml(table), plan=replace(plan, **changes))


def _scores_finished_model(source: PlanSource) -> bool:
    return source.plan is not None and get_protocol_facts(source.plan.protocol).scored_model is not None


def _fit_site_keys(credentials: Credentials, source: PlanSource, notify: Notify) -> PlanSource:
    """Leave the sites' names out of the rows' keys, unless every machine of the run is known to support them."""
    plan = source.plan
    if plan is None or plan.preparation.get("split_key") != SITE_AND_CONTENT:
        return source

    # With other keys, an evaluation would score rows that have trained the model.
    must_repeat_split = _scores_finished_model(source) and has_site_keys(plan)
    if must_repeat_split or _all_support(credentials, source.deployment, WireFeature.SITE_KEYS):
        return source

    # Under DP, each node's secret already keeps its split independent of the others'.
    if has_site_keys(plan) and not plan.dp_unit:
        notify(
            f'split_key is "{AUTO}", because not every machine of the run is known to have'
            f" {WireFeature.SITE_KEYS.release}; if the sites have many equal rows and no person column, the confidence"
            " intervals are too narrow"
        )

    table = deepcopy(dict(source.table))
    put(table, "preparation.split_key", AUTO)
    plan = replace(plan, preparation={**plan.preparation, "split_key": AUTO})
    return replace(source, table=table, text=plans.to_toml(table), plan=plan)


def _fit_split(credentials: Credentials, source: PlanSource, notify: Notify) -> PlanSource:
    """Remove the default ``split_key`` unless every machine of the run is known to support it."""
    split_key = None if source.plan is None else source.plan.preparation.get("split_key")
    if source.plan is None or split_key not in (AUTO, NO_SPLIT_KEY):
        return source
    if split_key == AUTO and _all_support(credentials, source.deployment, WireFeature.SPLIT_KEYS):
        return source

    table = deepcopy(dict(source.table))
    del table["preparation"]["split_key"]  # an earlier hub rejects the setting, whatever its value

    preparation = {key: value for key, value in source.plan.preparation.items() if key != "split_key"}
    if split_key == AUTO:
        notify(
            f"split_key is off, because not every machine of the run is known to have {WireFeature.SPLIT_KEYS.release};"
            " a table that grows will hold out other rows"
        )
    return replace(source, table=table, text=plans.to_toml(table), plan=replace(source.plan, preparation=preparation))


def _all_support(credentials: Credentials, deployment: Deployment, feature: WireFeature) -> bool:
    """Return whether the hub and all the nodes that a run invites are known to support a feature."""
    try:
        nodes = set(list_clients(deployment, client.list_nodes(credentials)))
    except ConfigError, NotAuthorized, VersionMismatch:  # the hub will say if these prevent the run
        return False

    nodes.update([deployment.server], *(role.nodes for role in deployment.roles.values()))
    return client.all_support(credentials, nodes, feature)


def _settle_attribution(source: PlanSource, notify: Notify) -> PlanSource:
    """Choose per-round attribution if the plan names no method, and the server sees the updates.

    Attribution by retraining would have each site train alone, which nodes refuse.
    """
    if source.plan is None:
        return source

    plan = avoid_retraining(source.plan)
    if plan is source.plan:
        return source

    notify('attribution: the credits will be diagnostics of each round; for payouts, set method = "retraining"')
    table = {**source.table, "protocol": plans.plain(plan)["protocol"]}
    return replace(source, table=table, text=plans.to_toml(table), plan=plan)


def _fit_stages(credentials: Credentials, source: PlanSource) -> PlanSource:
    """Fit the secure sum and the DP noise to the number of clients that the run invites."""
    if source.plan is None:
        return source

    awaits_roster = source.plan.privacy is not None and source.plan.privacy.awaits_roster
    if not awaits_roster and allow_two_parties(source.plan.aggregation) is source.plan.aggregation:
        return source

    try:
        clients = list_clients(source.deployment, client.list_nodes(credentials))
    except ConfigError, NotAuthorized, VersionMismatch:  # the hub will say if these prevent the run
        return source

    # A budget may count only on the parties without which the run does not start.
    parties = len(clients)
    if awaits_roster and parties > 2:
        plan = count_population(source.plan, min(source.deployment.min_parties or parties, parties))
    else:
        plan = source.plan.for_parties(parties)
    if plan is source.plan:
        return source

    tables = plans.plain(plan)
    table = {**source.table, "aggregation": tables["aggregation"]}
    if awaits_roster:
        table["privacy"] = tables["privacy"]
    return replace(source, table=table, text=plans.to_toml(table), plan=plan)


def resolve_for_nodes(source: PlanSource, nodes: Sequence[NodeEntry], notify: Notify) -> PlanSource:
    """Replace a submission's shares of parties with numbers, and invite exactly the nodes that were counted."""
    clients = list_clients(source.deployment, nodes)
    minimum = source.deployment.min_parties
    if isinstance(minimum, PartyShare):
        minimum = minimum.of(len(clients))

    protocol = _read_protocol(source)
    if not list_shares(protocol):
        return source.place(min_parties=minimum)

    # A run that may start without some nodes must not count on those that are offline.
    offline = [node.name for node in nodes if node.name in clients and not node.connected]
    if offline and 0 < minimum <= len(clients) - len(offline):
        clients = [name for name in clients if name not in offline]
        notify(f"not invited, because they are offline: {join_names(offline)}")

    resolved: Protocol = resolve_shares(protocol, len(clients))
    plan = None if source.plan is None else replace(source.plan, protocol=resolved)
    notify(f"Fitted the plan to {format_count(len(clients), 'site')}")

    needed = resolved.terms().min_parties
    if 0 < minimum < needed <= len(clients):
        notify(f"the resolved plan needs {needed} sites to accept, so min_parties rises from {minimum}")
        minimum = needed

    # Only the shares are replaced. A setting that states its class's default must stay, or the edition's would apply.
    table = deepcopy(dict(source.table))
    if isinstance(table["protocol"], str):
        table["protocol"] = {"name": table["protocol"]}
    for name in list_shares(protocol):
        put(table, f"protocol.{name}", attrgetter(name)(resolved))

    source = replace(source, table=table, text=plans.to_toml(table), plan=plan)
    if _CLIENT_ROLE in source.deployment.roles:
        return source.place(min_parties=minimum, roles={_CLIENT_ROLE: clients})
    return source.place(min_parties=minimum, parties=clients)


def _read_protocol(source: PlanSource) -> object:
    """Return the plan's protocol, even if this machine lacks the learner's library. The hub reports an invalid one."""
    if source.plan is not None:
        return source.plan.protocol
    return schema.read(Protocol, source.table.get("protocol"), "protocol", lambda *_: None)


def list_clients(deployment: Deployment, nodes: Sequence[NodeEntry]) -> list[str]:
    """Return the names of the nodes that will be the run's clients.

    If the deployment names no clients, they are all invited nodes that have no other role.
    """
    placement = deployment.roles.get(_CLIENT_ROLE)
    if placement is not None and placement.nodes:
        return list(dict.fromkeys(placement.nodes))

    named = {name for role in deployment.roles.values() for name in role.nodes}
    invited = dict.fromkeys(deployment.parties or [node.name for node in nodes])
    clients = [name for name in invited if name not in named]
    if not clients:
        raise ConfigError(
            "no node is left to be a client; name some with --parties, or invite one with: hansa invite NAME"
        )
    return clients
