"""Write and read ``manifest.json``, and reconstruct the manifest of a run folder that has none.

A hub writes none. The manifest of a fetched run is derived from its plan and its status, and discloses nothing beyond them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from hansa.artifacts import formats
from hansa.artifacts.manifest import DataRecord, InputRecord, Manifest
from hansa.artifacts.run_files import read_json_object
from hansa.config.toml import tables_of
from hansa.errors import ConfigError
from hansa.migrations.manifest import upgrade_manifest
from hansa.plan.resolved import omit_defaults
from hansa.privacy.data_versions import list_data_versions

FILE: Final = "manifest.json"
PARTITION_SETTINGS: Final = ("partition", "parties", "test", "seed")
"""The keys of a plan's ``[data]`` that say how the source is divided."""

_UNRECORDED: Final = {
    "data": "the folder has no digest of the parties' examples",
    "inputs": "the folder has no digest of the earlier runs from which this one started, if any",
    "code": "the folder has no digest of the model's code",
    "removed": "the folder does not say whether parties were unlearned",
    "simulation": "the folder does not list the devices, the public data and the server's data",
}


def encode(manifest: Manifest) -> bytes:
    """Return the content of ``manifest.json``."""
    return json.dumps(formats.MANIFEST.mark(msgspec.to_builtins(manifest)), indent=2).encode() + b"\n"


def read(folder: Path) -> Manifest | None:
    """Return the manifest that a run folder stores, or None if it has none.

    Raises:
        ConfigError: the file is damaged, or has a newer format.
    """
    path = folder / FILE
    if not path.is_file():
        return None

    try:
        stored = formats.MANIFEST.unmark(upgrade_manifest(read_json_object(path)), path)
        manifest = msgspec.convert(stored, Manifest)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise ConfigError(f"{path} is damaged: {error}; restore the file, or repeat the run") from None

    if not manifest.plan:
        raise ConfigError(f"{path} is damaged: it has no plan; restore the file, or repeat the run")
    return manifest


def to_plain(value: Any) -> Any:
    """Return a value as strict JSON stores it, so that a manifest is the same before and after it is written.

    >>> to_plain({"deadline": float("inf"), "hidden": (8, 4)})
    {'deadline': 'inf', 'hidden': [8, 4]}
    """
    if isinstance(value, Mapping):
        return {str(key): to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_plain(item) for item in value]
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else str(value)
    if value is None or isinstance(value, int):
        return value
    return str(value)


def reconstruct(plan_text: str, status: Mapping[str, Any], *, is_simulated: bool) -> Manifest:
    """Return what a run's plan and status say of its manifest. Its ``unverified`` names the rest.

    Raises:
        ConfigError: the plan is not TOML.
    """
    plan = to_plain(omit_defaults(tables_of(plan_text)))
    data_table = _get_table(plan, "data")
    references = _get_table(plan, "inputs") | _get_table(status, "inputs")
    inputs = {name: InputRecord(str(reference)) for name, reference in references.items()}
    plan = {key: value for key, value in plan.items() if key not in ("data", "inputs")}

    if not is_simulated:
        unverified = {"data": "the nodes' data is known only by the dataset names and versions that they reported"}
        if not plan.get("code"):  # otherwise the plan has the digest of a code bundle
            unverified["code"] = "each node runs its own copy of the code that the plan names"
        if any(not record.digest.startswith("sha256:") for record in inputs.values()):
            unverified["inputs"] = "the earlier runs are known only by name"
        return Manifest(plan=plan, data={"": _describe_nodes(status)}, inputs=inputs, unverified=unverified)

    if status.get("plan_data") is False:
        data_table = {}

    settings = _get_table(status, "settings")
    simulation: dict[str, Any] = {name: to_plain(settings[name]) for name in ("faults", "attacks") if name in settings}
    data = {"": _describe_simulated_data(data_table, status)}
    return Manifest(plan=plan, simulation=simulation, data=data, inputs=inputs, unverified=dict(_UNRECORDED))


def _describe_simulated_data(table: Mapping[str, Any], status: Mapping[str, Any]) -> DataRecord:
    settings = {key: value for key, value in table.items() if key in PARTITION_SETTINGS}
    source = {key: value for key, value in table.items() if key not in PARTITION_SETTINGS}
    if status.get("parties") is not None:
        settings["parties"] = status["parties"]

    # The privacy statement identifies the table by a sample of its rows.
    samples = [fingerprint for fingerprint in _list_fingerprints(status) if fingerprint.startswith("rows:")]
    if samples:
        source["sample"] = samples

    examples = status.get("examples")
    return DataRecord(settings=settings, source=source, examples=examples if isinstance(examples, int) else None)


def _describe_nodes(status: Mapping[str, Any]) -> DataRecord:
    """Return who took part in a networked run, with which dataset, and in which of its versions."""
    exclusion_reasons = _get_table(status, "members")
    source = {
        "members": sorted(party for party, reason in exclusion_reasons.items() if not reason),
        "datasets": _get_table(_get_table(status, "deployment"), "datasets"),
        "versions": list_data_versions(_list_fingerprints(status)),
    }
    return DataRecord(settings={"parties": status.get("parties")}, source=source)


def _list_fingerprints(status: Mapping[str, Any]) -> list[str]:
    fingerprints = _get_table(status, "statement").get("fingerprints")
    return [str(fingerprint) for fingerprint in fingerprints] if isinstance(fingerprints, list) else []


def _get_table(table: Mapping[str, Any], key: str) -> dict[str, Any]:
    value = table.get(key)
    return dict(value) if isinstance(value, Mapping) else {}
