"""Where a run's results are, and the sentences that tell a member how to get them."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from hansa.deployment import client
from hansa.deployment.identity.coordinator_names import get_coordinator_home, is_coordinator_name
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.events import join_names
from hansa.deployment.wire.results import ListResults, ResultList, RoleResult


def locate_results(credentials: Credentials, run: str) -> tuple[RoleResult, ...]:
    """Return what each role of a run keeps, and on which machines; empty if the hub has no record of that.

    Raises:
        HansaError: as for :func:`hansa.deployment.client.ask`.
    """
    results = client.ask(credentials, ListResults(run), ResultList).roles
    return tuple(replace(result, fetchable=True) if _is_in_home(credentials, result) else result for result in results)


def _is_in_home(credentials: Credentials, result: RoleResult) -> bool:
    """Return whether a result is that of a driver which ran on this member's own machine."""
    coordinators = filter(is_coordinator_name, result.hosts)
    return bool(result.holds) and any(get_coordinator_home(credentials.home, name).is_dir() for name in coordinators)


def describe_download(results: Sequence[RoleResult]) -> str:
    """Return what ``hansa fetch`` writes for the caller, such as ``"the model and the report"``."""
    if not results:
        return "the run's files"

    downloads = [result.holds for result in results if result.fetchable] or ["metrics"]
    return " and ".join(f"the {name}" for name in [*downloads, "report"])


def describe_remainder(results: Sequence[RoleResult], run: str, here: str = "") -> list[str]:
    """Return a sentence for each kind of result that the caller cannot download.

    >>> parts = [RoleResult(role, (node,), "", "model part") for role, node in (("guest", "bank"), ("host", "shop"))]
    >>> describe_remainder(parts, "5261d9e0")
    ['the model parts stay on bank and shop: run hansa fetch 5261d9 there']
    >>> describe_remainder(parts, "5261d9e0", here="bank")
    ['the other model part stays on shop']

    Args:
        results: from :func:`locate_results`.
        run: the run ID.
        here: the node whose own results were just written, if any.
    """
    sentences = list[str]()
    nodes_by_kind = dict[str, list[str]]()
    for result in results:
        if not result.holds or result.fetchable:
            continue
        if HUB not in result.hosts:
            nodes_by_kind.setdefault(result.holds, []).extend(result.hosts)
        else:
            sentences.append(f"the {result.holds} stays on the hub: you are not authorized to fetch it")

    for kind, nodes in nodes_by_kind.items():
        others = [node for node in dict.fromkeys(nodes) if node != here]
        if not others:
            continue

        subject = f"{kind} stays" if len(others) == 1 else f"{kind}s stay"
        if here in nodes:
            sentences.append(f"the other {subject} on {join_names(others)}")
        else:
            sentences.append(f"the {subject} on {join_names(others)}: run hansa fetch {run[:6]} there")

    return sentences
