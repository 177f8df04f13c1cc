"""Connection diagnostics: find out why a hub is unreachable when gRPC only reports a broken connection.

The connection and the TLS handshake are repeated step by step, which exposes faults of the network, a proxy or the hub's
certificate directly. If the client certificate is rejected, the client gets at most a TLS alert, and from a Hansa hub
only a closed connection. By then the hub has proved that it belongs to the same federation, so few causes remain.
"""

from __future__ import annotations

import asyncio
import ssl
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cryptography import x509

from hansa.core.escaping import printable
from hansa.deployment.identity.certificates import HUB_TLS_NAME, PARSE_ERRORS, Certificate, date, read_undated
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.deployment.transport.dialer import USE_TUNNEL, Dialer
from hansa.deployment.transport.streams import Stream, TlsStream
from hansa.errors import HansaError, IdentityError, StoreError, Unreachable

STEP_TIMEOUT: Final = 5.0
"""Default timeout for each step, in seconds."""

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
"""What an HTTP/2 client sends first: the connection preface, and an empty SETTINGS frame."""
_FEDERATION_CA_PREFIX: Final = "CN=authority,O="
"""How the distinguished name of every federation's CA begins."""

# These are OpenSSL's codes for a failed certificate verification (x509_vfy.h).
_NOT_YET_VALID = 9
_EXPIRED = 10
_HOSTNAME_MISMATCH = 62

# These are the TLS alerts that reject a client certificate, by the end of OpenSSL's name for them.
_ALERTS: Final = {
    "CERTIFICATE_EXPIRED": "the hub rejected our certificate: it has expired",
    "CERTIFICATE_REVOKED": "the hub rejected our certificate: it was revoked",
    "CERTIFICATE_REQUIRED": "the hub received no client certificate",
    "UNKNOWN_CA": "the hub rejected our certificate: unknown CA",
    "BAD_CERTIFICATE": "the hub rejected our certificate: bad certificate",
    "CERTIFICATE_UNKNOWN": "the hub rejected our certificate",
}


async def diagnose_connection(
    address: str,
    authority_pem: bytes,
    certificate_pem: bytes,
    key_pem: bytes,
    step_timeout: float = STEP_TIMEOUT,
    *,
    route: Route = DEFAULT_ROUTE,
) -> HansaError:
    """Diagnose why gRPC could not reach a hub, and return the error for the caller to raise.

    Args:
        address: the hub's address.
        authority_pem: the CA certificate.
        certificate_pem, key_pem: the client's certificate and private key.
        step_timeout: timeout for each step, in seconds.
        route: this machine's proxy and CA settings.

    Returns:
        IdentityError for a certificate problem, ConfigError for an invalid address or proxy, and Unreachable for anything
        else, including clock skew, which is treated as transient.
    """
    try:
        dialer = Dialer(address, route)
        certificate = read_undated(certificate_pem, authority_pem)
        context = _make_tls_context(authority_pem, certificate_pem, key_pem)
        async with dialer.connect(step_timeout) as stream:
            secure = await _handshake(context, stream, dialer, step_timeout)
            diagnosis = await _probe_acceptance(secure, certificate, dialer, step_timeout)
        async with dialer.connect(step_timeout):  # tell a hub that just went down from a rejected certificate
            return diagnosis
    except HansaError as error:
        return error


async def diagnose_member(member: Credentials, address: str) -> HansaError:
    """Run :func:`diagnose_connection` with a member's certificate and route."""
    return await diagnose_connection(
        address, member.authority_pem, member.certificate.pem, member.tls_key_pem, route=member.route
    )


def combine_failures(errors: Iterable[HansaError]) -> HansaError:
    """Return one error for a hub that failed at all of its addresses, with a line for each failure.

    Any of the addresses may be the one that the user cares about. The error has the class and the code of the last one.

    >>> print(combine_failures([Unreachable("a:1 is silent"), Unreachable("b:2 is full")]))
    a:1 is silent
    b:2 is full
    """
    failures = list(errors)
    if not failures:
        return IdentityError("these credentials contain no hub address")

    last = failures[-1]
    if len(failures) == 1:
        return last

    messages = dict.fromkeys(str(failure) for failure in failures)
    combined = type(last)("\n".join(messages))
    combined.code = last.code
    return combined


async def shown_certificate(
    address: str, authority_pem: bytes, certificate_pem: bytes, key_pem: bytes, *, route: Route = DEFAULT_ROUTE
) -> Certificate:
    """Fetch the hub's TLS certificate, verified as for any other connection.

    Args:
        address, authority_pem, certificate_pem, key_pem, route: as in :func:`diagnose_connection`.

    Raises:
        HansaError: one of the errors that :func:`diagnose_connection` returns.
    """
    dialer = Dialer(address, route)
    context = _make_tls_context(authority_pem, certificate_pem, key_pem)
    async with dialer.connect() as stream:
        secure = await _handshake(context, stream, dialer, STEP_TIMEOUT)
        der = secure.peer_certificate

    pem = ssl.DER_cert_to_PEM_cert(der).encode("ascii")
    return read_undated(pem, authority_pem)


def _make_tls_context(authority_pem: bytes, certificate_pem: bytes, key_pem: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["h2"])

    try:
        context.load_verify_locations(cadata=authority_pem.decode("ascii"))
        with tempfile.TemporaryDirectory(prefix="hansa-") as folder:  # ssl can only load keys from files
            file = Path(folder) / "tls.pem"
            file.touch(mode=0o600)
            file.write_bytes(key_pem + certificate_pem)
            context.load_cert_chain(file)
    except ssl.SSLError, ValueError:
        raise IdentityError("our certificate does not match its private key; join again") from None
    except OSError as error:
        raise StoreError(f"cannot write a temporary file: {error.strerror}") from None

    return context


async def _handshake(context: ssl.SSLContext, stream: Stream, dialer: Dialer, seconds: float) -> TlsStream:
    """Complete the client's side of the TLS handshake; the hub may still reject the client certificate."""
    secure = TlsStream(stream, context, HUB_TLS_NAME)
    try:
        async with asyncio.timeout(seconds):
            await secure.handshake()
    except ssl.SSLCertVerificationError as error:
        raise await _explain_untrusted_certificate(error.verify_code, dialer, seconds) from None
    except ssl.SSLEOFError, ssl.SSLZeroReturnError:
        raise _closed_error(dialer) from None
    except ssl.SSLError as error:
        alert = _describe_alert(error)
        if alert:
            raise IdentityError(f"{alert}, at {dialer}") from None
        raise Unreachable(
            f"the server at {dialer} does not speak TLS 1.3; check the port{_suggest_tunnel(dialer)}"
        ) from None
    except TimeoutError:
        raise Unreachable(f"TLS handshake with {dialer} timed out; check that it is a running hub") from None
    except OSError:
        raise _closed_error(dialer) from None

    return secure


async def _explain_untrusted_certificate(verify_code: int, dialer: Dialer, seconds: float) -> HansaError:
    """Return the error for a server certificate that OpenSSL rejected with ``verify_code``."""
    if verify_code in (_EXPIRED, _NOT_YET_VALID):
        problem = "has expired" if verify_code == _EXPIRED else "is not valid yet"
        return Unreachable(
            f"the certificate of the hub at {dialer} {problem} (local time: {date(time.time())}): probable "
            "clock skew; sync both clocks with NTP"
        )

    if verify_code == _HOSTNAME_MISMATCH:
        return IdentityError(f"the server at {dialer} is not a hub: its certificate belongs to another member")

    return await _explain_unknown_ca(dialer, seconds)


async def _explain_unknown_ca(dialer: Dialer, seconds: float) -> IdentityError:
    """Tell another federation's hub from an intermediary that terminates TLS, by the issuer of its certificate."""
    problem = f"the certificate of the hub at {dialer} was issued by an unknown CA"
    issuer = await _read_foreign_issuer(dialer, seconds)
    if not issuer:
        return IdentityError(
            f"{problem}: it belongs to another federation, this federation was recreated, or the connection is being "
            "intercepted"
        )
    if dialer.tunnel is not None:
        return IdentityError(f"{problem} ({issuer}): something answers inside the tunnel in the hub's place")

    return IdentityError(
        f"{problem} ({issuer}): a proxy inspects TLS, or an ingress terminates it. Have the hub exempted from "
        f"inspection, or {USE_TUNNEL}"
    )


async def _read_foreign_issuer(dialer: Dialer, seconds: float) -> str:
    """Return the issuer of the server's certificate; "" if it cannot be read, or looks like a federation's CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    # Verification is off, which is safe because nothing is sent and the issuer is only shown.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2", "http/1.1"])

    try:
        async with dialer.connect(seconds) as stream, asyncio.timeout(seconds):
            secure = TlsStream(stream, context, HUB_TLS_NAME)
            await secure.handshake()
        issuer = x509.load_der_x509_certificate(secure.peer_certificate).issuer.rfc4514_string()
    except (HansaError, OSError, *PARSE_ERRORS):
        return ""

    return "" if issuer.startswith(_FEDERATION_CA_PREFIX) else printable(issuer, 120)


def _suggest_tunnel(dialer: Dialer) -> str:
    if dialer.tunnel is not None:
        return ""
    return f". If a proxy inspects TLS or an ingress terminates it, {USE_TUNNEL}"


def _closed_error(dialer: Dialer) -> Unreachable:
    suggestion = "" if dialer.proxy is None else _suggest_tunnel(dialer)
    return Unreachable(
        f"the server at {dialer} closed the connection during the TLS handshake: it is not a hub, or the "
        f"hub is full or shutting down{suggestion}"
    )


async def _probe_acceptance(secure: TlsStream, certificate: Certificate, dialer: Dialer, seconds: float) -> HansaError:
    """Find out whether the hub accepts the client certificate, which TLS 1.3 checks after the client has finished."""
    try:
        secure.write(_PREFACE)
        async with asyncio.timeout(seconds):
            response = await secure.read()
    except TimeoutError:
        return Unreachable(
            f"the hub at {dialer} accepts connections but does not respond; it may be overloaded or paused"
        )
    except ssl.SSLError as error:
        alert = _describe_alert(error)
        if alert:
            return IdentityError(f"{alert}, at {dialer}")
        return Unreachable(f"the hub at {dialer} closed the connection")
    except OSError:
        response = b""

    if response:
        return Unreachable(f"the hub at {dialer} was unreachable, but accepts connections now; try again")

    # The hub closed the connection without an alert, so check here whether it had a reason to reject the certificate.
    try:
        certificate.require_valid(time.time())
    except HansaError as error:
        return error

    return IdentityError(
        f"the hub at {dialer} closed the connection on receiving our certificate ({certificate.identity}), "
        f"although its own CA issued it and it is valid here from {date(certificate.not_before)} to "
        f"{date(certificate.not_after)}: probable clock skew; sync both clocks with NTP"
    )


def _describe_alert(error: ssl.SSLError) -> str:
    """Describe the TLS alert with which the hub rejected our certificate; "" if the error is no such alert."""
    reason = error.reason or ""
    for name, description in _ALERTS.items():
        if reason.endswith(name):
            return description
    return ""
