"""The routes of a gateway's public API. :mod:`.openapi` describes them."""

from __future__ import annotations

import math
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias, final

import msgspec
from aiohttp import hdrs, web

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.process.logs import Log
from hansa.deployment.process.rate_limit import Rates
from hansa.device.failures import DECLINE_CODES
from hansa.errors import StoreError
from hansa.fleet.gateway import bodies
from hansa.fleet.gateway.bodies import CheckIn, Error, Receipt, Rejection, WaitAnswer
from hansa.fleet.gateway.cors import allow_origins, answer_preflight
from hansa.fleet.gateway.openapi import encode_description
from hansa.fleet.gateway.selection import Selection, Selector
from hansa.fleet.gateway.tokens import Bearer, InvalidToken, TokenVerifier
from hansa.fleet.gateway.transfers import is_cached, receive_body, send_blob
from hansa.fleet.gateway.uploads import Uploads
from hansa.fleet.intake import counters
from hansa.fleet.intake.server_side import IntakeView, ServedRound

Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]

_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_REPORT_ID: Final = re.compile(r"[0-9a-f]{32}")
_JSON: Final = "application/json"
_JSON_HEADERS: Final = {hdrs.CONTENT_TYPE: _JSON}
_CHALLENGE: Final = {"WWW-Authenticate": "Bearer"}
_REJECTED_BY_HELPER: Final = {
    "invalid_proof": "the report is garbled, or its norm exceeds the bound; check the client against the golden vectors",
    "late": "the round was full, or has ended; check in again for a later one",
    "token_used": "this token's subject has already sent a report in this round",
    "undecryptable": "the helper cannot open the report's seed; seal it for this task's key, digest and report ID",
}


@final
class DeviceApi:
    """The handlers of one gateway.

    Args:
        view: the gateway's intake.
        uploads: its uploads in progress.
        verifier: admits devices.
        settings: the limits.
        log: receives failures, but nothing that a device has sent.
    """

    def __init__(
        self, view: IntakeView, uploads: Uploads, verifier: TokenVerifier, settings: GatewaySettings, log: Log
    ) -> None:
        self._view = view
        self._uploads = uploads
        self._verifier = verifier
        self._settings = settings
        self._log = log
        self._selector = Selector(view, settings, started=time.time())
        self._rates = Rates(settings.requests_per_minute, time.monotonic)
        self._declines = Counter[tuple[str, str]]()  # by population and code, since this process started

    def build_application(self) -> web.Application:
        """Return the aiohttp application with all routes."""
        routes: dict[str, tuple[str, Handler]] = {
            "/v1/populations/{population}/check-in": (hdrs.METH_POST, self._check_in),
            "/v1/populations/{population}/model": (hdrs.METH_GET, self._get_model),
            "/v1/populations/{population}/declines/{code}": (hdrs.METH_POST, self._count_decline),
            "/v1/rounds/{task}": (hdrs.METH_GET, self._confirm_round),
            "/v1/blobs/{sha256}": (hdrs.METH_GET, self._get_blob),
            "/v1/tasks/{task}/reports/{report}": (hdrs.METH_PUT, self._put_report),
            "/healthz": (hdrs.METH_GET, _get_health),
            "/openapi.json": (hdrs.METH_GET, _get_description),
        }

        application = web.Application()
        for path, (method, handler) in routes.items():
            application.router.add_route(hdrs.METH_ANY, path, self._wrap(method, handler))
        application.router.add_route(hdrs.METH_ANY, r"/{path:[\s\S]*}", _answer_not_found)

        if self._settings.allowed_origins:
            allow_origins(application, self._settings.allowed_origins)
        return application

    def _wrap(self, method: str, handler: Handler) -> Handler:
        """Return a handler that takes only ``method``, and turns every failure into an :class:`Error`."""
        methods = (method, hdrs.METH_HEAD) if method == hdrs.METH_GET else (method,)
        allow = {"Allow": ", ".join((*methods, hdrs.METH_OPTIONS))}

        async def handle(request: web.Request) -> web.StreamResponse:
            try:
                if request.method in methods:
                    return await handler(request)
                if request.method == hdrs.METH_OPTIONS:
                    return answer_preflight(allow["Allow"])
                return _make_error(Rejection("method_not_allowed", f"use {method} for this path", allow))
            except Rejection as rejection:
                return _make_error(rejection)
            except StoreError as error:
                self._log.warning("request failed", reason=str(error))
                return _make_error(
                    Rejection("busy", "this gateway's storage fails; retry later", {"Retry-After": "30"})
                )
            except Exception as error:
                self._log.failed("request failed", error)
                return _make_error(Rejection("internal", "the gateway has failed; its log has the cause"))

        return handle

    async def _check_in(self, request: web.Request) -> web.Response:
        population = request.match_info["population"]
        try:
            bearer = self._admit(request, population)
            check_in = await self._read_check_in(request)
        except Rejection as rejection:
            outcome = rejection.code if rejection.code in counters.CHECK_IN_OUTCOMES else "malformed"
            self._view.count(population, counters.CHECK_IN + outcome)
            raise

        selection = self._selector.select(population, bearer.subject, check_in, time.time())
        outcome = selection.outcome if isinstance(selection.outcome, str) else "task"
        self._view.count(population, counters.CHECK_IN + outcome)
        return web.Response(body=_encode_selection(selection), headers=_JSON_HEADERS)

    async def _read_check_in(self, request: web.Request) -> CheckIn:
        body = bytearray()
        await receive_body(request, self._settings, bodies.MAX_CHECK_IN_BYTES, body.extend)
        return bodies.decode_check_in(body)

    async def _count_decline(self, request: web.Request) -> web.Response:
        population = request.match_info["population"]
        self._admit(request, population)

        code = request.match_info["code"]
        if code not in DECLINE_CODES:
            raise Rejection("malformed", "this gateway does not know that reason")
        self._view.count(population, counters.DECLINED + code)

        # A round that every device declines never ends, so its record cannot be the only place that says why.
        key = (self._view.resolve_population(population), code)
        self._declines[key] += 1
        if self._declines[key].bit_count() == 1:
            self._log.warning("devices decline tasks", population=key[0], reason=code, devices=self._declines[key])
        return web.Response(status=204)

    async def _confirm_round(self, request: web.Request) -> web.Response:
        task = request.match_info["task"]
        round = self._view.rounds.get(bytes.fromhex(task)) if _DIGEST.fullmatch(task) else None
        if round is None:
            raise Rejection("unknown_task", "this gateway does not know the task, or not yet")
        if round.closed is not None:
            raise Rejection("late", _REJECTED_BY_HELPER["late"])
        return web.Response(status=204, headers={"Cache-Control": "no-store"})

    async def _get_model(self, request: web.Request) -> web.Response:
        population = request.match_info["population"]
        self._admit(request, population)

        protocol = request.query.get("protocol", "1")
        if not re.fullmatch(r"[1-9][0-9]{0,8}", protocol):
            raise Rejection("malformed", "protocol must be a positive integer")

        app = CheckIn(sdk="", protocol=int(protocol), interface=dict(request.query))
        releases = self._view.models.get(population, ())
        model = next((release for release in releases if app.fits(release.model.protocol, release.interface)), None)
        if model is None:
            raise Rejection("no_model", "this gateway has no release for this population that fits the app")

        headers = {"ETag": f'"{model.digest}"', "Cache-Control": "private, no-cache"}
        if is_cached(request, model.digest):
            return web.Response(status=304, headers=headers)
        return web.Response(body=model.envelope, content_type=_JSON, headers=headers)

    async def _get_blob(self, request: web.Request) -> web.StreamResponse:
        digest = request.match_info["sha256"]
        if not _DIGEST.fullmatch(digest):
            raise Rejection("malformed", "a blob's name is its SHA-256, as 64 lower-case hex digits")
        return await send_blob(request, self._settings, self._view.folder.blobs / digest)

    async def _put_report(self, request: web.Request) -> web.Response:
        population = counters.UNKNOWN_POPULATION
        try:
            # The task comes before the token, because only the task says for which population the token must be.
            round, report_id = self._parse_report_path(request)
            population = round.population
            token_tag = self._admit(request, population).make_tag(round.digest)
            outcome = await self._uploads.take(request, round, report_id, token_tag)
        except Rejection as rejection:
            self._view.count(population, counters.REPORT + rejection.code)
            raise

        # These outcomes were counted when the verdict was stored.
        if outcome == "accepted" or outcome == "duplicate" or outcome == "pending":  # noqa: PLR1714 (narrows the type)
            status = 202 if outcome == "pending" else 200
            return web.Response(status=status, body=msgspec.json.encode(Receipt(outcome)), headers=_JSON_HEADERS)
        raise Rejection(outcome, _REJECTED_BY_HELPER[outcome])

    def _parse_report_path(self, request: web.Request) -> tuple[ServedRound, bytes]:
        """Return the round and the report's ID of an upload."""
        task = request.match_info["task"]
        report = request.match_info["report"]
        if not (_DIGEST.fullmatch(task) and _REPORT_ID.fullmatch(report)):
            raise Rejection("malformed", "a task's digest has 64 lower-case hex digits, and a report's ID has 32")

        round = self._view.rounds.get(bytes.fromhex(task))
        if round is None:
            raise Rejection("unknown_task", "this gateway does not know the task, or not yet; retry a few times")
        return round, bytes.fromhex(report)

    def _admit(self, request: web.Request, population: str) -> Bearer:
        """Return the bearer of a request's token.

        Raises:
            Rejection: the token is missing or invalid, or its subject has exceeded the rate limit.
        """
        scheme, _, token = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
        if scheme.lower() != "bearer":
            raise Rejection("invalid_token", "send an admission token as 'Authorization: Bearer TOKEN'", _CHALLENGE)

        try:
            bearer = self._verifier.verify(token, population, time.time())
        except InvalidToken as error:
            raise Rejection("invalid_token", str(error), _CHALLENGE) from None

        if self._rates.take(bearer.subject) is None:
            limit = self._settings.requests_per_minute
            headers = {"Retry-After": str(math.ceil(60 / limit))}
            raise Rejection("rate_limited", f"more than {limit} requests in a minute with one token subject", headers)
        return bearer


def _encode_selection(selection: Selection) -> bytes:
    """Return the JSON of a :class:`~.bodies.TaskAnswer` or a :class:`~.bodies.WaitAnswer`."""
    retry_after = round(selection.retry_after, 3)
    if isinstance(selection.outcome, str):
        return msgspec.json.encode(WaitAnswer(selection.outcome, retry_after))

    # The envelope is the same for all devices, and is already encoded.
    task = msgspec.Raw(selection.outcome.envelope)
    return msgspec.json.encode({"status": "task", "task": task, "retry_after": retry_after})


def _make_error(rejection: Rejection) -> web.Response:
    # A CDN must not remember that a blob was missing, since the gateway may only have lagged.
    response = web.Response(
        status=bodies.STATUS_OF_ERROR[rejection.code],
        body=msgspec.json.encode(Error(rejection.code, rejection.message)),
        content_type=_JSON,
        headers={"Cache-Control": "no-store", **rejection.headers},
    )
    if rejection.code == "slow_upload":
        response.force_close()
    return response


async def _get_health(request: web.Request) -> web.Response:
    return web.Response(body=b'{"status":"ok"}', headers=_JSON_HEADERS)


async def _get_description(request: web.Request) -> web.Response:
    return web.Response(body=encode_description(), headers=_JSON_HEADERS)


async def _answer_not_found(request: web.Request) -> web.Response:
    return _make_error(Rejection("not_found", "there is no such path; /openapi.json describes the API"))
