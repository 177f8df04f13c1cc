"""The OpenAPI description of a gateway's API. Its schemas are generated from the structs that the gateway uses.

``python -m hansa.fleet.gateway.openapi > sdk/openapi.json`` renews the published copy.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec

from hansa.device.failures import DECLINE_CODES
from hansa.device.interface import SUMMARY_KEYS
from hansa.device.task import Envelope, Model, Task
from hansa.fleet.gateway.bodies import STATUS_OF_ERROR, CheckIn, Error, Receipt, TaskAnswer, WaitAnswer

Json: TypeAlias = dict[str, Any]

_STRUCTS: Final = (CheckIn, TaskAnswer, WaitAnswer, Receipt, Error, Envelope, Task, Model)
_TOKEN: Final[list[Json]] = [{"admissionToken": []}]
_BINARY: Final[Json] = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_COMMON_ERRORS: Final = ("not_found", "internal", "busy")
_TOKEN_ERRORS: Final = ("invalid_token", "rate_limited")
_BODY_ERRORS: Final = ("malformed", "truncated", "slow_upload", "too_large")


@cache
def encode_description() -> bytes:
    """Return the description as JSON."""
    description = {
        "openapi": "3.1.0",
        "info": {
            "title": "Hansa device API",
            "version": "1",
            "description": Path(__file__).with_name("device_protocol.md").read_text(encoding="utf-8"),
        },
        "paths": {
            "/v1/populations/{population}/check-in": {"post": _describe_check_in()},
            "/v1/populations/{population}/model": {"get": _describe_model()},
            "/v1/populations/{population}/declines/{code}": {"post": _describe_decline()},
            "/v1/rounds/{task}": {"get": _describe_round()},
            "/v1/blobs/{sha256}": {"get": _describe_blob()},
            "/v1/tasks/{task}/reports/{report}": {"put": _describe_upload()},
            "/healthz": {"get": _describe_health()},
        },
        "components": {
            "securitySchemes": {"admissionToken": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
            "schemas": _generate_schemas(),
        },
    }
    return msgspec.json.format(msgspec.json.encode(description), indent=2) + b"\n"


def _describe_check_in() -> Json:
    answer = {"oneOf": [_refer(TaskAnswer), _refer(WaitAnswer)]}
    return {
        "operationId": "checkIn",
        "summary": "Ask for a task, or learn when to return.",
        "security": _TOKEN,
        "parameters": [_describe_population()],
        "requestBody": {"required": True, "content": _as_json(_refer(CheckIn))},
        "responses": {
            "200": {"description": "An envelope with a `Task`, or the reason to wait.", "content": _as_json(answer)},
            **_describe_errors((*_TOKEN_ERRORS, *_BODY_ERRORS)),
        },
    }


def _describe_model() -> Json:
    return {
        "operationId": "getModel",
        "summary": "Get the population's newest release that fits the app.",
        "security": _TOKEN,
        "parameters": [
            _describe_population(),
            _describe_header("If-None-Match", "The ETag of a cached copy."),
            {"name": "protocol", "in": "query", "schema": {"type": "integer", "minimum": 1, "maximum": 999_999_999}},
            *({"name": key, "in": "query", "schema": {"type": "string"}} for key in SUMMARY_KEYS),
        ],
        "responses": {
            "200": {
                "description": "An envelope with a `Model`.",
                "headers": _require_headers("ETag"),
                "content": _as_json(_refer(Envelope)),
            },
            "304": {"description": "The cached copy is the newest."},
            **_describe_errors((*_TOKEN_ERRORS, "malformed", "no_model")),
        },
    }


def _describe_decline() -> Json:
    code = {"name": "code", "in": "path", "required": True, "schema": {"type": "string", "enum": DECLINE_CODES}}
    return {
        "operationId": "declineTask",
        "summary": "Say why the device drops its task, so that the operator can see why a round does not fill.",
        "security": _TOKEN,
        "parameters": [_describe_population(), code],
        "responses": {"204": {"description": "It is counted."}, **_describe_errors((*_TOKEN_ERRORS, "malformed"))},
    }


def _describe_round() -> Json:
    return {
        "operationId": "confirmRound",
        "summary": "Check that a task's round is still open, before spending a participation on it.",
        "parameters": [_describe_segment("task", "The SHA-256 of the task's payload.", "^[0-9a-f]{64}$")],
        "responses": {"204": {"description": "It is open."}, **_describe_errors(("unknown_task", "late"))},
    }


def _describe_blob() -> Json:
    cache_headers = ("ETag", "Cache-Control")
    return {
        "operationId": "getBlob",
        "summary": "Download a model's parameters or one of its graphs. The content never changes, so a CDN may cache it.",
        "parameters": [
            _describe_segment("sha256", "The content's SHA-256.", "^[0-9a-f]{64}$"),
            _describe_header("Range", "One range of bytes, such as `bytes=1000-`. Any other value is ignored."),
            _describe_header("If-Range", "The ETag of the part that the client has."),
            _describe_header("If-None-Match", "The ETag of a cached copy."),
        ],
        "responses": {
            "200": {"description": "The file.", "headers": _require_headers(*cache_headers), "content": _BINARY},
            "206": {
                "description": "The requested range.",
                "headers": _require_headers(*cache_headers, "Content-Range"),
                "content": _BINARY,
            },
            "304": {"description": "The cached copy is valid."},
            **_describe_errors(("malformed", "unknown_blob", "invalid_range")),
        },
    }


def _describe_upload() -> Json:
    receipt = _as_json(_refer(Receipt))
    return {
        "operationId": "putReport",
        "summary": "Upload a report, and wait a few seconds for the helper's verdict. It is safe to retry at any gateway.",
        "security": _TOKEN,
        "parameters": [
            _describe_segment("task", "The SHA-256 of the task's payload.", "^[0-9a-f]{64}$"),
            _describe_segment("report", "The report's random ID.", "^[0-9a-f]{32}$"),
        ],
        "requestBody": {"description": "The sealed seed and the masked vector.", "required": True, "content": _BINARY},
        "responses": {
            "200": {"description": "`accepted` or `duplicate`: the report counts, once.", "content": receipt},
            "202": {
                "description": "`pending`: it is stored. A retry tells more, but is not needed.",
                "content": receipt,
            },
            **_describe_errors(
                (*_TOKEN_ERRORS, *_BODY_ERRORS, "unknown_task", "token_used", "late", "undecryptable", "invalid_proof")
            ),
        },
    }


def _describe_health() -> Json:
    body = {"type": "object", "properties": {"status": {"const": "ok"}}, "required": ["status"]}
    return {
        "operationId": "getHealth",
        "summary": "Check that the HTTP server answers, for a load balancer.",
        "responses": {"200": {"description": "It does.", "content": _as_json(body)}},
    }


def _describe_errors(codes: Iterable[str]) -> Json:
    """Return the responses for an operation's error codes, and for those that any request may get."""
    codes_by_status = defaultdict(list)
    for code in (*codes, *_COMMON_ERRORS):
        codes_by_status[STATUS_OF_ERROR[code]].append(code)

    responses: Json = {}
    for status, alternatives in sorted(codes_by_status.items()):
        schema = {**_refer(Error), "properties": {"code": {"enum": alternatives}}}
        response = {"description": " or ".join(f"`{code}`" for code in alternatives), "content": _as_json(schema)}
        if status in (429, 503):
            response["headers"] = _require_headers("Retry-After")
        responses[str(status)] = response
    return responses


def _describe_population() -> Json:
    return _describe_segment("population", "The plan's name for the devices, and the token's `aud`.", "^[a-z0-9_-]+$")


def _describe_segment(name: str, description: str, pattern: str) -> Json:
    schema = {"type": "string", "pattern": pattern}
    return {"name": name, "in": "path", "required": True, "description": description, "schema": schema}


def _describe_header(name: str, description: str) -> Json:
    return {"name": name, "in": "header", "description": description, "schema": {"type": "string"}}


def _require_headers(*names: str) -> Json:
    return {name: {"required": True, "schema": {"type": "string"}} for name in names}


def _refer(struct: type) -> Json:
    return {"$ref": f"#/components/schemas/{struct.__name__}"}


def _as_json(schema: Json) -> Json:
    return {"application/json": {"schema": schema}}


def _generate_schemas() -> Json:
    """Return the structs' schemas, with each docstring's ``Args`` section moved to the properties that it describes."""
    _, schemas = msgspec.json.schema_components(_STRUCTS, ref_template="#/components/schemas/{name}")
    for schema in schemas.values():
        docstring = _convert_to_markdown(inspect.cleandoc(schema["description"]))
        summary, _, arguments = docstring.partition("\n\nArgs:\n")
        schema["description"] = summary

        for names, text in re.findall(r"(?m)^ {4}(\w[\w, ]*): (.*(?:\n {8}.*)*)", arguments):
            for name in names.split(", "):
                if name in schema["properties"]:
                    schema["properties"][name].setdefault("description", " ".join(text.split()))
    return schemas


def _convert_to_markdown(docstring: str) -> str:
    """Replace the cross-references and the tables of reStructuredText."""
    text = re.sub(r":\w+:`~?(?:\w+\.)*(\w+)`", r"`\1`", docstring)
    text = re.sub(r"(?ms)^=[= ]+$.*?^=[= ]+$", lambda table: f"~~~\n{table[0].replace('``', '  ')}\n~~~", text)
    return text.replace("``", "`")


if __name__ == "__main__":
    sys.stdout.buffer.write(encode_description())
