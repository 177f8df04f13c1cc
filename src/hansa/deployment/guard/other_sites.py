"""The other sites of an offered run, and which of them this node has not met.

A node has *met* a site if an earlier run began here with that site's key in its offer. The pinned keys cannot tell, because
a key is pinned with its first offer, even one that the owner then rejects.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, final

import msgspec

from hansa.deployment.identity.coordinator_names import is_coordinator_name
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.packets import Offer
from hansa.errors import IdentityError

_MAX_NAMES: Final = 200


class OtherSites(msgspec.Struct, frozen=True):
    """The nodes of a run, other than this one and the submitter's own coordinator.

    Args:
        names: up to 200 of their names, as far as the offer has them. The new ones come first.
        n_named: the number of all that it names.
        n_new: how many of those have a key that this node has not met.
        n_unnamed: the number of further sites, which exchange no message with this node.
        are_peers: whether the policy's ``peers`` vouches for the keys, so that none is new.
    """

    names: tuple[str, ...] = ()
    n_named: int = 0
    n_new: int = 0
    n_unnamed: int = 0
    are_peers: bool = False


@final
class SiteHistory:
    """The sites that the node ``name`` has met, according to its stored runs.

    ``read_fingerprints`` maps machines' certificates to their key fingerprints.
    """

    def __init__(
        self, name: str, runs: NodeRunTable, read_fingerprints: Callable[[Mapping[str, str]], Mapping[str, str]]
    ) -> None:
        self._name = name
        self._runs = runs
        self._read_fingerprints = read_fingerprints

        # A console asks every few seconds, so each run and each certificate is read only once.
        self._read_runs: set[str] = set()
        self._last_start = 0.0
        self._fingerprints: dict[str, str] = {}  # by certificate
        self._met: set[tuple[str, str]] = set()  # names with their fingerprints

    def describe(self, offer: Offer, *, are_peers: bool) -> OtherSites:
        """Return the other sites of an examined offer; ``are_peers`` says whether ``peers`` was checked for it."""
        machines = set(offer.hosts.values()) - {self._name, HUB}
        sites = {machine for machine in machines if not is_coordinator_name(machine)}

        new: set[str] = set()
        if not are_peers:
            self._read_started_runs()
            new = {name for name, _ in self._list_keys(offer) - self._met} & sites

        names = [*sorted(new), *sorted(sites - new)]
        return OtherSites(
            names=tuple(names[:_MAX_NAMES]),
            n_named=len(names),
            n_new=len(new),
            n_unnamed=sum(offer.others.values()),
            are_peers=are_peers,
        )

    def _read_started_runs(self) -> None:
        for run, began in self._runs.list_started(self._last_start):
            self._last_start = max(self._last_start, began)
            if run not in self._read_runs:
                self._met |= self._list_keys(self._runs.offer(run))
                self._read_runs.add(run)

    def _list_keys(self, offer: Offer) -> set[tuple[str, str]]:
        """Return each machine of an offer with its key fingerprint, which outlasts the renewal of a certificate."""
        return {(name, self._read_fingerprint(name, pem)) for name, pem in offer.certificates.items()}

    def _read_fingerprint(self, name: str, pem: str) -> str:
        if pem not in self._fingerprints:
            try:
                self._fingerprints[pem] = self._read_fingerprints({name: pem})[name]
            except IdentityError:
                # The certificate of a revoked machine was never verified, and must not block a review. It matches only itself.
                self._fingerprints[pem] = pem
        return self._fingerprints[pem]
