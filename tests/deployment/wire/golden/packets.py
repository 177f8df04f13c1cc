"""An independent encoder of the network messages in specs/wire-messages.md. `main` writes packets.json.

Run from the repository's root: ``python -m tests.deployment.wire.golden.packets``.
"""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

FILE = Path(__file__).parent / "packets.json"
RUN = "00000000000000ff"
SHAPE = {
    "features": [1, 28, 28],
    "tokens": False,
    "targets": [],
    "classes": 10,
    "names": "cd" * 32,
    "standardize": "party",
    "codes": ["ef" * 8],
    "folded": "ab" * 8,
    "units": [["12" * 8, "34" * 8]],
}
# No field has its default, which the encoding would omit.
NAMES = {
    "names": ["ward"],
    "ranks": [0],
    "digest": "12" * 16,
    "positions": [2],
    "is_withheld": True,
    "is_partial": True,
}
COLUMN = {
    "levels": NAMES,
    "dates": "day-first",
    "is_binary": True,
    "scale_digest": "56" * 8,
    "scale": {"fill": 60.0, "mean": 55.0, "std": 10.0},
    "unit": "mg",
    "decimal": ",",
    "thousands": ".",
    "na_values": ["-9"],
}
SCHEMA = {
    "names": NAMES,
    "columns": [COLUMN],
    "classes": NAMES,
    "target": "stay",
    "is_table": False,
    "encoding": "ordinal",
    "missing": "mean",
    "keeps_default_na": False,
    "date_format": "%d.%m.%Y",
    "divisor": 255.0,
    "variables": {"definitions": [["adult", "age >= 18"]], "inputs": {"age": COLUMN}, "categorical": []},
    "is_float64": True,
}
Fields = dict[str, Any]

PARTICIPATION = {"number": 4, "run": RUN, "attempt": 1, "charge": b"\x81\xa4data\xa1x", "ended": None}
LANE = {"run": RUN, "received": 3, "partial": 4, "offset": 1 << 20}
PARTY = {"party": "hospital-a", "host": "hospital-a", "answer": "accepted", "reason": "", "connected": True}
VIEW = {
    "run": RUN, "name": "hearts", "owner": "ada", "status": "running", "cause": "", "party": "", "remedy": "", "round": 2,
    "rounds": None, "created": 1.75e9, "started": 1.75e9 + 0.5, "ended": None, "digest": "ab" * 32, "participants": [PARTY],
}  # fmt: skip
DETAIL = b'{"code":"busy"}'
HOLD = {"node": "hospital-a", "state": "withheld", "reason": "too few patients"}
MEMBER = {
    "name": "hospital-a", "kind": "node", "state": "connected", "fingerprint": "ab" * 32, "since": 1.75e9,
    "expires": 1.75e9 + 604800.0, "seen": None, "software": "0.1.0", "waiting": 3,
}  # fmt: skip
DATASET = {
    "name": "hearts", "description": "Angiography", "columns": [{"name": "sick", "type": "string", "role": "target"}],
    "classes": ["no", "yes"], "hides_columns": True, "has_codebook": True,
}  # fmt: skip
NOTES = {"notes": [{"topic": "cohort", "text": "no site was drawn", "detail": '{"code":"round-skipped"}'}]}
PROGRESS: tuple[str, Fields] = (
    "hansa.progress/1",
    {
        "round": 2,
        "metrics": {"loss": 0.5},
        "parties": {"hospital-a": {"loss": 0.25}},
        "note": "two parties",
        "verdicts": {"hospital-a": {"score": 1.5, "used": False, "reason": "no"}},
        "invited": {"hospital-a": "", "hospital-b": "no answer in time"},
        "model": "ab" * 32,
        "credits": {"hospital-a": {"value": 0.5, "error": 0.25}},
    },
)
COUNTS: Fields = {"counts": [2.0, 0.0, 1.0, 3.0]}
VERDICT_DETAILS: Fields = {"details": {"hospital-a": b'{"code":"quarantined","since_round":1,"strikes":3.5}'}}

PLACES: dict[str, list[tuple[str, Fields]]] = {
    "link": [
        ("hansa.link.hello/1", {"protocol": 8, "oldest": 8, "software": "0.9.0", "instance": "5a" * 16,
                                "epoch": "e1" * 16, "known": "e2" * 16, "lanes": [LANE]}),
        ("hansa.link.welcome/1", {"protocol": 8, "software": "0.9.0", "federation": "hearts", "time": 1.75e9,
                                  "epoch": "e2" * 16, "lanes": []}),
        ("hansa.link.sending/1", {"run": RUN, "seq": 4, "sender": "hospital-a", "receiver": "server", "sealed": False,
                                  "kind": "hansa.withdraw/1", "size": 3, "inline": b"abc", "offset": 0}),
        ("hansa.link.received/1", {"run": "", "seq": (1 << 63) - 1}),
        ("hansa.link.batch/1", {"received": [{"run": RUN, "seq": 2}],
                                "parcels": [{"run": RUN, "seq": 4, "sender": "hospital-a", "receiver": "server", "sealed": False,
                                             "kind": "hansa.withdraw/1", "size": 3, "inline": b"abc", "offset": 0}]}),
        ("hansa.link.refused/1", {"run": RUN, "seq": 4, "reason": "no"}),
        ("hansa.link.probe/1", {"nonce": 70000, "answer": False}),
        ("hansa.link.farewell/1", {"reason": "the hub is going away"}),
    ],
    "to-node": [
        ("hansa.control.offer/2", {"run": RUN, "attempt": 1, "name": "hearts", "plan": "name = 'hearts'\n", "digest": "ab" * 32,
                                   "submitter": "ada", "data": "hearts", "roles": {"client": ["hospital-a"], "server": ["server"]},
                                   "hosts": {"hospital-a": "hospital-a", "server": "hub"}, "certificates": {"hub": "-----"},
                                   "seconds": 60.0, "others": {"client": 3}, "inputs": {"model": RUN},
                                   "lineage": {"model": '[{"name":"run pilot","key":"","claims":[]}]'},
                                   "bundle": b"hansa-bundle/1\n5 train.py\npass\n\n"}),
        ("hansa.control.start/2", {"run": RUN, "attempt": 1, "roles": {"client": ["hospital-a"], "server": ["server"]},
                                   "addresses": {"hospital-a": "a.example.org:7402"}, "shape": SHAPE,
                                   "epochs": {"hospital-b": "e3" * 16}, "others": {"client": 2}, "schema": SCHEMA}),
        ("hansa.control.end/1", {"run": RUN, "attempt": 1, "status": "failed", "cause": "no quorum"}),
        ("hansa.control.standby/1", {"run": RUN, "attempt": 1, "waiting": True}),
        ("hansa.control.request-survey/1", {"run": RUN, "attempt": 1, "roles": {"client": ["hospital-a"], "server": ["server"]},
                                            "others": {"client": 2}}),
        ("hansa.control.absences/1", {"run": RUN, "attempt": 1, "offline": ["hospital-b"], "gone": [], "round": 3}),
        ("hansa.control.pause-clocks/1", {"run": RUN, "attempt": 1}),
        ("hansa.control.pause-state/1", {"run": RUN, "attempt": 1, "is_paused": True, "is_suspended": False, "paused_seconds": 60}),
        ("hansa.control.round-ended/1", {"run": RUN, "attempt": 1, "round": 3}),
        ("hansa.control.recall/1", {"names": ["hospital-b"]}),
        ("hansa.control.log-head/1", {"old": 5, "checkpoint": "hansa/audit/1\n7\n", "proof": [b"\x01" * 32], "certificate": "-----"}),
    ],
    "to-hub": [
        ("hansa.control.answer/3", {"run": RUN, "attempt": 1, "verdict": "pending", "reason": "busy", "address": "",
                                    "shape": SHAPE, "detail": DETAIL, "data_version": "", "schema": None,
                                    "holds_result": False, "traces": False}),
        ("hansa.control.report/1", {"run": RUN, "party": "server", "progress": b"HNSA"}),
        ("hansa.control.trouble/2", {"run": RUN, "attempt": 1, "party": "server", "kind": "QuorumNotReached", "cause": "too few",
                                     "round": 3, "remedy": "", "fatal": True,
                                     "detail": b'{"code":"parties-missing","missing":["hospital-a"],"failed":[]}'}),
        ("hansa.control.finished/1", {"run": RUN, "attempt": 2, "party": "server"}),
        ("hansa.control.read-head/1", {"old": 5}),
        ("hansa.control.cosignature/1", {"line": "\u2014 hospital-a jWbPPw=="}),
        ("hansa.control.catalogue/1", {"publications": [{"dataset": DATASET, "submitters": ["ada"]}], "complete": True}),
        ("hansa.control.plan-requirements/3", {"published_only": True, "several_parties": True, "refuses_okamoto_uchiyama": False}),
        ("hansa.control.still-computing/1", {"run": RUN, "attempt": 1, "party": "hospital-a", "seconds": 30.0}),
    ],
    "in-run": [
        ("hansa.run.committed/1", {"salt": b"\x07" * 32, "path": [b"\x01" * 32], "head": "hansa/updates/1/hospital-a\n"}),
    ],
    "call": [
        ("hansa.api.submit/1", {"plan": "name = 'hearts'\n", "name": "", "data": "hearts", "parties": ["hospital-a"], "least": 0,
                                "server": "hub", "seconds": 0.0,
                                "roles": {"guest": {"nodes": ["hospital-a"], "data": "labels"}}}),
        ("hansa.api.list-runs/1", {"before": {"created": 1.75e9, "run": RUN}, "most": 20, "begins": ""}),
        ("hansa.api.stop-run/1", {"run": RUN}),
        ("hansa.api.release-party/1", {"run": RUN, "party": "hospital-a"}),
        ("hansa.api.resume-run/1", {"run": RUN}),
        ("hansa.api.resume-run/2", {"run": RUN, "parties": ["north"], "min_parties": 1}),
        ("hansa.api.forget-run/1", {"run": RUN}),
        ("hansa.api.read-events/1", {"run": RUN, "after": 0, "follow": True}),
        ("hansa.api.invite/1", {"name": "hospital-a", "kind": "node", "seconds": 3600.0}),
        ("hansa.api.revoke/1", {"name": "hospital-a"}),
        ("hansa.api.cancel-invitation/1", {"name": "hospital-a", "expires": 1800000000.5}),
        ("hansa.api.record-backup/1", {}),
        ("hansa.api.list-members/1", {}),
        ("hansa.api.list-credentials/1", {}),
        ("hansa.api.list-health/1", {}),
        ("hansa.api.report-health/1", {"time": 1.75e9, "free_bytes": 10**9, "backed_up": None, "warnings": ["disk"], "problems": []}),
        ("hansa.api.enrol/1", {"request": b"\x30\x00"}),
        ("hansa.api.renew/1", {"request": b"\x30\x00"}),
        ("hansa.api.enrol-coordinator/1", {"request": b"\x30\x00"}),
        ("hansa.api.greet/1", {"software": "0.9.0", "protocol": 8}),
        ("hansa.api.list-results/1", {"run": RUN}),
        ("hansa.api.attest/1", {"nonce": bytes(32), "run": RUN}),
        ("hansa.api.list-nodes/1", {"after": "hospital-a"}),
        ("hansa.api.summarize-runs/1", {"runs": [RUN]}),
        ("hansa.api.list-held/1", {"prefix": "00"}),
        ("hansa.api.decide-release/1", {"run": RUN, "release": False, "reason": "too few patients"}),
        ("hansa.api.release-log/1", {"run": RUN, "text": "KeyError: 'dose'\n"}),
        ("hansa.api.release-round/1", {"run": RUN, "round": 2}),
        ("hansa.api.find-served/1", {"population": "phones"}),
        ("hansa.api.next-model/1", {"after": 3, "seconds": 1.5}),
        ("hansa.api.read-checkpoint/1", {"run": "00000000000000ff", "digest": "sha256:" + "ab" * 32, "offset": 2}),
        ("hansa.api.read-model-blob/1", {"sha256": "ab" * 32, "part": 2}),
        ("hansa.api.read-history/1", {"after": 3, "under_way": [RUN]}),
    ],
    "submit": [("hansa.api.release-file/1", {"name": "model.safetensors", "digest": "sha256:" + "ab" * 32})],
    "fetch": [("hansa.api.fetch/1", {"run": RUN, "model": True})],
    "answer": [
        ("hansa.api.submitted/1", {"run": RUN}),
        ("hansa.api.history/1", {"entries": [PARTICIPATION], "over": [RUN], "members_changed": 1.5}),
        ("hansa.api.held-list/1", {"results": [{"run": RUN, "name": "hearts", "submitter": "ada", "data": "hearts",
                                                "digest": "ab" * 32, "state": "held"}]}),
        ("hansa.api.fleet-models/1", {"models": [{"population": "phones", "run": RUN, "name": "words", "round": 20,
                                                  "sequence": 3, "is_current": True}]}),
        ("hansa.api.scored-models/1", {"models": [{
            "population": "phones", "run": RUN, "name": "words", "round": 20, "sequence": 0, "is_current": False,
            "score": {"round": 19, "metric": "loss", "value": 1.5, "standard_error": 0.25, "reports": 100,
                      "devices": 98.5, "devices_error": 4.5},
            "held": "no round has changed it"}]}),
        ("hansa.api.signed-model/1", {"envelope": b"{}"}),
        ("hansa.api.run-list/2", {"runs": [VIEW | {"participants": [PARTY | {"detail": DETAIL}], "holds": [HOLD]}], "more": 7}),
        ("hansa.api.result-list/1", {"roles": [{"role": "guest", "hosts": ["bank"], "data": "loans", "holds": "model part",
                                                "fetchable": False}]}),
        ("hansa.api.run-summaries/1", {"runs": [{"run": RUN, "settings": b"{}", "datasets": ["hearts"],
                                                 "metrics": {"loss": [0.5, 0.25, 1.0]}, "seconds": 2.5, "epsilon": None}],
                                       "covered": 1}),
        ("hansa.api.done/1", {}),
        ("hansa.api.event/2", {"number": 9, "time": 1.75e9, "run": RUN, "kind": "status", "party": "", "round": None,
                               "text": "runs with 3 parties", "progress": None, "pace": None,
                               "detail": b'{"code":"started","parties":3}'}),
        ("hansa.api.file-part/1", {"name": "plan.toml", "data": b"name", "last": True}),
        ("hansa.api.health-list/1", {"nodes": []}),
        ("hansa.api.invited/1", {"token": "hansa1-AA", "expires": 1.75e9}),
        ("hansa.api.member-list/1", {"members": [MEMBER]}),
        ("hansa.api.credential-list/1", {"renewals": {"north": 1.75e9},
                                         "invitations": [{"name": "south", "kind": "node", "expires": 1.75e9}]}),
        ("hansa.api.certified/1", {"certificate": b"-----"}),
        ("hansa.api.greeting/1", {"federation": "hearts", "software": "0.9.0", "protocol": 8, "oldest": 8, "time": 1.75e9,
                                  "name": "ada", "kind": "submitter"}),
        ("hansa.api.evidence/1", {"platform": "test-issuer", "report": b"signed", "certificates": [b"0"], "collateral": "", "gpu": b"\x11\xe0", "gpu_certificates": [b"0"]}),
        ("hansa.api.problem/2", {"kind": "NotAuthorized", "what": "there is no such run", "detail": b""}),
        ("hansa.api.node-list/1", {"nodes": [{"name": "hospital-a", "connected": True, "datasets": [DATASET], "complete": True,
                                              "published": 1.75e9}], "more": False}),
    ],
    "progress": [
        PROGRESS,
        ("hansa.pooled-progress/1", PROGRESS[1] | VERDICT_DETAILS | NOTES | COUNTS),
        ("hansa.assessed-progress/1", PROGRESS[1] | VERDICT_DETAILS | NOTES | {"assessments": [b'{"source":"parties"}']}),
    ],
}  # fmt: skip
"""One message of each class, grouped by where in the protocol it is accepted."""


def pack(value: Any) -> bytes:
    """Encode a value as minimal MessagePack, preserving the order of maps."""
    if value is None or isinstance(value, bool):
        return {None: b"\xc0", False: b"\xc2", True: b"\xc3"}[value]
    if isinstance(value, float):
        return b"\xcb" + struct.pack(">d", value)
    if isinstance(value, int):
        return _integer(value)
    if isinstance(value, str):
        text = value.encode()
        return _sized(len(text), 0xA0, 32, (0xD9, 0xDA, 0xDB)) + text
    if isinstance(value, bytes):
        return _sized(len(value), 0, 0, (0xC4, 0xC5, 0xC6)) + value
    if isinstance(value, list):
        return _sized(len(value), 0x90, 16, (0, 0xDC, 0xDD)) + b"".join(map(pack, value))
    return _sized(len(value), 0x80, 16, (0, 0xDE, 0xDF)) + b"".join(
        pack(key) + pack(item) for key, item in value.items()
    )


def _integer(value: int) -> bytes:
    if -32 <= value < 128:
        return struct.pack("b", value)
    sizes = zip("BHIQ" if value >= 0 else "bhiq", range(0xCC if value >= 0 else 0xD0, 0xD4), strict=False)
    for form, code in sizes:
        try:
            return bytes([code]) + struct.pack(">" + form, value)
        except struct.error:
            continue
    raise ValueError(value)


def _sized(size: int, short: int, below: int, codes: tuple[int, int, int]) -> bytes:
    if size < below:
        return bytes([short | size])
    if size < 256 and codes[0]:
        return bytes([codes[0], size])
    return bytes([codes[1]]) + struct.pack(">H", size) if size < 65536 else bytes([codes[2]]) + struct.pack(">I", size)


def frame(tag: str, body: bytes) -> bytes:
    head = struct.pack("<4sBBHIQ", b"HNSA", 1, len(tag), 0, len(body), 0) + tag.encode() + body
    return head + bytes(-len(head) % 16)


def plain(value: Any) -> Any:
    """Convert a value for JSON; bytes become ``{"hex": ...}``."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    return [plain(item) for item in value] if isinstance(value, list) else value


def good() -> list[Fields]:
    return [
        {"name": tag, "place": place, "expect": "ok", "fields": plain(fields), "hex": frame(tag, pack(fields)).hex()}
        for place, messages in PLACES.items()
        for tag, fields in messages
    ]


def bad() -> list[Fields]:
    """Return each message corrupted in every applicable way, with the error that a decoder must raise."""
    cases: list[Fields] = []

    def add(name: str, place: str, data: bytes, expect: str = "MalformedMessage") -> None:
        cases.append({"name": name, "place": place, "expect": expect, "hex": data.hex()})

    for place, messages in PLACES.items():
        elsewhere = next(other[0] for name, other in PLACES.items() if name != place)
        for tag, fields in messages:
            body, names = pack(fields), list(fields)
            add(f"{tag}: cut", place, frame(tag, body)[:-1])
            add(f"{tag}: longer", place, frame(tag, body) + bytes(16))
            add(f"{tag}: another version", place, frame(tag[:-1] + "9", body), "UnknownMessage")
            add(f"{tag}: one field more", place, frame(tag, pack({**fields, "zz": 0})))
            add(f"{tag}: an array", place, frame(tag, pack(list(fields.values()))))
            add(f"{tag}: bytes after it", place, frame(tag, body + b"\xc0"))
            if names:
                add(f"{tag}: without {names[-1]}", place, frame(tag, pack({n: fields[n] for n in names[:-1]})))
                other = 1 if tag == "hansa.api.credential-list/1" else {"a": 1}  # its first field is such a map
                add(f"{tag}: {names[0]} of another type", place, frame(tag, pack({**fields, names[0]: other})))
                add(f"{tag}: {names[0]} twice", place, frame(tag, _twice(fields)))
            if len(names) > 1:
                add(f"{tag}: another order", place, frame(tag, pack({n: fields[n] for n in reversed(names)})))
        add(f"{place}: {elsewhere[0]}", place, frame(elsewhere[0], pack(elsewhere[1])), "UnknownMessage")
    hello, sending = PLACES["link"][0], PLACES["link"][2]
    for what, number in (("below zero", -1), ("above 63 bits", 1 << 63), ("of 64 bits", (1 << 64) - 1)):
        add(
            f"hansa.link.received/1: seq {what}",
            "link",
            frame("hansa.link.received/1", pack({"run": "", "seq": number})),
        )
        add(f"hansa.link.sending/1: size {what}", "link", frame(sending[0], pack({**sending[1], "size": number})))
        lanes = [{**LANE, "offset": number}]
        add(f"hansa.link.hello/1: offset {what}", "link", frame(hello[0], pack({**hello[1], "lanes": lanes})))
    for what, run in (
        ("short", "ff"),
        ("long", RUN + "f"),
        ("capital", "F" * 16),
        ("a path", "../../../etc/pas"),
        ("two lines", RUN + "\n"),
    ):
        add(f"hansa.link.sending/1: a run that is {what}", "link", frame(sending[0], pack({**sending[1], "run": run})))
        add(
            f"hansa.link.hello/1: a lane that is {what}",
            "link",
            frame(hello[0], pack({**hello[1], "lanes": [{**LANE, "run": run}]})),
        )
    for name in ("sender", "receiver", "kind"):
        add(f"hansa.link.sending/1: {name} too long", "link", frame(sending[0], pack({**sending[1], name: "a" * 256})))
    add("hansa.link.sending/1: number 0", "link", frame(sending[0], pack({**sending[1], "seq": 0})))
    add("hansa.link.farewell/1: too long", "link", frame("hansa.link.farewell/1", pack({"reason": "a" * 4001})))
    probe = ("hansa.link.probe/1", {"nonce": 7, "answer": False})
    add("a number as a float", "link", frame(probe[0], pack({"nonce": 7.0, "answer": False})))
    add("a truth as a number", "link", frame(probe[0], pack({"nonce": 7, "answer": 0})))
    long = b"\x82" + pack("nonce") + b"\xcc\x07" + pack("answer") + b"\xc2"
    add("a number longer than it must be", "link", frame(probe[0], long))
    add("a text that is not UTF-8", "link", frame("hansa.link.farewell/1", b"\x81" + pack("reason") + b"\xa1\xff"))
    add(
        "maps in one another",
        "link",
        frame("hansa.link.farewell/1", b"\x81" + pack("reason") + b"\x81\xa0" * 2000 + b"\xc0"),
    )
    huge = b"\x81" + pack("reason") + b"\xdb\xff\xff\xff\xff"
    add("a text that says it has 4 GiB", "link", frame("hansa.link.farewell/1", huge))
    valid_frame = frame(probe[0], pack(probe[1]))
    add("a frame of another format", "link", valid_frame[:4] + b"\x02" + valid_frame[5:])
    add("a frame that says it has 64 MiB more", "link", valid_frame[:8] + struct.pack("<I", (1 << 26) + 1) + valid_frame[12:],
        "OversizedMessage")  # fmt: skip
    add("no bytes", "link", b"")
    add("a class by its name", "link", frame("builtins.eval", pack({"reason": "1"})), "UnknownMessage")
    return cases


def _twice(fields: Fields) -> bytes:
    """Encode a map with its first field duplicated."""
    first = next(iter(fields))
    items = b"".join(pack(key) + pack(value) for key, value in fields.items())
    return _sized(len(fields) + 1, 0x80, 16, (0, 0xDE, 0xDF)) + pack(first) + pack(fields[first]) + items


def pieces() -> list[Fields]:
    head = struct.pack("<4s4xQQQ", b"HNSP", 0xFF, 7, 1 << 20)
    fields = {"run": RUN, "seq": 7, "offset": 1 << 20, "data": {"hex": "616263"}}
    corrupt = {
        "a piece without data": head,
        "a piece shorter than its head": head[:31],
        "a piece of its mark alone": head[:4],
        "a piece with something at 4": head[:4] + b"\x01\0\0\0" + head[8:] + b"abc",
        "a piece with something at 7": head[:7] + b"\x01" + head[8:] + b"abc",
    }
    return [
        {"name": "a piece", "expect": "ok", "fields": fields, "hex": (head + b"abc").hex()},
        *({"name": name, "expect": "MalformedMessage", "hex": data.hex()} for name, data in corrupt.items()),
    ]


def versions() -> list[Fields]:
    hello = PLACES["link"][0]
    ranges = ((8, 8, "ok"), (1, 1, "VersionMismatch"), (7, 1, "VersionMismatch"), (9, 8, "VersionMismatch"),
              (9, 9, "VersionMismatch"), (1 << 40, 8, "VersionMismatch"))  # fmt: skip
    return [
        {"name": f"{oldest} to {newest}", "expect": expect,
         "hex": frame(hello[0], pack({**hello[1], "protocol": newest, "oldest": oldest})).hex()}
        for newest, oldest, expect in ranges
    ]  # fmt: skip


def errors() -> list[Fields]:
    cases = {
        "IdentityError: revoked": ("IdentityError", "revoked"),
        "VersionMismatch: older: much": ("VersionMismatch", "older: much"),
        "": ("LinkError", ""),
        "no name": ("LinkError", "no name"),
        "SystemExit: 1": ("LinkError", "SystemExit: 1"),
        "HansaError: the root is none of them": ("LinkError", "HansaError: the root is none of them"),
        "identityerror: lower case": ("LinkError", "identityerror: lower case"),
        "IdentityError:no space": ("LinkError", "IdentityError:no space"),
        "os.system: ls": ("LinkError", "os.system: ls"),
    }
    return [{"text": text, "kind": kind, "what": what} for text, (kind, what) in cases.items()]


def main() -> None:
    vectors = {"frames": [*good(), *bad()], "pieces": pieces(), "versions": versions(), "errors": errors()}
    FILE.write_text(json.dumps(vectors, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
