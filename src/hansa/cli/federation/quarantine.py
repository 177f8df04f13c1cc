"""``hansa quarantine``: list a run's quarantined parties, and release one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from hansa.cli.federation.runs import Run
from hansa.cli.groups import build_group
from hansa.cli.home import Home, home_of, same_home, table
from hansa.cli.output import Json, emit, show
from hansa.core.codes import Code
from hansa.core.escaping import unmistakable
from hansa.core.patterns.progress import decode_progress, read_codes
from hansa.core.protocol import Progress, Quarantined, Verdict
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.identity import Credentials

_MAX_VERDICTS = 5
"""The number of verdicts shown as evidence, ending with the one that triggered the quarantine."""


class Evidence(NamedTuple):
    """Why a party is in quarantine. The fields are the keys of the JSON output.

    Args:
        since: the round in which its quarantine began.
        verdicts: the verdicts that led to it, oldest first.
    """

    since: int
    verdicts: list[str]


def list_quarantined(run: Run, home: Home = None, json: Json = False) -> None:
    """List a run's quarantined parties, with the round and the evidence."""
    home_dir = home_of(home, "hansa quarantine")
    from hansa.deployment import client

    credentials = client.credentials_at(home_dir)
    run_id = client.find_run(credentials, run).run
    quarantined = _fetch_quarantined(credentials, run_id)

    if json:
        emit({party: evidence._asdict() for party, evidence in quarantined.items()})
    elif quarantined:
        show(_format_table(quarantined))
    else:
        show(f"no party is in quarantine in run {run_id}")


def release(
    run: Run,
    party: Annotated[str, typer.Argument(metavar="PARTY", help="The quarantined party.")],
    home: Home = None,
    json: Json = False,
) -> None:
    """Release a party from quarantine in a running run. Operators only.

    The hub's audit log records the release. New verdicts can quarantine the party again.
    """
    home_dir = home_of(home, "hansa quarantine")
    from hansa.deployment import client
    from hansa.deployment.wire import api

    credentials = client.credentials_at(home_dir)
    run_id = client.find_run(credentials, run).run
    evidence = _fetch_quarantined(credentials, run_id).get(party)
    if evidence is None:
        raise ConfigError(
            f"'{party}' is not in quarantine in run {run_id}; see: hansa quarantine list {run_id[:6]}{same_home(home)}"
        )

    client.ask(credentials, api.ReleaseParty(run_id, party), api.Done)
    if json:
        emit({"released": party, **evidence._asdict()})
    else:
        show(_format_table({party: evidence}))
        show(f"'{party}' is released from the next round on; new verdicts can quarantine it again")


def _fetch_quarantined(credentials: Credentials, run_id: str) -> dict[str, Evidence]:
    """Read a run's events from the hub, and return the parties that are in quarantine now."""
    from hansa.deployment import client
    from hansa.deployment.wire.api import Event

    events: list[Event] = []
    client.watch(credentials, run_id, events.append, follow=False)
    return find_quarantined(decode_progress(event.progress) for event in events if event.progress is not None)


def _format_table(quarantined: Mapping[str, Evidence]) -> str:
    rows = [
        (unmistakable(party), str(evidence.since), "; ".join(evidence.verdicts))
        for party, evidence in quarantined.items()
    ]
    return table(rows, ("party", "since round", "verdicts"))


def find_quarantined(rounds: Iterable[Progress]) -> dict[str, Evidence]:
    """Return the parties whose last verdict is quarantine, with the round since which, and the verdicts that led to it.

    >>> from hansa.core.patterns.progress import attach_codes
    >>> outlying = [Progress(round, {}, verdicts={"eve": Verdict(8.0)}) for round in (1, 2)]
    >>> excluded = Progress(3, {}, verdicts={"eve": Verdict(9.0, False, "in quarantine")})
    >>> find_quarantined([*outlying, attach_codes(excluded, {"eve": Quarantined(since_round=2, strikes=3.0)})])
    {'eve': Evidence(since=2, verdicts=['round 1: outlier score 8.0', 'round 2: outlier score 8.0'])}
    """
    history: dict[str, list[tuple[int, Verdict]]] = {}
    last_codes: dict[str, Code | None] = {}
    for progress in rounds:
        codes = read_codes(progress)
        for party, verdict in progress.verdicts.items():
            history.setdefault(party, []).append((progress.round, verdict))
            last_codes[party] = codes.get(party)

    quarantined = {}
    for party, verdicts in history.items():
        code = last_codes[party]
        if isinstance(code, Quarantined):
            lines = [_format_verdict(round, verdict) for round, verdict in verdicts if round <= code.since_round]
            quarantined[party] = Evidence(code.since_round, lines[-_MAX_VERDICTS:])
    return quarantined


def _format_verdict(round: int, verdict: Verdict) -> str:
    line = f"round {round}: outlier score {verdict.score:.1f}"
    if verdict.reason:
        line += f", excluded: {verdict.reason}"
    return line


quarantine = build_group(
    "quarantine",
    "List or release the parties that a run has quarantined.",
    {"Commands": {"list": list_quarantined, "release": release}},
)
