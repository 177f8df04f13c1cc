"""The home of a submitter's coordinator: its identity and its settings."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any, Final

import msgspec

from hansa.config import registry
from hansa.config.programs import ENTRY, PYTHON_VARIABLE
from hansa.config.toml import to_toml
from hansa.deployment import client
from hansa.deployment.blocking import run_blocking
from hansa.deployment.guard.driver_runs import FOLDER_VARIABLE
from hansa.deployment.guard.policy import submitter_name
from hansa.deployment.guard.policy.table import is_allowlist_entry
from hansa.deployment.hub.published_variants import find_published_variant
from hansa.deployment.identity.coordinator_names import (
    get_coordinator_home,
    make_coordinator_name,
)
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.files import private_folder, read_private, write_private
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.process.address import parse_hub_address
from hansa.deployment.wire import api
from hansa.deployment.wire.worker_messages import Described, Unusable
from hansa.deployment.worker.description import describe
from hansa.errors import ConfigError

READY_FILE: Final = "ready"
"""The file that the coordinator writes once it is connected to the hub."""
LOG_FILE: Final = "coordinator.log"
_SUBMISSION_FILE: Final = "submission.json"
_UNLIMITED_SECONDS: Final = 10 * 365 * 86400.0
_UNLIMITED_BYTES: Final = 10**15


class _Submission(msgspec.Struct, frozen=True):
    """What a coordinator needs to continue its run from another shell. The environment may hold secrets, and is not stored.

    Args:
        folder: the directory of the submission, which is the driver's working directory.
        import_paths: the folders outside the Python installation from which the submitter could import.
        plan_digests: the digests that the submitted plan can have.
        code: the import paths and models that a worker needs to read the plan.
        bundle: the digest of its code bundle; empty if it has none.
        python: the driver's interpreter; empty for Hansa's own.
    """

    folder: str
    import_paths: list[str]
    plan_digests: list[str]
    code: list[str]
    bundle: str
    python: str


def create_home(submitter: Credentials, plan_text: str) -> Path:
    """Create the home of a new coordinator for a plan, as it goes to the hub. The folder has the coordinator's name."""
    plan, digests = run_blocking(_describe_with_digests(plan_text))

    installations = (sys.prefix, sys.base_prefix)
    import_paths = [path for path in _list_import_paths() if not any(map(Path(path).is_relative_to, installations))]
    submission = _Submission(
        folder=str(Path.cwd()),
        import_paths=import_paths,
        plan_digests=digests,
        code=list(plan.summary.code),
        bundle=plan.bundle,
        python=os.environ.get(PYTHON_VARIABLE, ""),
    )

    home = get_coordinator_home(submitter.home, make_coordinator_name(submitter.identity.name))
    private_folder(home.parent)
    write_private(private_folder(home) / _SUBMISSION_FILE, msgspec.json.encode(submission))
    return home


async def _describe_with_digests(plan_text: str) -> tuple[Described, list[str]]:
    """Describe a plan, and list its digest and that of the variant which the hub may choose for the nodes' policies."""

    async def describe_own_plan(text: str) -> Described:
        described = describe(text, (registry.ANY,))
        if isinstance(described, Unusable):
            raise ConfigError(described.reason)
        return described

    plan = await describe_own_plan(plan_text)
    digests = [plan.summary.digest]

    variant = await find_published_variant(plan_text, plan, sys.maxsize, describe_own_plan)
    if variant is not None:
        digests.append(variant.plan.summary.digest)
    return plan, digests


def certify(submitter: Credentials, home: Path) -> None:
    """Get the coordinator a new certificate. Its last one may have expired, since it runs only now and then."""
    key = make_tls_key()
    request = api.EnrolCoordinator(make_request(home.name, key, submitter.sealing))
    certificate = client.ask(submitter, request, api.Certified).certificate

    now = time.time()
    if has_identity(home):
        Credentials.load(home, now, even_expired=True).replace_certificate(certificate, key, now)
    else:
        Credentials.save_new(
            home, submitter.authority_pem, certificate, key, submitter.sealing, submitter.addresses, now
        )


def write_settings(submitter: Credentials, home: Path) -> None:
    """Write the coordinator's ``node.toml``. It reaches the hub as the submitter does, and limits no resource."""
    submission = _read_submission(home)
    threads = os.environ.get("OMP_NUM_THREADS", "")
    settings: dict[str, Any] = {
        "hubs": _list_dialable_addresses(submitter),
        "proxy": submitter.route.proxy,
        "no_proxy": list(submitter.route.no_proxy),
        "ca_file": submitter.route.ca_file,
        "policy": _make_policy(submitter, submission),
        "limits": {
            "threads": max(1, int(threads)) if threads.isdecimal() else os.cpu_count() or 1,
            "gpus": ["all"],
            "inherit_env": ["*"],
            "max_run_time": _UNLIMITED_SECONDS,
            "max_cpu_time": _UNLIMITED_SECONDS,
            "spool": _UNLIMITED_BYTES,
        },
    }
    if submission.bundle:
        launcher = {"command": ["{python}", ENTRY]}
        settings["bundles"] = {"enabled": True, "launcher": launcher, "allow": [submission.bundle]}

    write_private(home / "node.toml", to_toml(settings).encode(), replace=True)


def _list_dialable_addresses(submitter: Credentials) -> list[str]:
    """Return the hub's addresses. The operator in a hub's home also knows the one that it binds, perhaps with port 0."""
    addresses = map(parse_hub_address, dict.fromkeys(submitter.addresses))
    return [str(address) for address in addresses if address.port and not address.wildcard]


def _make_policy(submitter: Credentials, submission: _Submission) -> dict[str, Any]:
    """Return a policy that allows the submitted plan and no other, so that the hub cannot run code on this machine.

    The coordinator has no data to protect, so all other settings are as permissive as they can be.
    """
    return {
        "approval": "automatic",
        "plan_digests": submission.plan_digests,
        "submitters": [submitter_name(submitter.identity.kind, submitter.identity.name)],
        "allowed_imports": list(filter(is_allowlist_entry, submission.code)),
        "data": [registry.ANY],
        "protocols": [registry.ANY],
        "learners": [registry.ANY],
        "aggregators": [registry.ANY],
        "min_parties": 1,
        "min_rows": 0,
        "min_key_level": "toy",
        "published_constructions_only": False,
        "check_every_delta": False,
        "max_rounds": 0,
        "max_deadline": _UNLIMITED_SECONDS,
    }


def make_environment(home: Path) -> dict[str, str]:
    """Return this process's environment, with the driver's directory, interpreter and import paths as at the submission.

    Raises:
        ConfigError: that directory no longer exists.
    """
    submission = _read_submission(home)
    if not Path(submission.folder).is_dir():
        raise ConfigError(f"the run was submitted in {submission.folder}, which its driver needs; restore that folder")

    environment = {**os.environ, FOLDER_VARIABLE: submission.folder, PYTHON_VARIABLE: submission.python}
    if submission.python:  # another interpreter must not inherit this one's libraries
        return environment

    import_paths = dict.fromkeys([*_list_import_paths(), *submission.import_paths])
    return {**environment, "PYTHONPATH": os.pathsep.join(import_paths)}


def _read_submission(home: Path) -> _Submission:
    return msgspec.json.decode(read_private(home / _SUBMISSION_FILE), type=_Submission)


def _list_import_paths() -> list[str]:
    """Return ``sys.path`` with absolute paths. Reading a plan file has added its folder."""
    return [os.path.abspath(path) for path in sys.path]
