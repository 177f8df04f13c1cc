"""Audit records as sentences. A record of an unknown kind, or without its usual fields, is listed field by field."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.core.escaping import printable
from hansa.core.privacy.strength import describe_weakness
from hansa.deployment.audit_log.activity import RunLabel

_MAX_CHARS: Final = 1200
_TEMPLATES: Final[Mapping[str, tuple[str, ...]]] = {
    "opened": ("The log was started",),
    "restored": ("This machine was restored from a backup",),
    "unsigned": ("The records from {unsigned_from} on were not signed when they were written",),
    "torn": ("An incomplete record was set aside after a crash",),
    "asked": ("{submitter} asked to use the dataset {data}, with the plan {plan:.12}",),
    "judged": (
        "The node's checks {verdict} the query {question} (approval: {approval}; differential privacy: {privacy})",
        "The node's checks {verdict} the run of {method} (approval: {approval}; differential privacy: {privacy})",
        "The node's checks {verdict} the run",
    ),
    "data-reviewed": (
        "The node read the dataset {data}, which the plan {usability} use: {rows:,} rows, with the columns {columns}",
        "The node read the dataset {data}, which the plan {usability} use",
    ),
    "data-used": ("The run uses version {data_version} of this machine's data",),
    "data-changed": (
        "The data changed from version {previous} to {data_version}; outcome: {outcome}",
        "The data changed; outcome: {outcome}",
    ),
    "export-accepted": ("{by} accepted version {data_version} of the data, which the service had held back",),
    "code-judged": (
        "The code bundle {code:.12} needs approval: {needs_approval}",
        "The code bundle {code:.12} needs no approval",
    ),
    "approved": (
        "{by} approved the run with the key {key}",
        "{by} approved the run as number {use} under the standing approval {standing}",
        "{by} approved the run",
    ),
    "standing-approved": (
        "{by} approved the code bundle {code:.19} of {submitter} on {data} for {limit}, in which {free} may vary",
        "{by} approved the code bundle {code:.19} of {submitter} on {data} for {limit}",
    ),
    "standing-revoked": ("{by} revoked the standing approval {standing} of the code bundle {code:.19}",),
    "standing-held": ("The owner is asked, because no standing approval covers the run any more",),
    "refused": (
        "{by} refused the run",
        "A message from {sender} was rejected",
        "A request of {peer} from {address} was denied",
        "A request from {address} was denied",
        "The node refused the run {run}",
    ),
    "sent": ("Sent {bytes:,} bytes to {receiver}: {discloses}", "Sent {bytes:,} bytes to {receiver}"),
    "withheld": ("A message to {receiver} was withheld",),
    "counted": (
        "Answer {answers} was charged to the budget of {data}; its budgeted runs now have epsilon {epsilon:g}, but {weakness}",
        "Answer {answers} was charged to the budget of {data}; its budgeted runs now have epsilon {epsilon:g}",
        "The run is charged to the budget of {data} for {answers} answers",
    ),
    "charged": ("The run was entered in the ledger of {data}",),
    "served": ("The rows of {data} that were served in this hour now number {rows:,}",),
    "ledger-gap": ("The ledger may lack runs ({evidence}), so limits are frozen until the owner confirms the spend",),
    "data-bound": ("The node recorded which data the name {data} stands for",),
    "gap-confirmed": ("{by} confirmed the spend on {data}", "The spend on {data} was confirmed earlier"),
    "differencing": ("The owner is asked, because the query and earlier ones would reveal {reveals}",),
    "definitions-approved": ("{by} approved the definitions {definitions:.12} for all runs on {data}: {expressions}",),
    "definitions-revoked": ("{by} revoked the approval of the definitions {definitions:.12} on {data}",),
    "definitions-held": ("The owner is asked, because the run could set a few people or sites apart",),
    "failed": ("The program of {party} failed with {error}",),
    "result": ("The result of {party} was stored, with the digest {sha256:.12}",),
    "release-signed": (
        "{by} signed the release of the {output} {sha256:.12} with the key {key}",
        "{by} signed the release of the result {sha256:.12} with the key {key}",
    ),
    "result-released": ("{by} released the result {sha256:.12}", "{by} released the result"),
    "model-released": ("The model {sha256:.12} was released to the devices of {population} by {by}",),
    "result-withheld": ("{by} withheld the result {sha256:.12}", "{by} withheld the result"),
    "log-released": ("{by} released the log {sha256:.12} of the run's program",),
    "ledger-repaired": ("A damaged entry of the privacy ledger was repaired from this log",),
    "database-lost": ("The node started with a new database, because the previous one was lost",),
    "ended": ("The run ended with the status {status}",),
    "set-back": ("The run was set back",),
    "recalled": ("The hub announced that {name} was revoked",),
    "policy-changed": ("{by} changed the policy for {submitter} on {data}: {diff}",),
    "policy-migrated": ("An upgrade migrated the policy: {change}",),
    "reloaded": (
        "The settings were reloaded, with changes to {changed}; the policy was relaxed in {relaxed}",
        "The settings were reloaded, with changes to {changed}",
    ),
    "published": ("The schema of the dataset {data} was published to the hub's catalogue",),
    "unpublished": ("The dataset {data} was withdrawn from the hub's catalogue",),
    "catalogue": ("{peer} updated its catalogue; datasets listed: {datasets}",),
    "renewed": ("This machine's certificate was renewed",),
    "peer-restored": ("{peer} was restored from a backup",),
    "two-logs": ("The hub showed two inconsistent versions of its log",),
    "fetched": ("{by} fetched {files}",),
    "backed-up": ("{by} made a backup",),
    "submitted": ("{by} submitted the run",),
    "round": ("Round {round} was recorded",),
    "stopped": ("{by} stopped the run",),
    "resumed": ("{by} resumed the run",),
    "released": ("{by} released {name} from the run",),
    "forgot": ("{by} deleted the run {run}", "The run {run} was deleted"),
    "part-restored": ("{by} restored the model part of {party} from a fetched folder",),
    "invited": ("{by} invited the {member} {name}",),
    "invitation-cancelled": ("{by} cancelled the invitation of {name}",),
    "certified": ("The {member} {name} received a certificate",),
    "readmitted": ("The {member} {name} renewed its certificate, which had expired on {expired}",),
    "adopted": ("A certificate of the {member} {name} from after the backup was accepted",),
    "revoked": ("{by} revoked {name}",),
}
"""By kind of record. The first template whose fields are all present applies."""


def describe_record(kind: str, fields: Mapping[str, Any], label: RunLabel) -> str:
    """Return a record as one printable sentence; ``label`` is that of its run.

    >>> describe_record("stopped", {"run": "00ff", "by": "submitter ada", "through": "operator olga"}, RunLabel())
    'submitter ada stopped the run, through the console of operator olga.'
    >>> describe_record("moved", {"to": "attic"}, RunLabel())
    'moved: to attic.'
    """
    values = _prepare_values(fields, label)
    sentence = _fill_template(kind, values)
    if sentence is None:
        listed = ", ".join(f"{key} {value}" for key, value in fields.items() if key != "run")
        sentence = f"{kind}: {listed}" if listed else kind
    else:
        if kind == "judged" and "definitions" in values:
            sentence += f", with the definitions {str(values['definitions'])[:12]} ({values.get('expressions', '')})"
        if "through" in values:
            sentence += f", through the console of {values['through']}"
        for key in ("reason", "cause"):
            if key in values:
                sentence += f": {values[key]}"
        if "purpose" in values:
            sentence = f"{sentence.removesuffix('.')}. Its stated purpose is {values['purpose']!r}"

    return printable(sentence.removesuffix(".") + ".", _MAX_CHARS)


def _prepare_values(fields: Mapping[str, Any], label: RunLabel) -> dict[str, Any]:
    """Return the values for the templates: a record's non-empty fields as they are shown, and some derived ones."""
    values = {}
    for key, value in fields.items():
        if isinstance(value, list):
            value = ", ".join(str(item) for item in value)
        if value not in ("", None):
            values[key] = value

    values["verdict"] = "refused" if fields.get("refused") else "allowed"
    values["usability"] = "can" if fields.get("usable") else "cannot"
    values["files"] = "the run's result" if fields.get("model", True) else "the run's metrics and report"
    if fields.get("by") == "owner":
        values["by"] = "The node's owner"

    epsilon = fields.get("epsilon")
    delta = fields.get("delta", 0.0)
    if isinstance(epsilon, int | float) and isinstance(delta, int | float):
        weakness = describe_weakness(epsilon, delta)
        if weakness:
            values["weakness"] = weakness

    if "receiver" in values:
        values["receiver"] = label.name_receiver(str(values["receiver"]))
    return values


def _fill_template(kind: str, values: Mapping[str, Any]) -> str | None:
    """Return the first of a kind's templates that the values can fill, or None."""
    for template in _TEMPLATES.get(kind, ()):
        try:
            return template.format_map(values)
        except KeyError, ValueError, TypeError:
            continue
    return None
