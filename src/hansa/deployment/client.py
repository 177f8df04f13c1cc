"""Synchronous hub client. Its functions also work while the calling thread runs an event loop, as in a notebook."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from hansa.core.message import Message
from hansa.deployment.blocking import BlockingCall, run_blocking
from hansa.deployment.identity.certificates import date
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.invitation import read_invitation
from hansa.deployment.process.address import Address, Route
from hansa.deployment.process.listeners import require_free
from hansa.deployment.transport import hub_client
from hansa.deployment.transport.late_renewal import renew_expired
from hansa.deployment.transport.settings import apply_node_network
from hansa.deployment.transport.user_renewal import renew_if_due, renewing, replace_key
from hansa.deployment.wire import api
from hansa.deployment.wire.catalogue import ListNodes, NodeEntry, NodeList
from hansa.deployment.wire.fleet_releases import ReleaseFile
from hansa.deployment.wire.request_checks import check_request
from hansa.errors import ConfigError, IdentityError, LinkError, VersionMismatch

RECONNECT_TIMEOUT: Final = 120.0
"""Seconds of continuous outage after which :func:`watch` gives up."""
_STABLE_AFTER: Final = 2.0
"""Seconds after which a silent event stream counts as established; a hub may accept a connection but reject the stream."""
ADDRESS: Final = "address"
"""File in the hub's home that holds its current or last listening address."""
_INITIAL_BACKOFF: Final = 0.1
"""Seconds before :func:`watch` first reconnects. The delay doubles with each failure."""
_MAX_BACKOFF: Final = 2.0
"""The longest delay between two reconnections, in seconds."""
_MAX_MATCHES: Final = 5
"""Number of runs that the error for an ambiguous run ID lists."""
_PAGE_SIZE: Final = 200
"""Number of runs requested per page."""
_SHORT_ID_LENGTH: Final = 6
"""The digits of a run's ID that messages show. A name is unlikely to match that many by chance."""
_RUN_ID_LENGTH: Final = 16
"""Length of a run ID, in characters."""


def credentials_at(home: Path, *, renew: bool = True) -> Credentials:
    """Load the credentials in ``home``: the operator's in a hub's home, otherwise those of the member that joined there.

    With ``renew``, a user's certificate that has expired is renewed first, if the hub allows it.

    Raises:
        IdentityError: the home has no valid identity.
        ConfigError: the network settings in its ``node.toml`` are invalid.
    """
    now = time.time()
    if has_identity(home / "operator"):
        return _load_operator(home, now)

    if not has_identity(home):
        raise IdentityError(
            f"no federation was joined in {home}; join with: hansa join -, or pass the home that you joined with "
            "as --home"
        )

    credentials = apply_node_network(Credentials.load(home, now, even_expired=True))
    certificate = credentials.certificate
    if not certificate.has_expired(now):
        certificate.require_valid(now)
        return credentials

    expiry = (
        f"the certificate of {credentials.identity} expired on {date(certificate.not_after)}, and the local time is"
        f" {date(now)}"
    )
    if credentials.identity.kind == "node":  # a running node would not notice that a command has replaced its files
        raise IdentityError(f"{expiry}; correct the clock, or start the node to renew it: hansa node --home {home}")

    expiry += "; correct the clock, or ask the operator for a new invitation"
    if not renew:
        raise IdentityError(expiry)
    try:
        return run_blocking(_renew_expired(credentials))
    except LinkError as error:
        raise IdentityError(f"{expiry}. A renewal failed: {error}") from None


async def _renew_expired(credentials: Credentials) -> Credentials:
    """Have the hub renew a user's expired certificate, if its ``[certificates] user_grace_period`` allows that."""
    renewed = await renew_expired(credentials, time.time)

    # That renewal has kept the TLS key. A second one replaces it, unless the hub has `renew_users = false`.
    with contextlib.suppress(ConfigError):
        async with hub_client.calling(renewed) as hub:
            renewed = await replace_key(renewed, hub)
    return renewed


def _load_operator(home: Path, now: float) -> Credentials:
    """Load the operator's credentials in a hub's home. They try the hub's local address before its public ones."""
    credentials = Credentials.load(home / "operator", now, even_expired=True)
    if now > credentials.certificate.not_after:
        raise IdentityError(
            f"the certificate of {credentials.identity} expired on {date(credentials.certificate.not_after)}, and "
            f"the local time is {date(now)}; correct the clock, or start the hub to renew it: hansa hub --home "
            f"{home}"
        )
    credentials.certificate.require_valid(now)

    local_address = listens_at(home)
    if local_address is None:
        return credentials

    # A proxy would take a loopback address for one of its own.
    no_proxy = (str(local_address),) if local_address.loopback else ()
    addresses = (str(local_address), *credentials.addresses)
    uses_postgresql = not (home / "hub.db").exists()
    route = Route(no_proxy=no_proxy, hub_may_stand_by=uses_postgresql)
    return replace(credentials, addresses=addresses, route=route)


def listens_at(home: Path) -> Address | None:
    """Return the current or last listening address of the hub in ``home``, as reachable from this machine, or None."""
    try:
        address = Address.of((home / ADDRESS).read_text(encoding="ascii").strip())
    except OSError, UnicodeDecodeError, ConfigError:
        return None
    return address.local


def is_free(address: Address) -> bool:
    """Return whether ``address`` can currently be bound."""
    try:
        require_free(address)
    except ConfigError:
        return False
    return True


def ask[M: Message](credentials: Credentials, request: Message, answer: type[M]) -> M:
    """Send one request and return the response.

    Raises:
        HansaError: the hub rejected the request (raised as the error class that it named), or is unreachable.
    """

    async def send_request() -> M:
        async with hub_client.calling(credentials) as hub:
            seconds = hub_client.SUBMIT_TIMEOUT if isinstance(request, api.Submit) else hub_client.REQUEST_TIMEOUT
            response = await hub.ask(request, answer, seconds)
            await renew_if_due(credentials, hub)
            return response

    return run_blocking(send_request())


def submit(credentials: Credentials, request: api.Submit, files: Mapping[str, Path]) -> str:
    """Submit a plan with its input model files, and return the run's ID.

    Raises:
        HansaError: as for :func:`ask`.
        ConfigError: a file cannot be read.
    """
    check_request(request)
    if not files:
        return ask(credentials, request, api.Submitted).run
    return upload(credentials, request, files)


def upload(credentials: Credentials, request: api.Submit | ReleaseFile, files: Mapping[str, Path]) -> str:
    """Send a request with its files, and return the ID of the run or the release. It raises as :func:`submit` does."""

    async def send_files() -> str:
        async with hub_client.calling(credentials) as hub:
            return (await hub.submit(request, files)).run

    try:
        return run_blocking(send_files())
    except OSError as error:
        raise ConfigError(f"[inputs] a model file cannot be read: {error}") from None


def resume(credentials: Credentials, run: str, *, parties: Sequence[str] = (), min_parties: int | None = None) -> str:
    """Resume a run, and return the ID of the run that continues; see :class:`~hansa.deployment.wire.api.ResumeWithParties`.

    Raises:
        HansaError: as for :func:`ask`.
    """
    if not parties and min_parties is None:
        return ask(credentials, api.ResumeRun(run), api.Submitted).run

    check_request(api.Submit("", parties=tuple(parties), least=min_parties or 0))
    return ask(credentials, api.ResumeWithParties(run, tuple(parties), min_parties), api.Submitted).run


def find_run(credentials: Credentials, prefix: str, *, on_newest: Callable[[str], None] | None = None) -> api.RunView:
    """Return the run whose ID starts with ``prefix``, or else the one with that name.

    With ``on_newest``, a name that several runs share means the newest completed one, and that function receives a
    sentence that says which it is. Commands that change or approve a run must not pass it.

    Raises:
        ConfigError: no run matches, or several do.
        HansaError: as for :func:`ask`.
    """
    matches = api.RunList(())
    if 0 < len(prefix) <= _RUN_ID_LENGTH:
        matches = ask(credentials, api.ListRuns(most=_MAX_MATCHES, begins=prefix), api.RunList)

    if not matches.runs:
        matches = _find_runs_by_name(credentials, prefix, on_newest)
    elif len(prefix) < _SHORT_ID_LENGTH:
        _require_no_namesake(credentials, prefix, matches)

    if not matches.runs:
        raise ConfigError(
            f"no run that you may see has the name or ID prefix {prefix[: 2 * _RUN_ID_LENGTH]!r}; see: hansa runs --all"
        )

    if len(matches.runs) > 1:
        run_ids = ", ".join(view.run for view in matches.runs)
        raise ConfigError(f"ambiguous run ID: {prefix!r} matches {len(matches.runs) + matches.more} runs: {run_ids}")
    return matches.runs[0]


def _require_no_namesake(credentials: Credentials, word: str, by_id: api.RunList) -> None:
    """Refuse a word such as "bad" that is one run's name, and by chance also begins the ID of another."""
    named_ids = [view.run for view in _find_runs_by_name(credentials, word, None).runs]
    other_ids = [view.run for view in by_id.runs if view.run not in named_ids]
    if named_ids and other_ids:
        raise ConfigError(
            f"ambiguous run: {word!r} is the name of {', '.join(named_ids)}, and begins the ID {', '.join(other_ids)};"
            " give one of these IDs"
        )


def _find_runs_by_name(credentials: Credentials, name: str, on_newest: Callable[[str], None] | None) -> api.RunList:
    """Return the newest few runs with a name, and the number of the others; ``on_newest`` is as for :func:`find_run`."""
    views, _ = list_runs(credentials)
    named = [view for view in views if view.name == name]

    if on_newest is not None and len(named) > 1:
        # Anyone may reuse a name, so a member's own runs come first, and those of several others stay ambiguous.
        candidates = [view for view in named if view.owner == credentials.identity.name] or named
        completed = [view for view in candidates if view.status == "completed"]
        if completed and len({view.owner for view in candidates}) == 1:
            chosen, latest = completed[0], candidates[0]
            caveat = "" if chosen is latest else f"; the later run {latest.run} has not completed"
            on_newest(f"Using {chosen.run}, the newest completed run named {name!r}{caveat}")
            return api.RunList((chosen,))

    return api.RunList(runs=tuple(named[:_MAX_MATCHES]), more=len(named[_MAX_MATCHES:]))


def list_runs(credentials: Credentials, most: int | None = None) -> tuple[list[api.RunView], int]:
    """Return the newest ``most`` runs visible to the caller (all by default), and the number of remaining ones.

    A run that is resumed during pagination may be missed, because resuming makes it the newest.

    Raises:
        HansaError: as for :func:`ask`.
    """

    async def fetch_pages() -> tuple[list[api.RunView], int]:
        views: list[api.RunView] = []
        cursor: api.Before | None = None
        async with hub_client.calling(credentials) as hub:
            while True:
                page_size = _PAGE_SIZE if most is None else min(_PAGE_SIZE, most - len(views))
                answer = await hub.ask(api.ListRuns(cursor, page_size), api.RunList)
                views += answer.runs

                has_enough = most is not None and len(views) >= most
                if has_enough or not answer.runs or not isinstance(answer.cursor, api.Before):
                    await renew_if_due(credentials, hub)
                    return views, answer.more
                cursor = answer.cursor

    return run_blocking(fetch_pages())


def list_nodes(credentials: Credentials) -> list[NodeEntry]:
    """Return the federation's nodes, each with the published datasets that the caller may see.

    Raises:
        HansaError: as for :func:`ask`.
    """

    async def fetch_pages() -> list[NodeEntry]:
        nodes: list[NodeEntry] = []
        async with hub_client.calling(credentials) as hub:
            while True:
                last_name = nodes[-1].name if nodes else ""
                page = await hub.ask(ListNodes(last_name), NodeList)
                nodes += page.nodes
                if not (page.more and page.nodes):
                    await renew_if_due(credentials, hub)
                    return nodes

    return run_blocking(fetch_pages())


def watch(
    credentials: Credentials,
    run: str,
    each: Callable[[api.Event], None],
    *,
    after: int = 0,
    follow: bool = True,
    lost: Callable[[str], None] | None = None,
    timeout: float | None = None,
) -> None:
    """Call ``each`` with a run's events, in order and exactly once, until the run ends.

    Reconnects if the hub becomes unreachable. If the result needs a release, this also waits for the owners' decisions,
    and the rounds come only after the release.

    Args:
        credentials: the caller's credentials.
        run: the run's ID.
        each: receives each event.
        after: the number of the last event already seen.
        follow: whether to wait for future events.
        lost: called with the reason, once per outage.
        timeout: the maximum seconds to wait; None for no limit.

    Raises:
        HansaError: the hub rejects the request, or is unreachable for :data:`RECONNECT_TIMEOUT` seconds.
        TimeoutError: the run has not ended after ``timeout`` seconds.
    """
    # The callbacks run on the caller's thread, not on that of the event loop.
    call = BlockingCall()
    on_event = call.relay(each)
    on_outage = None if lost is None else call.relay(lost)

    with renewing(credentials) if follow else contextlib.nullcontext():
        call.run(_stream_events(credentials, run, on_event, on_outage, after=after, follow=follow), timeout)


async def _stream_events(
    credentials: Credentials,
    run: str,
    on_event: Callable[[api.Event], None],
    on_outage: Callable[[str], None] | None,
    *,
    after: int,
    follow: bool,
) -> None:
    """Do the work of :func:`watch`: stream the events, and after each failure reconnect with exponential backoff.

    An outage begins with a failed connection. It ends with the next event, or with a stream that has lasted.
    """
    clock = asyncio.get_running_loop().time
    last_number = after
    backoff = _INITIAL_BACKOFF
    outage_start: float | None = None

    while True:
        connected_at: float | None = None
        try:
            async with hub_client.calling(credentials) as hub:
                connected_at = clock()
                async for event in hub.events(run, last_number, follow):
                    last_number = max(last_number, event.number)
                    backoff = _INITIAL_BACKOFF
                    outage_start = None
                    on_event(event)
                return
        except IdentityError:
            # The hub ends a stream when the certificate that opened it expires, even if that has been renewed since.
            latest = credentials.reload_if_due(time.time())
            if latest is credentials:
                raise
            credentials = latest
        except LinkError as error:
            if isinstance(error, VersionMismatch) or not follow:
                raise

            now = clock()
            has_lasted = connected_at is not None and now - connected_at > _STABLE_AFTER
            if has_lasted:
                backoff = _INITIAL_BACKOFF
                outage_start = None

            if outage_start is None:
                outage_start = now
                if on_outage is not None:
                    on_outage(str(error))
            elif now - outage_start > RECONNECT_TIMEOUT:
                raise

        await asyncio.sleep(backoff)
        backoff = min(_MAX_BACKOFF, backoff * 2)


def join(home: Path, token: str) -> Credentials:
    """Join a federation with an invitation token, and store the new identity in ``home``.

    Raises:
        IdentityError: the invitation is rejected, locally or by the hub.
        Unreachable: the hub does not answer.
    """
    return run_blocking(hub_client.join(home, read_invitation(token), time.time()))
