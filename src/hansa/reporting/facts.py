"""What a run has done so far, read from its folder. Reports, model cards and the console state these facts alike.

A plan says what was asked for. Whether the run started, which data it read and who contributed is known only from the
status and the round records, so nothing here infers an event from the plan.

A run is *virtual* if it was simulated, and otherwise ran on a hub and nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple

from hansa.artifacts.saved_run import SavedRun
from hansa.config import catalog
from hansa.config.toml import tables_of
from hansa.errors import ConfigError
from hansa.privacy.data_versions import list_data_versions

ENDED: Final = frozenset({"completed", "stopped", "interrupted", "failed"})
"""The statuses of a run that has ended."""
STATUS_CLASSES: Final = {"completed": "good", "failed": "bad", "damaged": "bad"}
"""The CSS class of a status; any other is "open"."""


class Component(NamedTuple):
    """A plan's component, by its name. The family and the summary are empty unless it is built in."""

    name: str
    family: str
    summary: str


class Kind(NamedTuple):
    """A kind of run: its heading, how its data is partitioned, and what it produces."""

    title: str
    layout: Literal["horizontal", "vertical", "decentralized"]
    output: Literal["model", "answer", "other"]


EVALUATION: Final = Kind("Model evaluation", "horizontal", "other")
_TRAINING: Final = Kind("Federated training", "horizontal", "model")
_OTHER: Final = Kind("Federated run", "horizontal", "other")
_BY_FAMILY: Final = {
    "Vertical alignment and feature selection": Kind("Vertical feature analysis", "vertical", "other"),
    "Vertical training": Kind("Vertical federated training", "vertical", "model"),
    "Vertical inference": Kind("Vertical inference", "vertical", "other"),
    "Decentralized": Kind("Decentralized training", "decentralized", "model"),
    "Federated analytics": Kind("Federated analysis", "horizontal", "answer"),
}
_BY_PROTOCOL: Final = {
    **dict.fromkeys(("psi", "unbalanced_psi"), Kind("Private set intersection", "vertical", "other")),
    "fleet_statistics": Kind("Federated analysis", "horizontal", "answer"),
    "cross_site": Kind("Cross-site evaluation", "horizontal", "other"),
    "evaluate": EVALUATION,
    "federaser": Kind("Federated unlearning", "horizontal", "model"),
}
_MAX_LISTED_ITEMS: Final = 12
_describe_group = lru_cache(catalog.describe)


def get_table(parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a nested table; empty if it is missing or has another type."""
    value = parent.get(key)
    return value if isinstance(value, Mapping) else {}


def read_settings(run: SavedRun) -> Mapping[str, Any]:
    """Return the plan's settings, with their defaults if the folder records them, and without an unused ``[data]``."""
    settings = get_table(run.table("statement"), "settings")
    if not settings:
        try:
            settings = tables_of(run.plan)
        except ConfigError:
            return {}

    return drop_unused_data(run, settings)


def reads_plan_data(run: SavedRun) -> bool:
    """Return whether the run read the plan's ``[data]``. Nodes never do, nor does a simulation that was passed data."""
    return run.virtual and run.status.get("plan_data") is not False


def drop_unused_data(run: SavedRun, settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a plan's tables without ``[data]``, unless the run read it."""
    if reads_plan_data(run):
        return settings
    return {key: value for key, value in settings.items() if key != "data"}


def look_up(group: str, name: object) -> Component:
    """Look up a component of a registry group in the catalog.

    >>> look_up("protocols", "psi")[:2]
    ('psi', 'Vertical alignment and feature selection')
    """
    known_name = name if isinstance(name, str) else ""
    family, summary = _describe_group(group).get(known_name, ("", ""))
    return Component(known_name, family, summary)


def get_kind(run: SavedRun) -> Kind:
    """Return the kind of a run, from its protocol."""
    settings = read_settings(run)
    protocol = get_table(settings, "protocol")
    name, family, _ = look_up("protocols", protocol.get("name"))
    if name == "driver" and not protocol.get("rounds"):  # It only evaluates, or asks queries.
        return _OTHER
    if name == "scorecard":  # The catalog lacks this protocol, which only a stored run can have.
        return _BY_FAMILY["Vertical inference"]
    if family:  # Only a built-in protocol has one.
        return _BY_PROTOCOL.get(name) or _BY_FAMILY.get(family, _TRAINING)
    if "learner" in settings or run.number("parameters"):
        return _TRAINING

    return _OTHER


def get_query(run: SavedRun) -> tuple[str, Mapping[str, Any]]:
    """Return the name and the settings of an analysis's query."""
    protocol = get_table(read_settings(run), "protocol")
    query = get_table(protocol, "query")
    settings = {key: value for key, value in query.items() if key != "name"}
    return look_up("queries", query.get("name")).name, settings


def get_min_rows(run: SavedRun) -> int:
    """Return the minimum cell size of an analysis; 0 if it is unknown."""
    protocol = get_table(read_settings(run), "protocol")
    min_rows = protocol.get("min_rows")
    return min_rows if isinstance(min_rows, int) else 0


def format_setting(value: object) -> str:
    """Format a query's setting for a sentence.

    >>> format_setting(["age"]), format_setting(["age", "chol", "bmi"])
    ('age', 'age, chol and bmi')
    """
    if isinstance(value, Mapping):
        return "; ".join(f"{key}: {format_setting(item)}" for key, item in value.items())

    if isinstance(value, list | tuple):
        items = [format_setting(item) for item in value[:_MAX_LISTED_ITEMS]]
        if len(value) > _MAX_LISTED_ITEMS:
            items.append(f"{len(value) - _MAX_LISTED_ITEMS} more")

        all_but_last = ", ".join(items[:-1])
        return " and ".join(part for part in (all_but_last, *items[-1:]) if part)

    return f"{value:.12g}" if isinstance(value, float) else str(value)


def list_stage_effects(run: SavedRun) -> list[str]:
    """Return what the aggregation's stages do, without those that do nothing in this run."""
    return [] if run.statement is None else run.statement.effects


def get_status(run: SavedRun) -> str:
    """Return the run's status. One whose nodes have not all answered its offer is "waiting"."""
    status = str(run.status.get("status") or "unknown")
    return "waiting" if status == "joining" else status


def get_state(run: SavedRun) -> str:
    """Return what follows the run's status: why it ended, or what it waits for. A hub words that as for ``hansa runs``."""
    deployment = run.table("deployment")
    return str(deployment.get("state") or run.status.get("cause") or deployment.get("waiting") or "")


def has_started(run: SavedRun) -> bool | None:
    """Return whether any program of the run was started; None if its folder does not say."""
    if run.virtual or run.records or run.traffic or get_status(run) == "completed":
        return True
    started = run.table("deployment").get("started")
    return started if isinstance(started, bool) else None


def count_rounds(run: SavedRun) -> int:
    """Return the last completed round."""
    return max((record.round for record in run.records), default=0)


def get_placement(run: SavedRun, key: Literal["hosts", "roles", "datasets", "answers"]) -> dict[str, str]:
    """Return each party's machine, role or dataset in a networked run, or its answer if that is still of interest."""
    return {str(party): str(value) for party, value in get_table(run.table("deployment"), key).items()}


def summarize_exposure(run: SavedRun) -> str:
    """Return the worst that a party can learn in the run, and its remedy, after a rehearsal's caveat; empty if unknown."""
    if run.statement is None:
        return ""

    on_hub = get_placement(run, "hosts").get("server") == "hub"
    return " ".join([run.statement.caveat, *run.statement.summarize_exposure(on_hub=on_hub)]).strip()


def name_party(run: SavedRun, party: str) -> str:
    """Return a party's name with its machine, if that has another name: ``guest (cleveland)``."""
    host = get_table(run.table("deployment"), "hosts").get(party, party)
    return party if host == party else f"{party} ({host})"


def list_datasets(run: SavedRun) -> dict[str, list[str]]:
    """Return the names of the datasets that the run's nodes were asked for, or the sources that a simulation read.

    Each has the machines or parties that hold it, unless it is the only one.
    """
    holders = _list_simulated_sources(run) if run.virtual else _list_requested_datasets(run)
    return {name: [] for name in holders} if len(holders) == 1 else holders


def _list_requested_datasets(run: SavedRun) -> dict[str, list[str]]:
    """Return each dataset that a networked run asked for, with the machines that were asked."""
    hosts = get_placement(run, "hosts")
    holders: dict[str, list[str]] = {}
    for party, dataset in get_placement(run, "datasets").items():
        holders.setdefault(dataset, []).append(hosts.get(party, party))
    return holders


def _list_simulated_sources(run: SavedRun) -> dict[str, list[str]]:
    """Return each source in a simulation's ``[data]``, with its parties; a source for all parties lists none."""
    data = get_table(read_settings(run), "data")
    holders: dict[str, list[str]] = {}
    for role, sources in get_table(data, "roles").items():
        sources_by_party = sources if isinstance(sources, Mapping) else {role: sources}
        for party, source in sources_by_party.items():
            holders.setdefault(str(source), []).append(str(party))

    if data.get("source"):
        holders[str(data["source"])] = []
    return holders


def describe_data(run: SavedRun) -> str:
    """Describe the data of a run in one phrase."""
    phrases = []
    for name, holders in list_datasets(run).items():
        phrases.append(f"{name} at {', '.join(holders)}" if holders else name)
    named = "; ".join(phrases)

    if run.virtual:
        if not named and run.plan:
            return "passed in Python"
        return named
    if named:
        return f"{named} (as requested from the nodes)"
    return "the nodes' own; the hub did not record its name"


def describe_data_versions(run: SavedRun) -> str:
    """Name the version of each machine's data in a networked run; empty if none was recorded."""
    versions = list_data_versions(run.statement.fingerprints) if run.statement else {}
    return "; ".join(f"{machine} {', then '.join(used)}" for machine, used in versions.items())


def list_contributors(run: SavedRun, recent: int | None = None) -> list[str] | None:
    """Return the parties with an update in some round's aggregate; None if the rounds do not record them.

    Args:
        run: the run.
        recent: the number of latest rounds to scan; None for all.
    """
    records = run.records[-recent:] if recent else run.records
    rounds = [record for record in records if record.round]  # Round 0 only evaluates.

    contributors: dict[str, None] = {}  # an ordered set
    for record in rounds:
        if not record.invited:
            return None

        # An invited party has a reason only if its update is missing from the aggregate.
        contributors.update((party, None) for party, reason in record.invited.items() if not reason)
        if len(contributors) == run.number("parties"):
            break

    return list(contributors) if rounds else None


def list_compression_stages(run: SavedRun) -> list[str]:
    """Return the names of the plan's stages that compress an update."""
    stages = read_settings(run).get("aggregation")
    if not isinstance(stages, list):
        return []

    components = [look_up("stages", stage.get("name")) for stage in stages if isinstance(stage, Mapping)]
    return [component.name for component in components if component.family == "Compression"]
