"""The TLS of a gateway that faces devices without a proxy."""

from __future__ import annotations

import ssl
from pathlib import Path

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.errors import ConfigError


def load_tls_context(home: Path, settings: GatewaySettings) -> ssl.SSLContext | None:
    """Return the server's TLS context; None if it serves plain HTTP. It allows TLS 1.2, which old phones need.

    Raises:
        ConfigError: the certificate or the key cannot be used.
    """
    if not settings.tls_certificate_file:
        return None

    certificate = home / settings.tls_certificate_file
    key = home / settings.tls_key_file
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(certificate, key, password="")  # without a password, OpenSSL would prompt for one
    except OSError as error:
        raise ConfigError(
            f"[gateway] tls_certificate_file and tls_key_file: {certificate} and {key} must be a certificate chain and "
            f"its unencrypted key, in PEM: {error.strerror or error}"
        ) from None
    return context
