"""``hansa logs --quarantine`` and ``resume --party``: list a run's quarantined parties, and release one."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from hansa.aggregation.robust.preaggregation.quarantine import parse_quarantine_start
from hansa.cli.home import table
from hansa.cli.output import emit, show
from hansa.core.escaping import unmistakable
from hansa.core.patterns.progress import decode_progress
from hansa.core.protocol import Progress
from hansa.errors import ConfigError

_MAX_VERDICTS = 5
"""The number of verdicts shown as evidence, ending with the one that triggered the quarantine."""


def show_quarantine(home: Path, run: str, json: bool, release: str = "") -> None:
    """Print a run's quarantined parties with the round and the evidence, or release one of them.

    Args:
        home: the calling member's home.
        run: a run ID, or a unique prefix of it.
        json: whether to print JSON.
        release: the party to release; requires an operator.

    Raises:
        ConfigError: that party is not in quarantine.
        NotAuthorized: the member lacks the permission.
    """
    from hansa.deployment import client
    from hansa.deployment.wire import api

    credentials = client.credentials_at(home)
    name = client.find_run(credentials, run).run
    events: list[api.Event] = []
    client.watch(credentials, name, events.append, follow=False)

    quarantined = find_quarantined(decode_progress(event.progress) for event in events if event.progress is not None)
    if release:
        if release not in quarantined:
            raise ConfigError(
                f"'{release}' is not in quarantine in run {name}; see: hansa logs {name[:6]} --quarantine"
            )
        client.ask(credentials, api.ReleaseParty(name, release), api.Done)
        quarantined = {release: quarantined[release]}

    if json:
        by_party = {party: {"since": since, "verdicts": verdicts} for party, (since, verdicts) in quarantined.items()}
        emit({"released": release} | by_party[release] if release else by_party)
    elif not quarantined:
        show(f"no party is in quarantine in run {name}")
    else:
        rows = [
            (unmistakable(party), str(since), "; ".join(verdicts)) for party, (since, verdicts) in quarantined.items()
        ]
        show(table(rows, ("party", "since round", "verdicts")))
        if release:
            show(f"'{release}' is released from the next round on; new verdicts can quarantine it again")


def find_quarantined(rounds: Iterable[Progress]) -> dict[str, tuple[int, list[str]]]:
    """Return the parties whose last verdict is quarantine, with the round since which, and the verdicts that led to it.

    >>> from hansa.core.protocol import Verdict
    >>> far, held = Verdict(8.0), Verdict(9.0, False, "it is in quarantine since round 2, with 3.0 strikes")
    >>> find_quarantined([Progress(1, {}, verdicts={"eve": far}), Progress(2, {}, verdicts={"eve": far}), Progress(3, {}, verdicts={"eve": held})])
    {'eve': (2, ['round 1: outlier score 8.0', 'round 2: outlier score 8.0'])}
    """
    evidence: dict[str, list[tuple[int, str]]] = {}
    by_party: dict[str, int | None] = {}
    for progress in rounds:
        for party, verdict in progress.verdicts.items():
            by_party[party] = parse_quarantine_start(verdict)
            reason = f", excluded: {verdict.reason}" if verdict.reason else ""
            evidence.setdefault(party, []).append((progress.round, f"outlier score {verdict.score:.1f}{reason}"))

    return {
        party: (since, [f"round {round}: {text}" for round, text in evidence[party] if round <= since][-_MAX_VERDICTS:])
        for party, since in by_party.items()
        if since is not None
    }
