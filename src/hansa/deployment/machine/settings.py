"""The configuration files ``node.toml`` and ``hub.toml``: their schemas, safe defaults and validation.

Each TOML table is a dataclass that validates its own values. :func:`parse` builds them and reports all errors at once,
each with its line. For that, its checks do not raise: they call ``note(place, message)``, where ``place`` is the dotted
path of a table or a setting, such as ``policy.rules[0]``.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import MISSING, dataclass, field, is_dataclass, replace
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Final, Literal, final, get_args, get_origin
from urllib.parse import urlsplit

from hansa.config import schema
from hansa.config.programs import Program
from hansa.config.toml import Lines, describe_error, read_toml_text
from hansa.core.proxies import parse_proxy
from hansa.data.site.binding import Binding
from hansa.deployment.audit_log.witness_quorum import AskedWitnesses
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.guard.policy import ANY, HubPolicy, Policy
from hansa.deployment.guard.policy.registered_names import (
    check_policy_table,
)
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.machine.gpus import check_gpus
from hansa.deployment.machine.notification_settings import Notifications
from hansa.deployment.machine.overrides import HUB_VARIABLES, NODE_VARIABLES, apply_overrides
from hansa.deployment.machine.setting_types import (
    AddressSetting,
    Bytes,
    OptionalAddress,
    Seconds,
    at_least,
    positive,
    require,
)
from hansa.deployment.oidc.settings import HUB_ROLES, NODE_ROLES, OidcSettings
from hansa.deployment.process.address import Address, Route, TunnelUrl
from hansa.deployment.transport.settings import HubAddress, OptionalHubAddress, Tunnel, resolve_ca_file
from hansa.deployment.wire.catalogue import MAX_DATASETS
from hansa.deployment.worker.data.binding import resolve_paths
from hansa.errors import ConfigError
from hansa.migrations.home.policy import upgrade_node_settings
from hansa.migrations.settings_files import upgrade_machine_settings
from hansa.monitoring.spans import traces_address


def _parse_collector(text: str) -> str:
    return traces_address(text) if text else ""


Collector = Annotated[str, schema.Text(_parse_collector, "http://127.0.0.1:4318")]
"""The URL of an OpenTelemetry collector, or the empty string for none."""
LogFormat = Literal["text", "json"]

BINDING_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")
DAY: Final = 86400.0
_MIN_LIFETIME: Final = 60
"""The shortest lifetime of a certificate, in seconds."""

_FILE_HEADER: Final = """\
# Whatever this file omits has its default. `hansa doctor --settings` prints the settings in effect,
# and the manual's page "node.toml and hub.toml" explains each of them.

"""


def _check_retention(retention: float) -> Iterator[str]:
    if retention != 0:  # a user may mean a bare number as days, and would lose all runs within seconds
        yield from at_least('retention (0 for forever, or a duration such as "90d")', retention, 3600)


def _check_dialable(name: str, addresses: Iterable[Address | TunnelUrl]) -> Iterator[str]:
    """Yield an error for each address of the setting ``name`` to which others could not connect."""
    for address in addresses:
        if address.wildcard or address.port == 0:
            yield f"{name} must be dialable: each needs a specific host and port, not {address}"


def _check_advertised(listen: Address | None, address: Address | TunnelUrl | None) -> Iterator[str]:
    """Yield an error if others could not connect to ``address``, or to ``listen`` where that stands in for it."""
    if address is not None and (address.wildcard or address.port == 0):
        yield f"address must be dialable: it needs a specific host and port, not {address}"
    if address is None and listen is not None and listen.wildcard:
        yield f"listen is the wildcard address {listen}; set address to the one that others should connect to"


@final
@dataclass(frozen=True)
class NodeLimits:
    """The ``[limits]`` table of a node: the resources that runs may use.

    Args:
        threads: threads for each worker's numerical libraries.
        memory: memory limit per worker; 0 for none. It limits the address space, unless the node can create cgroups.
            On Windows it limits the committed memory. A GPU worker maps far more memory than it uses.
        max_cpu_time: CPU time limit of a worker, per thread.
        gpus: the GPUs visible to workers, by their index in ``nvidia-smi``, or by GPU or MIG UUID; ``["all"]`` for all that the node sees. Empty
            hides all of them.
        max_run_time: maximum duration of a run, in seconds.
        max_concurrent_runs: maximum number of concurrent runs; further ones are queued. Queries without code have as many
            slots of their own, and so have prediction services with a period.
        spool: the bytes that large messages may take on the disk. Results, checkpoints and logs do not count.
        retention: retention period in seconds for finished runs and their results; 0 keeps them forever. Models, model
            parts and the inputs of other runs stay.
        inherit_env: patterns of the environment variables that workers and scripts inherit, besides the settings of
            common ML libraries. Credentials such as ``HF_TOKEN`` must be listed.
        data_load_timeout: timeout in seconds for loading a dataset when a run is offered.
        table_cache: capacity in bytes of the encrypted cache of parsed tables; 0 parses the files for every run.
        checkpoint_cache: capacity in bytes for the pretrained models that plans pin. The least recently used go first.
    """

    threads: int = 1
    memory: Bytes = 0
    max_cpu_time: Seconds = 7 * DAY
    gpus: tuple[int | str, ...] = ()
    max_run_time: Seconds = 7 * DAY
    max_concurrent_runs: int = 1
    spool: Bytes = 20 * 10**9
    retention: Seconds = 0.0
    inherit_env: tuple[str, ...] = field(default=(), kw_only=True)
    data_load_timeout: Seconds = field(default=DAY, kw_only=True)
    table_cache: Bytes = field(default=5 * 10**9, kw_only=True)
    checkpoint_cache: Bytes = field(default=20 * 10**9, kw_only=True)

    def __post_init__(self) -> None:
        require(
            at_least("threads", self.threads, 1),
            at_least("memory", self.memory, 0),
            positive("max_cpu_time", self.max_cpu_time),
            check_gpus(self.gpus),
            positive("max_run_time", self.max_run_time),
            positive("data_load_timeout", self.data_load_timeout),
            at_least("checkpoint_cache", self.checkpoint_cache, 0),
            at_least("table_cache", self.table_cache, 0),
            at_least("max_concurrent_runs", self.max_concurrent_runs, 1),
            at_least("spool", self.spool, 10**6),
            _check_retention(self.retention),
        )


@final
@dataclass(frozen=True)
class NodeSettings:
    """A node's configuration, ``node.toml``.

    Args:
        data: the data sources by name. A node without any can still run a server role.
        policy: the owner's policy; the default allows nothing.
        limits: resource limits for runs.
        hubs: hub addresses that override those from the invitation; the node connects to the leader.
        listen: where to accept direct connections from other parties; without it, the node relays everything through the hub.
        address: the address advertised to other parties, if it differs from ``listen``.
        metrics_listen: where to serve health checks and metrics over plain HTTP, if anywhere; port 0 picks a free port.
        log_format: the log format, ``"text"`` or ``"json"``.
        otlp_endpoint: the OpenTelemetry collector to export spans to; empty disables tracing.
        programs: the training scripts that plans may name.
        notifications: a webhook for pending approvals, finished runs and expiring certificates.
        bundles: whether and how the node runs code that comes with a plan.
        proxy: the URL of the HTTP proxy for outbound connections; empty follows the environment's ``https_proxy``.
        no_proxy: hosts, domains and networks that are reached without the proxy, besides the environment's.
        ca_file: a PEM file of CAs to trust for an ingress or an inspecting proxy, besides the system's.
        oidc: single sign-on for the node's console.
        gateway: the HTTP server for devices, if the node is a gateway.
    """

    data: Mapping[str, Binding] = field(default_factory=dict)
    policy: Policy = field(default_factory=Policy)
    limits: NodeLimits = field(default_factory=NodeLimits)
    hubs: tuple[HubAddress, ...] = ()
    listen: OptionalAddress = None
    address: OptionalAddress = None
    metrics_listen: OptionalAddress = None
    log_format: LogFormat = "text"
    otlp_endpoint: Collector = ""
    programs: Mapping[str, Program] = field(default_factory=dict, kw_only=True)
    bundles: BundleSettings = field(default_factory=BundleSettings, kw_only=True)
    proxy: str = field(default="", kw_only=True, repr=False)  # it may hold a password
    no_proxy: tuple[str, ...] = field(default=(), kw_only=True)
    ca_file: str = field(default="", kw_only=True)
    notifications: Notifications = field(default_factory=Notifications, kw_only=True)
    oidc: OidcSettings = field(default_factory=OidcSettings, kw_only=True)
    gateway: GatewaySettings = field(default_factory=GatewaySettings, kw_only=True)

    def __post_init__(self) -> None:
        if self.listen is None and self.address is not None:
            raise ConfigError("address is set, but the node does not listen; set listen too")

        require(
            _check_advertised(self.listen, self.address),
            _check_dialable("hubs", self.hubs),
            self.oidc.check_roles(NODE_ROLES),
        )
        published = [binding for binding in self.data.values() if binding.publish]
        if len(published) > MAX_DATASETS:
            raise ConfigError(f"data has more than {MAX_DATASETS} datasets with publish = true")

        if self.proxy:
            parse_proxy(self.proxy, "proxy")

    @property
    def route(self) -> Route:
        """The settings for outbound connections."""
        return Route(self.proxy, self.no_proxy, self.ca_file)


@final
@dataclass(frozen=True)
class Lifetimes:
    """The ``[certificates]`` table of a hub: certificate lifetimes, in seconds.

    Args:
        ca_lifetime: for the CA certificate.
        hub, node: for daemons, which renew their certificates after two thirds of the lifetime.
        user_lifetime: for operators, submitters and observers.
        invitation: for an unused token; capped at 30 days.
        node_grace_period: how long after its expiry a node may still renew its certificate; 0 requires a new invitation.
        user_grace_period: the same for operators, submitters and observers.
        renew_users: whether submitters and observers may renew a valid certificate. With false, their membership ends
            after ``user_lifetime``, unless ``user_grace_period`` readmits them.
    """

    ca_lifetime: Seconds = 3650 * DAY
    hub: Seconds = 7 * DAY
    node: Seconds = 7 * DAY
    user_lifetime: Seconds = 90 * DAY
    invitation: Seconds = DAY
    node_grace_period: Seconds = field(default=90 * DAY, kw_only=True)
    user_grace_period: Seconds = field(default=0.0, kw_only=True)
    renew_users: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        lifetimes = {
            "hub": self.hub,
            "node": self.node,
            "user_lifetime": self.user_lifetime,
            "invitation": self.invitation,
        }
        errors = list(at_least("ca_lifetime", self.ca_lifetime, _MIN_LIFETIME))
        for name, seconds in lifetimes.items():
            errors += at_least(name, seconds, _MIN_LIFETIME)
        errors += at_least("node_grace_period", self.node_grace_period, 0)
        errors += at_least("user_grace_period", self.user_grace_period, 0)
        for name, seconds in lifetimes.items():
            if _MIN_LIFETIME <= self.ca_lifetime < seconds:
                errors.append(f"{name} must not outlive the CA certificate (ca_lifetime), which signs it")
        require(errors)


@final
@dataclass(frozen=True)
class HubLimits:
    """The ``[limits]`` table of a hub.

    Args:
        max_concurrent_runs: maximum number of concurrent runs; further ones are queued. Queries without code have as many
            slots of their own, and so have prediction services with a period.
        max_runs_per_submitter: maximum number of unfinished runs per submitter; further ones are rejected.
        max_message_size: maximum size in bytes of a message, and hence of a model.
        memory, max_cpu_time: limits per worker, as for a node.
        spool: the bytes that large messages may take on the disk. Results, checkpoints and logs do not count.
        retention: retention period in seconds for finished runs, their results and checkpoints; 0 keeps them forever.
            The inputs of other runs stay, and so do runs whose model is on the nodes.
        join_timeout: seconds that a new run waits for its parties.
        max_run_time: maximum duration of a run in seconds, regardless of its plan.
        connections: maximum number of open connections.
        connections_per_minute: rate limit on new connections, per address.
        enrolments_per_minute: rate limit on enrolment attempts, per address.
        inherit_env: patterns of further environment variables for workers, as for a node.
        approval_timeout: seconds that a run waits for owners' approvals and for busy nodes, if it cannot start without them.
        offline_timeout: seconds after which rounds stop waiting for a disconnected node, if they reach their quorum without it.
        coordinator_timeout: seconds for which a run stays paused while its coordinator is offline.
        pause_timeout: seconds for which a run stays paused while any other node that it needs is offline.
    """

    max_concurrent_runs: int = 4
    max_runs_per_submitter: int = 100
    max_message_size: Bytes = 4 * 10**9
    memory: Bytes = 0
    max_cpu_time: Seconds = 7 * DAY
    spool: Bytes = 100 * 10**9
    retention: Seconds = 0.0
    join_timeout: Seconds = 60.0
    max_run_time: Seconds = 7 * DAY
    connections: int = 5000
    connections_per_minute: int = 600
    enrolments_per_minute: int = 10
    inherit_env: tuple[str, ...] = field(default=(), kw_only=True)
    approval_timeout: Seconds = field(default=DAY, kw_only=True)
    offline_timeout: Seconds = field(default=30.0, kw_only=True)
    coordinator_timeout: Seconds = field(default=3600.0, kw_only=True)
    pause_timeout: Seconds = field(default=3 * DAY, kw_only=True)

    def __post_init__(self) -> None:
        require(
            at_least("max_concurrent_runs", self.max_concurrent_runs, 1),
            at_least("max_runs_per_submitter", self.max_runs_per_submitter, 1),
            at_least("max_message_size", self.max_message_size, 1000),
            at_least("memory", self.memory, 0),
            positive("max_cpu_time", self.max_cpu_time),
            self._check_spool(),
            _check_retention(self.retention),
            positive("join_timeout", self.join_timeout),
            positive("approval_timeout", self.approval_timeout),
            positive("offline_timeout", self.offline_timeout),
            positive("pause_timeout", self.pause_timeout),
            positive("coordinator_timeout", self.coordinator_timeout),
            positive("max_run_time", self.max_run_time),
            at_least("connections", self.connections, 1),
            at_least("connections_per_minute", self.connections_per_minute, 1),
            at_least("enrolments_per_minute", self.enrolments_per_minute, 1),
        )

    def _check_spool(self) -> Iterator[str]:
        if not self.spool >= self.max_message_size:
            yield "spool must be at least as large as max_message_size"


@final
@dataclass(frozen=True)
class Store:
    """The ``[store]`` table of a hub.

    Args:
        url: a PostgreSQL database, ``postgresql://user@host:5432/name``; empty uses an SQLite file in the hub's home.
            The password can also come from ``PGPASSWORD``, or from a file with ``?passfile=/run/pgpass``.
        object_store_url: object storage for replicas of large messages and results, ``s3://bucket/folder``; empty if all hubs
            share the home folder.
        assume_durable: accept a server with ``fsync`` or ``full_page_writes`` off, whose storage layer is durable.
    """

    url: str = field(default="", repr=False)  # it may hold a password
    object_store_url: str = ""
    assume_durable: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        if self.object_store_url and not self.url:
            raise ConfigError("object_store_url is for multiple hubs, and requires url")
        if self.url and not self.url.startswith(("postgresql://", "postgres://")):
            raise ConfigError("url must be empty or start with postgresql://")


@final
@dataclass(frozen=True)
class Attestation:
    """The ``[attestation]`` table of a hub.

    Args:
        program: the command line that prints this machine's attestation evidence; empty if there is none.
    """

    program: tuple[str, ...] = ()


@final
@dataclass(frozen=True)
class HubSettings:
    """A hub's configuration, ``hub.toml``.

    Args:
        listen: where nodes and users connect. To accept remote nodes, name an interface, or ``"0.0.0.0:7400"`` for all.
        address: the address advertised in invitations, if it differs from ``listen``; a ``wss://`` URL behind an ingress.
        extra_addresses: further advertised addresses: this hub's ``wss://`` URL, or other hubs', which need a shared ``store``.
        metrics_listen: where to serve health checks and metrics over plain HTTP, if anywhere; port 0 picks a free port.
        console: the URL at which browsers reach the console, which is served on ``metrics_listen``; empty disables it.
        log_format: the log format, ``"text"`` or ``"json"``.
        otlp_endpoint: the OpenTelemetry collector to export spans to; empty disables tracing.
        store: where the hub stores its state.
        certificates: the certificate lifetimes.
        limits: limits on runs and clients.
        data: the sources of the server's central test sets, by name.
        policy: the code that submitted plans may make the hub import; only Hansa's built-in components by default.
        attestation: how the hub obtains attestation evidence for nodes that require it.
        witnesses: the witnesses that cosign its audit log checkpoints, in addition to the nodes.
        notifications: a webhook, as for a node.
        tunnel: the WebSocket endpoint to which an ingress forwards the ``wss://`` address.
        oidc: single sign-on for the hub's console.
    """

    listen: AddressSetting = field(default=Address("127.0.0.1", 7400))
    address: OptionalHubAddress = None
    extra_addresses: tuple[HubAddress, ...] = ()
    metrics_listen: OptionalAddress = None
    console: str = ""
    log_format: LogFormat = "text"
    otlp_endpoint: Collector = ""
    store: Store = field(default_factory=Store)
    certificates: Lifetimes = field(default_factory=Lifetimes)
    limits: HubLimits = field(default_factory=HubLimits)
    data: Mapping[str, Binding] = field(default_factory=dict)
    policy: HubPolicy = field(default_factory=HubPolicy)
    attestation: Attestation = field(default_factory=Attestation)
    witnesses: AskedWitnesses = field(default_factory=AskedWitnesses)
    notifications: Notifications = field(default_factory=Notifications, kw_only=True)
    tunnel: Tunnel = field(default_factory=Tunnel, kw_only=True)
    oidc: OidcSettings = field(default_factory=OidcSettings, kw_only=True)

    def __post_init__(self) -> None:
        require(
            _check_advertised(self.listen, self.address),
            _check_dialable("extra_addresses", self.extra_addresses),
            self._check_failover(),
            _check_console(self.console, self.metrics_listen),
            self._check_unpublished(),
            self._check_tunnel(),
            self.oidc.check_roles(HUB_ROLES),
        )

    def _check_unpublished(self) -> Iterator[str]:
        for name, binding in self.data.items():
            if binding.publish:
                yield f"data.{name}.publish is for nodes; remove it"

    def _check_failover(self) -> Iterator[str]:
        has_other_hubs = any(isinstance(address, Address) for address in self.extra_addresses)
        if has_other_hubs and not self.store.url:
            yield "extra_addresses lists failover hubs, which require a shared [store] url"

    def _check_tunnel(self) -> Iterator[str]:
        """Yield an error if this hub advertises a WebSocket URL, but has no tunnel that listens."""
        if self.tunnel.listen is not None:
            return

        # With a shared store, the extra addresses may be those of other hubs.
        own_addresses: dict[str, Iterable[Address | TunnelUrl | None]] = {"address": (self.address,)}
        if not self.store.url:
            own_addresses["extra_addresses"] = self.extra_addresses

        for name, addresses in own_addresses.items():
            if any(isinstance(address, TunnelUrl) for address in addresses):
                yield (
                    f"{name} has a WebSocket URL, so the ingress needs a port to forward it to; set [tunnel] listen, "
                    "or pass --tunnel 127.0.0.1:7480"
                )

    def addresses(self, listens: Address | None = None) -> tuple[str, ...]:
        """Return the advertised addresses of all hubs. ``listens`` is this hub's bound address, if it is running."""
        primary = self.address or listens or self.listen
        return tuple(str(address) for address in (primary, *self.extra_addresses))


def _check_console(console: str, metrics_listen: Address | None) -> list[str]:
    """Return the errors in the ``console`` setting. Sessions must not leave the machine unencrypted."""
    if not console:
        return []

    parts = urlsplit(console)
    has_path_or_user = bool(parts.path.strip("/")) or "@" in parts.netloc
    if parts.scheme not in ("http", "https") or not parts.hostname or has_path_or_user:
        return [f'console must be a URL such as "https://hub.example.org", not {console!r}']
    if metrics_listen is None:
        return ["console is served on the metrics_listen address; set metrics_listen"]
    if parts.scheme == "http" and not metrics_listen.loopback:
        return [
            "console needs TLS unless metrics_listen is on loopback: put a TLS proxy in front, and use its https URL"
        ]

    return []


def load_node(path: str | Path) -> NodeSettings:
    """Load ``node.toml``, resolving relative data paths against its folder.

    Raises:
        ConfigError: the file is invalid; the message lists all errors, one per line.
        IdentityError, StoreError: the file is in a home whose identity cannot be read.
    """
    return _load(NodeSettings, Path(path))


def load_hub(path: str | Path) -> HubSettings:
    """Load ``hub.toml``, resolving relative data paths against its folder.

    Raises:
        ConfigError: the file is invalid; the message lists all errors, one per line.
    """
    return _load(HubSettings, Path(path))


def template_node() -> str:
    """Return a new node's file.

    It spells out the allowed methods. If they were defaults, a file that omits those lists would allow more than it says.
    """
    return _FILE_HEADER + Path(__file__).with_name("node.toml").read_text(encoding="utf-8")


def load_new_node_policy() -> Policy:
    """Return the policy that a node gets when it joins, once its owner has allowed a run's submitter and dataset."""
    policy = parse(NodeSettings, template_node(), Path(__file__).with_name("node.toml")).policy
    return replace(policy, submitters=(ANY,), data=(ANY,))


def template_gateway() -> str:
    """Return a new gateway's ``node.toml``, whose policy allows fleets."""
    return _FILE_HEADER + Path(__file__).with_name("gateway.toml").read_text(encoding="utf-8")


def template_hub() -> str:
    """Return a new hub's file."""
    return f'{_FILE_HEADER}listen = "{HubSettings().listen}"\n'


def _load[Kind](kind: type[Kind], path: Path) -> Kind:
    try:
        text = read_toml_text(path)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return parse(kind, text, path)


def find_overrides(kind: type[Any], file: Path) -> dict[str, str]:
    """Return the environment variables that override a settings file now, by the dotted path of their setting."""
    # A demo or a driver's coordinator in the same container has a home of its own, and must not take the daemon's ports.
    home = os.environ.get("HANSA_HOME")
    if home and Path(home).resolve() != file.parent.resolve():
        return {}

    variables = HUB_VARIABLES if kind is HubSettings else NODE_VARIABLES
    return {setting: variable for setting, variable in variables.items() if os.environ.get(variable)}


def read_tables(kind: type[Any], text: str, path: Path) -> dict[str, Any]:
    """Return the tables of ``hub.toml`` or ``node.toml``, without validating them.

    Raises:
        tomllib.TOMLDecodeError: the text is not TOML.
    """
    tables = upgrade_machine_settings(tomllib.loads(text))
    return upgrade_node_settings(tables, path.parent) if kind is NodeSettings else tables


def parse[Kind](kind: type[Kind], text: str, path: Path) -> Kind:
    """Parse settings from TOML ``text``. ``path`` anchors relative paths and appears in error messages.

    The variables of :mod:`~hansa.deployment.machine.overrides` take precedence over the text.
    """
    try:
        table = read_tables(kind, text, path)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: {describe_error(text, error)}") from None

    overrides = find_overrides(kind, path)
    apply_overrides(table, overrides)

    lines = Lines.of(text, path.name)
    errors: list[tuple[int, str]] = []

    def note(place: str, messages: str) -> None:
        # A line that is added to the end of the file falls into the last table.
        _, _, key = place.rpartition(".")
        if isinstance(messages, schema.UnknownSetting) and (homes := list(_find_tables_with(kind, key))):
            messages = f"{key} does not belong here; move it to {' or '.join(homes)}"

        for message in messages.splitlines():
            # Each table's validation errors start with the setting's name, which gives us the line number.
            setting, _, _ = message.partition(" ")
            setting_path = f"{place}.{setting}" if place else setting
            line = lines.numbers.get(setting_path) or lines.find(place)
            line_prefix = f"line {line}: " if line else ""
            if variable := overrides.get(setting_path) or overrides.get(place.partition("[")[0]):
                line_prefix = f"the variable {variable}: "
            table_prefix = f"[{place}] " if place else ""
            errors.append((line, line_prefix + table_prefix + message))

    _check_names(table, note)  # It must come first, because it removes misplaced settings from the policy's rules.
    value = schema.build(kind, table, "", note)
    if isinstance(value, NodeSettings | HubSettings):
        value = _resolve(value, path, lines, note)

    if errors:
        errors.sort(key=lambda error: error[0])  # by line
        raise ConfigError("\n".join(f"{path}: {message}" for _, message in errors))

    assert isinstance(value, kind)
    return value


def _find_tables_with(kind: Any, key: str, place: str = "") -> Iterator[str]:
    """Yield the name of each table that has the setting ``key``, among the table ``kind`` at ``place`` and those in it."""
    for setting in schema.list_setting_fields(kind):
        if setting.name == key:
            if place:
                yield f"[{place}]"
            elif setting.default is not MISSING:  # the file's tables have no plain default
                yield "the top of the file (before the first table)"

        hint = schema.resolve_hints(kind)[setting.name]
        path = f"{place}.{setting.name}".removeprefix(".")
        if get_origin(hint) is Mapping:
            path += ".NAME"
        elif get_origin(hint) not in (None, UnionType):  # a list, or a value that is parsed from a string
            continue

        for table in filter(is_dataclass, get_args(hint) or [hint]):
            yield from _find_tables_with(table, key, path)


def _check_names(table: Mapping[str, Any], note: schema.Note) -> None:
    """Report invalid dataset names, and policy entries that refer to unknown names."""
    # The table has not been checked against the schema yet. That reports values of a wrong type, so they are skipped.
    data = table.get("data")
    if isinstance(data, Mapping):
        for name in data:
            if not BINDING_NAME.fullmatch(name):
                rule = "use at most 63 lower-case letters, digits, '-' and '_'"
                note(f"data.{name}", f"invalid dataset name {name!r}: {rule}")

    policy = table.get("policy")
    if isinstance(policy, Mapping):
        check_policy_table(policy, note)


def _resolve(
    value: NodeSettings | HubSettings, path: Path, lines: Lines, note: schema.Note
) -> NodeSettings | HubSettings:
    """Return the settings with absolute paths, and with a policy that knows its lines in the file."""
    folder = path.resolve().parent
    data: dict[str, Binding] = {}
    for name, binding in value.data.items():
        try:
            data[name] = resolve_paths(binding, folder)
        except ConfigError as error:
            note(f"data.{name}.source", str(error))

    if isinstance(value, HubSettings):
        return replace(value, data=data, policy=replace(value.policy, lines=lines))

    return replace(
        value,
        data=data,
        policy=replace(value.policy, lines=lines),
        bundles=value.bundles.resolve_paths(folder),
        programs={name: program.resolve_paths(folder) for name, program in value.programs.items()},
        ca_file=resolve_ca_file(value.ca_file, folder),
    )
