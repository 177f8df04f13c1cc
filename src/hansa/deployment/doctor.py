"""Diagnostics for ``hansa doctor``: checks a hub's, node's or user's home, and explains why a run ended.

Each finding is one line and includes a remedy. The checks change nothing, and report only counts about data. Like a
worker, they load data in a subprocess (``python -m hansa.deployment.doctor``), so a library crash becomes a finding.

There are three entry points: :func:`diagnose` for a home, :func:`examine_plan` for a plan file, and :func:`post_mortem`
for a run. Each ``_check_`` function returns or yields the findings about one subject.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import stat
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final, Literal, final

from hansa import plan as plans
from hansa.config import registry
from hansa.core.escaping import printable
from hansa.core.initial_model import SCHEME
from hansa.deployment.client import credentials_at, is_free, listens_at
from hansa.deployment.identity.certificates import BACKDATE, date
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.load_checks import try_import, try_load
from hansa.deployment.machine.gpus import find_missing_gpus, list_installed_gpus, select_gpus
from hansa.deployment.machine.policy import ANY, Policy, describe_unbound, find_empty_allowlists
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits, NodeSettings, load_hub, load_node
from hansa.deployment.machine.upgrade import needs_upgrade
from hansa.deployment.node.privacy_ledger import compute_balance
from hansa.deployment.node.witness import OTHER, explain_restores
from hansa.deployment.oidc.settings import CALLBACK_PATH, OidcSettings
from hansa.deployment.process import cgroups
from hansa.deployment.process.address import DEFAULT_ROUTE, Address, Route, TunnelUrl
from hansa.deployment.store.tables.privacy_spend import count_stored_unbudgeted, stored_expenses
from hansa.deployment.transport import hub_client
from hansa.deployment.transport.dialer import Dialer
from hansa.deployment.transport.reachability import diagnose_member
from hansa.deployment.transport.settings import apply_node_network
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.events import explain_late_join
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.wire.versions import FEATURES, Peer
from hansa.deployment.wire.waiting import describe_wait, find_waits, name_party
from hansa.deployment.worker.binding import Binding
from hansa.errors import ConfigError, HansaError, MissingExtra, StoreError, Unreachable, VersionMismatch

Verdict = Literal["ok", "warning", "problem"]

MAX_CLOCK_SKEW: Final = 60.0
"""Clock skew, in seconds, above which a warning is reported."""
MIN_FREE_BYTES: Final = 100 * 10**6
"""Minimum free disk space for any run, in bytes."""
RECOMMENDED_FREE_BYTES: Final = 2 * 2**30
"""Free disk space that suffices for small runs, in bytes. Used if the owner has set no spool limit."""
_MAX_LINE_LENGTH: Final = 8000
"""The number of characters after which a finding is truncated."""
_GREETING_TIMEOUT: Final = 10.0
"""Seconds that a hub has to answer a greeting."""


@final
@dataclass(frozen=True)
class Diagnostic:
    """The result of one check.

    Args:
        verdict: "ok", "warning" or "problem".
        about: the part that was checked.
        text: the result, and a remedy if it is not ok.
    """

    verdict: Verdict
    about: str
    text: str

    def __str__(self) -> str:
        return printable(f"{self.verdict:<8} {self.about}: {self.text}", _MAX_LINE_LENGTH)


def diagnose(home: Path) -> Iterator[Diagnostic]:
    """Check a home, and its connection to the hub."""
    yield from _check_software()
    yield from _check_home(home)
    if not home.is_dir():
        return

    yield _check_disk(home, MIN_FREE_BYTES)
    if needs_upgrade(home):
        text = "written by Hansa 0.1.0; the next start of its hub or node upgrades it, so run first: hansa backup FILE"
        yield Diagnostic("warning", "home", text)

    is_hub = has_identity(home / "operator") or (home / "authority").exists()
    if is_hub:
        yield from _check_local_hub(home)

    try:
        credentials = credentials_at(home)
    except ConfigError:  # node.toml is invalid, so the route to the hub is unknown
        yield from _check_node(home)
        return
    except HansaError as error:
        yield Diagnostic("problem", "identity", str(error))
        if not is_hub:
            yield from _check_clock_via_hub(home, str(error))
        return

    yield _check_certificate(credentials)
    if credentials.identity.kind == "node":
        yield from _check_node(home)
    if not is_hub:
        yield from _check_remote_hub(credentials)


def _check_software() -> Iterator[Diagnostic]:
    libraries = ", ".join(f"{name} {version(name)}" for name in ("grpcio", "cryptography"))
    python = ".".join(str(part) for part in sys.version_info[:3])
    yield Diagnostic(
        "ok", "software", f"Hansa {version('hansa')}, protocol {packets.PROTOCOL}, Python {python}, {libraries}"
    )


def _check_home(home: Path) -> Iterator[Diagnostic]:
    try:
        info = home.stat()
    except OSError as error:
        yield Diagnostic("problem", "home", f"{home}: {error.strerror}; join with: hansa join - --home {home}")
        return
    if not stat.S_ISDIR(info.st_mode):
        yield Diagnostic("problem", "home", f"{home} is not a directory; check --home")
    elif info.st_uid != os.geteuid():
        yield Diagnostic("problem", "home", f"{home} belongs to user {info.st_uid}; run this as that user")
    elif info.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        yield Diagnostic("problem", "home", f"others can write to {home}; run: chmod 700 {home}")
    elif info.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        yield Diagnostic("warning", "home", f"others can read {home}; run: chmod 700 {home}")
    else:
        yield Diagnostic("ok", "home", f"{home} is accessible only to its owner")


def _check_disk(home: Path, min_bytes: int) -> Diagnostic:
    free = shutil.disk_usage(home).free
    if free < min_bytes:
        return Diagnostic(
            "problem", "disk", f"{free / 1e6:,.0f} MB are free at {home}; free up disk space before starting"
        )

    return Diagnostic("ok", "disk", f"{free / 1e9:,.1f} GB are free")


def _check_spool(home: Path, limit: int, default: int) -> Iterator[Diagnostic]:
    """Yield a warning if free disk space is below the configured spool limit, or by default too low for small runs."""
    free = shutil.disk_usage(home).free
    customized = limit != default
    required = limit if customized else min(limit, RECOMMENDED_FREE_BYTES)
    if free >= required:
        return

    figures = f"{free / 1e9:,.1f} GB are free at {home}"
    if customized:
        text = f"{figures}, and [limits] spool is {limit / 1e9:,.1f} GB; lower it or free up disk space"
    else:
        text = f"{figures}, and in-flight messages need {required / 1e9:,.1f} GB; free up disk space"

    yield Diagnostic("warning", "disk", text)


def _check_certificate(credentials: Credentials) -> Diagnostic:
    identity = credentials.identity
    until = credentials.certificate.not_after
    if credentials.renew_due(time.time()):
        renewal_hints = {
            "node": "it is renewed while the node runs",
            "operator": "the next command renews it; the hub also renews its founding operator's",
        }
        hint = renewal_hints.get(
            identity.kind, "ask the operator for a new invitation once it has expired, and join with the same home"
        )
        return Diagnostic("warning", "certificate", f"{identity}, until {date(until)}: {hint}")

    return Diagnostic("ok", "certificate", f"{identity}, until {date(until)}")


def _check_node(home: Path) -> Iterator[Diagnostic]:
    """Check a node's settings file, and then everything that it configures."""
    try:
        settings = load_node(home / "node.toml")
    except HansaError as error:
        for line in str(error).splitlines():
            yield Diagnostic("problem", "settings", line)
        return

    yield Diagnostic("ok", "settings", f"{home / 'node.toml'}")
    yield from _check_spool(home, settings.limits.spool, NodeLimits().spool)
    yield from _check_memory_limit(home, settings.limits.memory)
    yield _check_gpus(settings.limits.gpus)
    yield from _check_policy(settings)
    yield from _check_oidc(settings.oidc, home, settings.route)

    allowed = dict.fromkeys(reference for variant in settings.policy.variants for reference in variant.allowlist)
    without_wildcards = [reference for reference in allowed if not reference.endswith("*")]
    yield from check_code(without_wildcards, "[policy] allowed_imports")

    yield from _check_witnessed_log(home)
    yield from _check_data(settings.data, is_node=True, timeout=settings.limits.data_load_timeout)
    yield from _check_budgets(home, settings)


def _check_witnessed_log(home: Path) -> Iterator[Diagnostic]:
    """Report what this node has noticed as a witness of the hub's audit log: a split view, and restores from a backup."""
    if (home / OTHER).exists():
        yield Diagnostic(
            "problem",
            "the hub's audit log",
            "split view: the hub has shown two inconsistent logs; see: hansa audit head --hub",
        )

    restores = explain_restores(home)
    if restores:
        yield Diagnostic("warning", "the hub's audit log", restores)


def _check_memory_limit(home: Path, memory: int) -> Iterator[Diagnostic]:
    """Report how the workers' memory limit was enforced at the last start: by cgroups, or by the ``RLIMIT_AS`` fallback."""
    if not memory or sys.platform != "linux":
        return

    limit = f"{memory / 1e9:,.3g} GB per worker"
    reason = cgroups.read_fallback_reason(home)
    if reason is None:  # no start has been recorded
        yield Diagnostic("ok", "memory", f"{limit}; the next start shows whether cgroups enforce it")
    elif reason:
        text = f"{limit} limited address space (RLIMIT_AS) at the last start, because {reason}. {cgroups.REMEDY}"
        yield Diagnostic("warning", "memory", text)
    else:  # the last start needed no fallback
        yield Diagnostic("ok", "memory", f"{limit}, by cgroups at the last start")


def _check_oidc(
    settings: OidcSettings, home: Path, route: Route = DEFAULT_ROUTE, console: str = ""
) -> Iterator[Diagnostic]:
    """Check the provider's metadata and keys, and the client's credentials. ``console`` is its URL, if known."""
    if not settings.issuer:
        return

    redirect_uri = (console.rstrip("/") or "http://127.0.0.1:8080") + CALLBACK_PATH
    try:
        settings.require_usable(home)
        from hansa.deployment.oidc.provider import Provider

        provider = Provider(settings, home, route)
        provider.fetch_keys()
        provider.check_client(redirect_uri)
    except HansaError as error:
        yield Diagnostic("problem", "single sign-on", str(error))
        return

    target = redirect_uri if console else f"{CALLBACK_PATH} at the console's address"
    yield Diagnostic(
        "ok", "single sign-on", f"{settings.issuer} answers; the redirect URI to register there is {target}"
    )


def _check_gpus(gpus: Sequence[int | str]) -> Diagnostic:
    selection = select_gpus(gpus)
    installed = list_installed_gpus()
    text = f"workers use {selection}; nvidia-smi lists {'; '.join(installed) or 'none'}"
    missing = find_missing_gpus(selection, installed)
    if missing:
        return Diagnostic("warning", "GPUs", f"{text}, so {', '.join(missing)} is unknown; check [limits] gpus")
    if selection.warning:
        return Diagnostic("warning", "GPUs", f"{text}; {selection.warning}")

    return Diagnostic("ok", "GPUs", text)


def _check_budgets(home: Path, settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report each dataset's cumulative privacy loss against its limit."""
    policy = settings.policy
    file = home / "node.db"
    for name in settings.data:
        limit = policy.limit_of(name)
        if limit is None or not file.exists():
            continue

        try:
            balance = compute_balance(policy, stored_expenses(file, name), count_stored_unbudgeted(file, name))
        except StoreError as error:
            yield Diagnostic("warning", f"privacy.{name}", str(error))
            continue

        level: Verdict = "ok" if balance.epsilon < limit and not balance.unbudgeted else "warning"
        text = f"cumulative epsilon {balance.epsilon:.3g}, budget {limit:g}"
        scope = balance.qualify()
        if scope:
            text += f", {scope}"
        yield Diagnostic(level, f"privacy.{name}", text)


def _check_policy(settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report who may submit runs under the node's policy, and what in it cannot work."""
    policy = settings.policy
    yield from (Diagnostic("warning", "policy", text) for text in describe_unbound(policy, settings.data))
    empty = find_empty_allowlists(policy)
    if empty:
        yield Diagnostic("warning", "policy", f"allows no run: [policy] {', '.join(empty)} in node.toml lists nothing")
        return

    for variant in policy.variants:
        datasets = f" {', '.join(variant.protocols)} on {', '.join(variant.data)}" if policy.rules else ""
        text = f"{', '.join(variant.submitters)} may submit{datasets}; {_describe_approval(variant)}"
        yield Diagnostic("ok", "policy", text)

    yield from _check_learners_installed(policy)


def _describe_approval(policy: Policy) -> str:
    if policy.approvers:
        return f"each run waits for {' and '.join(policy.approvers)}: hansa approve"
    if policy.approval == "manual":
        return "each run waits for hansa approve"
    return "allowed runs start without approval"


def _check_learners_installed(policy: Policy) -> Iterator[Diagnostic]:
    """Yield a warning for each learner that the policy allows, but whose library is not installed."""
    learners = dict.fromkeys(name for variant in policy.variants for name in variant.learners if name != ANY)
    for name in learners:
        try:
            registry.find("learners", name)
        except MissingExtra as error:
            yield Diagnostic("warning", "policy", f"learners allows {name}, which cannot run here: {error}")


def examine_plan(file: Path) -> Iterator[Diagnostic]:
    """Check the custom code that a plan references, and report what node owners must do to allow it.

    Raises:
        HansaError: the plan cannot be read.
    """
    plan, _ = plans.load(file, {})
    references = summary_of(plan).code
    if plan.code:
        yield Diagnostic(
            "ok", "code", f"the learner's code is the bundle {plan.code}; each node needs [bundles] enabled"
        )

    if not references:
        text = "the plan references no other code" if plan.code else "the plan references no custom code"
        yield Diagnostic("ok", "code", text)
        return

    yield from check_code(references, "code", file.parent)

    by_setting: dict[str, list[str]] = {}
    for reference in references:
        by_setting.setdefault(registry.name_allowlist(reference), []).append(reference)
    settings = " and ".join(f"{setting} = {json.dumps(listed)}" for setting, listed in by_setting.items())
    yield Diagnostic("ok", "nodes", f"each node needs the modules installed, and [policy] {settings}")


def check_code(references: Sequence[str], about: str, folder: Path | None = None) -> Iterator[Diagnostic]:
    """Check in a subprocess that each referenced object can be imported.

    Args:
        references: ``"package.module:Name"`` references. Model file digests are skipped.
        about: the label of the findings.
        folder: an additional directory to import from.
    """
    for reference in references:
        if reference.startswith(SCHEME):
            continue
        result = try_import(reference, folder)
        yield Diagnostic("problem" if result.failed else "ok", about, f"{reference}: {result.text}")


def _check_data(
    bindings: Mapping[str, Binding], *, is_node: bool, timeout: float | None = None
) -> Iterator[Diagnostic]:
    """Load each configured dataset in a subprocess, and report the result."""
    if is_node and not bindings:
        yield Diagnostic("warning", "data", "no dataset is bound; a run that needs data cannot use this node")

    for name, binding in bindings.items():
        result = try_load(binding.plain(), is_node, timeout)
        yield Diagnostic("problem" if result.failed else "ok", f"data.{name}", result.text)


def _check_local_hub(home: Path) -> Iterator[Diagnostic]:
    """Check the hub whose home this is: its settings, certificate, addresses and data."""
    try:
        settings = load_hub(home / "hub.toml")
        credentials = Credentials.load(home, time.time(), even_expired=True)
    except HansaError as error:
        for line in str(error).splitlines():
            yield Diagnostic("problem", "settings", line)
        return

    yield Diagnostic("ok", "settings", f"{home / 'hub.toml'}")
    yield from _check_spool(home, settings.limits.spool, HubLimits().spool)
    yield from _check_memory_limit(home, settings.limits.memory)
    yield from _check_oidc(settings.oidc, home, console=settings.console)

    yield _check_hub_certificate(credentials)

    advertised = settings.address or settings.listen
    if advertised.loopback:
        text = (
            f"invitations point to the loopback address {advertised}; for remote nodes, set listen and address in "
            "hub.toml"
        )
        yield Diagnostic("warning", "address", text)

    yield from _check_port(home, settings)
    yield from _check_data(settings.data, is_node=False)


def _check_hub_certificate(credentials: Credentials) -> Diagnostic:
    certificate = credentials.certificate
    if not certificate.not_before <= time.time() <= certificate.not_after:
        text = f"not valid at {date(time.time())}; if the clock is right, the hub reissues it at startup"
        return Diagnostic("warning", "hub certificate", text)

    return Diagnostic("ok", "hub certificate", f"until {date(certificate.not_after)}; the hub renews it automatically")


def _check_port(home: Path, settings: HubSettings) -> Iterator[Diagnostic]:
    """Check whether the hub is running, and if not, whether its port is free."""
    address = settings.listen
    last = listens_at(home)
    if not address.port and last is not None:  # with port 0, the hub reuses its last port
        address = Address(address.host, last.port)

    if not address.port or is_free(address):
        yield Diagnostic("ok", "port", f"the hub is not running, and {settings.listen} is free")
    else:
        yield from _check_busy_port(home, settings, address)


def _check_busy_port(home: Path, settings: HubSettings, address: Address) -> Iterator[Diagnostic]:
    """Find out whether this hub is what listens at ``address``, by greeting it as the operator, and try its tunnels."""
    local_address = address.local
    try:
        credentials = credentials_at(home)
    except HansaError:  # reported by a separate finding
        yield Diagnostic("ok", "port", f"{address} is in use, possibly by this hub")
        return

    try:
        greeting = asyncio.run(_greet(credentials, str(local_address)))
    except VersionMismatch as error:
        yield Diagnostic("problem", "versions", str(error))
        return
    except HansaError as error:
        yield Diagnostic("problem", "port", f"{address} is in use by something other than this hub: {error}")
        return

    yield Diagnostic(
        "ok", "port", f"this hub is running at {local_address} and accepts {greeting.kind} '{greeting.name}'"
    )
    for url in (settings.address, *settings.extra_addresses):
        if isinstance(url, TunnelUrl):
            yield _check_ingress(credentials, str(url))


def _check_ingress(operator: Credentials, url: str) -> Diagnostic:
    """Call the hub at its public URL. A failure is only a warning, since this machine may have no route to it."""
    try:
        asyncio.run(_greet(operator, url))
    except HansaError as error:
        return Diagnostic("warning", "tunnel", str(error))
    return Diagnostic("ok", "tunnel", f"{url} leads to this federation's hub")


def _check_remote_hub(credentials: Credentials) -> Iterator[Diagnostic]:
    """Call the hub at each of its addresses, and compare its clock and its version with this machine's."""
    for address in credentials.addresses:
        try:
            greeting = asyncio.run(_greet(credentials, address))
        except HansaError as error:
            text = str(error)
            if isinstance(error, Unreachable) and Dialer(address, credentials.route).direct:
                text += f"; if its address has changed, edit {credentials.home / 'identity' / 'hub.json'}"
            yield Diagnostic("problem", f"hub {address}", text)
            continue

        proxy = Dialer(address, credentials.route).proxy
        route = f" through {proxy}" if proxy else ""
        identity = f"{greeting.kind} '{greeting.name}'"
        text = f"reachable{route}, federation '{greeting.federation}', authenticated as {identity}"
        yield Diagnostic("ok", f"hub {address}", text)
        yield _check_clock(greeting)
        yield _check_versions(greeting)


def _check_clock_via_hub(home: Path, reported: str) -> Iterator[Diagnostic]:
    """Contact the hub to determine whether the certificate has expired or the local clock is wrong.

    ``reported`` is the error that an earlier finding has shown, and that is not repeated.
    """
    try:
        credentials = apply_node_network(Credentials.load(home, time.time(), even_expired=True))
    except HansaError:
        return
    for address in credentials.addresses:
        error = asyncio.run(diagnose_member(credentials, address))
        if str(error) != reported:
            yield Diagnostic("problem", f"hub {address}", str(error))


async def _greet(credentials: Credentials, address: str) -> api.Greeting:
    """Return the greeting of the hub at an address.

    Raises:
        HansaError: the hub is unreachable, or rejects the request.
    """
    from hansa.deployment.transport import rpc

    async with rpc.channel_of(credentials, address) as channel:
        hello = api.Greet(version("hansa"), packets.PROTOCOL)
        try:
            hub = hub_client.Caller(channel, address)
            greeting = await hub.ask(hello, api.Greeting, _GREETING_TIMEOUT)
            if Peer(greeting.software, greeting.protocol).ambiguous:  # it may be release 0.1.0, which a probe shows
                await hub.reject_first_release()
            return greeting
        except (Unreachable, rpc.DeadlineExceeded):
            pass

    # The call gives no reason for the failure, so a separate probe finds one.
    raise await diagnose_member(credentials, address)


def _check_clock(greeting: api.Greeting) -> Diagnostic:
    skew = greeting.time - time.time()
    direction = "ahead of" if skew > 0 else "behind"
    text = f"the hub's clock is {abs(skew):,.0f} s {direction} this one"

    if abs(skew) > BACKDATE:
        return Diagnostic("problem", "clock", f"{text}, so certificates are rejected; synchronize both with NTP")
    if abs(skew) > MAX_CLOCK_SKEW:
        return Diagnostic("warning", "clock", f"{text}; synchronize both with NTP")
    return Diagnostic("ok", "clock", f"within {MAX_CLOCK_SKEW:g} s of the hub's")


def _check_versions(greeting: api.Greeting) -> Diagnostic:
    release = Peer(greeting.software, greeting.protocol).release
    hub = f"the hub has Hansa {release} and speaks {greeting.oldest} to {greeting.protocol}"
    local = f"this one ({packets.SOFTWARE})"

    if greeting.protocol < packets.OLDEST:
        return Diagnostic("problem", "versions", f"{hub}, {local} needs {packets.OLDEST}; the hub must be upgraded")
    if greeting.oldest > packets.PROTOCOL:
        return Diagnostic("problem", "versions", f"{hub}, {local} {packets.PROTOCOL}; upgrade Hansa here")

    missing = [feature for protocol, (feature, _) in FEATURES.items() if protocol > greeting.protocol]
    if missing:
        text = f"{hub}; nodes of {packets.SOFTWARE} refuse {' and '.join(missing)} until the hub is upgraded"
        return Diagnostic("warning", "versions", text)
    return Diagnostic("ok", "versions", hub)


def post_mortem(run: api.RunView, events: Sequence[api.Event]) -> Iterator[Diagnostic]:
    """Yield a run's problems, each with its party or round and a remedy."""
    yield from _check_participants(run)
    yield from _check_events(run, events)
    yield _check_outcome(run)


def _check_participants(run: api.RunView) -> Iterator[Diagnostic]:
    """Yield the parties that take no part in a run, and the nodes at which it waits for a person."""
    for participant in run.participants:
        party = participant.party
        if participant.answer == "refused":
            yield Diagnostic("warning", party, f"refused: {participant.reason}; contact its owner")
        elif run.status == "running" and participant.answer != "accepted":
            yield Diagnostic("warning", party, f"the run started without it; {explain_late_join(run.run)}")
        elif run.ended and not participant.answer:
            yield Diagnostic("warning", party, participant.reason or "did not answer; on that node, run: hansa doctor")

    advice = {
        "approval": f"its owner has not answered; on that node, run: hansa approve {run.run}",
        "offline": "it is not connected; on that node, run: hansa doctor",
    }
    for wait in find_waits(run):
        if wait.reason in advice:
            for node in wait.nodes:
                yield Diagnostic("warning", node, advice[wait.reason])


def _check_events(run: api.RunView, events: Sequence[api.Event]) -> Iterator[Diagnostic]:
    """Yield the failures, the rejected messages and the rounds' notes."""
    for event in events:
        if event.kind in ("trouble", "refused"):
            location = event.party
            if event.round is not None:
                location += f", round {event.round}"
            yield Diagnostic("warning", location or run.run, event.text)
        elif event.kind == "round" and event.text:
            yield Diagnostic("warning", f"round {event.round}", event.text)


def _check_outcome(run: api.RunView) -> Diagnostic:
    """Report why a run failed or stopped, or else how far it has come."""
    if run.status in ("failed", "stopped"):
        verdict: Verdict = "problem" if run.status == "failed" else "warning"
        location = f"{name_party(run, run.party)}: " if run.party else ""
        remedy = run.remedy or f"resume from its last checkpoint with: hansa resume {run.run}"
        return Diagnostic(verdict, f"run {run.run}", f"{run.status}: {location}{run.cause}; {remedy}")

    text = run.status
    if run.round is not None:
        text += f" at round {run.round}"
        if run.rounds:
            text += f" of {run.rounds}"

    wait = describe_wait(run)
    if wait:
        text += f"; {wait}"
    return Diagnostic("ok", f"run {run.run}", text)
