"""Binds the programs of a hub or node to one version of its data.

A node's data review fixes the version before the node accepts a run. The hub reviews nothing, so its test set is bound to
the version that an attempt's first worker reads. Every later worker verifies that version before its program starts;
see :mod:`hansa.deployment.worker.data.bound_data`.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, Final, final

import msgspec
from msgspec import UNSET

from hansa.config import schema
from hansa.config.connection_strings import redact
from hansa.config.source_strings import FILE_OPTIONS
from hansa.core.codes import encode_code
from hansa.data.site.binding import Binding
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.machine.state_versions import StateVersions
from hansa.deployment.machine.supervisor import RunSpec
from hansa.deployment.store.tables.data_versions import BoundVersion, DataVersionTable
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.data_version import DataVersion, VersionCheck
from hansa.deployment.wire.reasons import SUBMIT_AGAIN, DataChanged
from hansa.deployment.wire.worker_messages import Described, Failed, Ready
from hansa.deployment.worker.data.binding import VERSION_CHECK
from hansa.errors import HansaError

DATA_CHANGED: Final = "DataChanged"
"""The ``kind`` of the report that a party's data has changed."""
_NOT_READING: Final = frozenset(
    {"source", "train", "public", "options", "publish", "description", "share", "version", "on_change"}
)
"""The settings of a binding that the digest of its settings omits, or holds in another form."""


@final
class DataGuard:
    """Tells each worker of a machine which version to verify, and records what it found.

    Args:
        table: stores the versions.
        sign: signs deterministically with the machine's key.
        audit: receives each change.
        on_new_version: called with a program's run, its party and a version that the run has not used before, and whether
            that is a change in mid-run.
        check_rows: called first, for each worker that has loaded data. It raises a ``HansaError`` to refuse that data.
        state_versions: ties saved state to a version; None at a hub, which has only a test set.
    """

    def __init__(
        self,
        table: DataVersionTable,
        sign: Callable[[bytes], bytes],
        audit: AuditLog,
        on_new_version: Callable[[RunSpec, str, Ready, bool], None],
        *,
        check_rows: Callable[[RunSpec, Ready], None] | None = None,
        state_versions: StateVersions | None = None,
    ) -> None:
        self._table = table
        self._sign = sign
        self._audit = audit
        self._on_new_version = on_new_version
        self._check_rows = check_rows
        self._state_versions = state_versions

    def make_entries(
        self, run: str, name: str, binding: Binding, *, shape: DataShape | None = None, columns: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Return the entry of a serialized binding with which a worker computes the version of the dataset ``name``.

        ``shape`` is the one that the node has reported, and ``columns`` the order to use if the run has none yet.
        """
        # The secret derives from a signature that never leaves the machine, so a version is the same in every run.
        secret = sha256(self._sign(b"hansa.data-version/1")).digest()
        key = hmac.digest(secret, name.encode(), "sha256").hex()

        bound = self._table.get(run)
        order = tuple(columns) if bound is None else bound.version.columns
        check = VersionCheck(key, _digest_settings(binding), order, shape=shape)
        return {VERSION_CHECK: msgspec.to_builtins(check)}

    def find_required(self, run: str, attempt: int, party: str) -> str | None:
        """Return the fingerprint of the only data on which a party can continue a run; None if it can on any."""
        if self._state_versions is None:
            return None
        return self._state_versions.find_required(run, attempt, party)

    def require_version(self, spec: RunSpec, party: str) -> dict[str, Any]:
        """Return a run's serialized binding for a worker that is about to start, with the version that it must find."""
        if VERSION_CHECK not in spec.data:
            return dict(spec.data)

        check = msgspec.convert(spec.data[VERSION_CHECK], VersionCheck)
        check = msgspec.structs.replace(check, required=self.find_required(spec.run, spec.attempt, party))

        bound = self._get_bound(spec)
        if bound is not None:
            check = msgspec.structs.replace(check, approved=bound.version, columns=bound.version.columns)
        return {**spec.data, VERSION_CHECK: msgspec.to_builtins(check)}

    def admit(self, spec: RunSpec, party: str, ready: Ready) -> Failed | None:
        """Record the version that a worker has loaded. Return why its party must withdraw, or None if it may go on."""
        version = ready.data_version
        if version is UNSET:
            return None

        # A version that is already bound is checked too: a server on this node may have loaded it before the data's owner.
        if self._check_rows is not None:
            try:
                self._check_rows(spec, ready)
            except HansaError:
                return self.withdraw(spec, version)

        self._bind(spec, party, ready, version)
        if self._state_versions is not None:
            self._state_versions.record_use(spec.run, spec.attempt, party, version)
        return None

    def _bind(self, spec: RunSpec, party: str, ready: Ready, version: DataVersion) -> None:
        """Bind the attempt to a version, and announce and audit one that is new."""
        bound = self._get_bound(spec)
        if bound is not None and bound.version.fingerprint == version.fingerprint:
            return

        self._on_new_version(spec, party, ready, bound is not None)
        self._table.bind(spec.run, spec.attempt, version)
        if bound is None:
            self._audit.append("data-used", run=spec.run, data_version=str(version))
        else:
            audit_change(self._audit, spec.run, bound.version, version, "continued")

    def withdraw(self, spec: RunSpec, found: DataVersion) -> Failed:
        """Record that a worker found another version, and return the report with which its party leaves the run."""
        bound = self._get_bound(spec)
        audit_change(self._audit, spec.run, None if bound is None else bound.version, found, "withdrew")

        # Nobody has approved the new version, so the report does not name it.
        code = DataChanged()
        if self._state_versions is not None and self._state_versions.get_dependence(spec.run) == "state":
            remedy = SUBMIT_AGAIN
        else:
            remedy = f"to go on with the new data, stop the run if it is still running, then: hansa resume {spec.run}"
        return Failed(DATA_CHANGED, str(code), traceback="", time=0.0, remedy=remedy, detail=encode_code(code))

    def _get_bound(self, spec: RunSpec) -> BoundVersion | None:
        bound = self._table.get(spec.run)
        return bound if bound is not None and bound.attempt == spec.attempt else None


def audit_change(
    audit: AuditLog, run: str, previous: DataVersion | None, found: DataVersion | None, outcome: str
) -> None:
    """Record a change of a run's data. ``outcome`` is "examined-again", "withdrew" or "continued"."""
    audit.append("data-changed", run=run, previous=str(previous or ""), data_version=str(found or ""), outcome=outcome)


def has_test_set(plan: Described) -> bool:
    """Return whether a plan's roles without data of their own evaluate or train on their machine's binding."""
    if plan.summary.terms.has_devices:
        return bool(plan.summary.learner)

    is_horizontal = sum(role.owns for role in plan.roles.values()) == 1
    return is_horizontal and not plan.summary.only_queries


def _digest_settings(binding: Binding) -> str:
    """Return a digest of how a binding reads its data. It omits where the data is, because the content is hashed."""
    # Only settings that differ from their defaults are written, so a release that adds a setting changes no digest.
    settings = {key: value for key, value in schema.write(binding).items() if key not in _NOT_READING}

    for setting in ("source", "train", "public"):
        source = redact(getattr(binding, setting))  # a new password is no new data
        if not source:
            continue

        redacted = Binding(source, options=binding.options if setting == "source" else {})
        options = redacted.source_options
        if redacted.parsed_source.is_table:
            options = {key: value for key, value in options.items() if not _is_path(key, value)}
        if setting == "source" and binding.linked:
            options["tables"] = {name: _digest_settings(linked) for name, linked in binding.linked.items()}
        settings[setting] = schema.write(options)

    return sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def _is_path(option: str, value: object) -> bool:
    return option in FILE_OPTIONS and isinstance(value, str)
