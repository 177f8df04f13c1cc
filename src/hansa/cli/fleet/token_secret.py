"""Finds the secret with which a command signs admission tokens. Of several during a rotation, it takes the first."""

from __future__ import annotations

from pathlib import Path

from hansa.errors import ConfigError


def read_gateway_secret(home: Path, token_seconds: float) -> bytes:
    """Return the secret of the gateway in ``home``.

    Raises:
        ConfigError: it has none, or would reject a token that is valid for so long.
    """
    from hansa.deployment.daemon import NODE_FILE
    from hansa.deployment.machine.settings import load_node
    from hansa.fleet.gateway.tokens import read_secrets

    if not (home / NODE_FILE).exists():
        raise ConfigError(f"{home} has no {NODE_FILE}; name the home of a gateway that has started once, with --home")

    settings = load_node(home / NODE_FILE).gateway
    if token_seconds > settings.max_token_lifetime:
        raise ConfigError(f"--seconds exceeds the gateway's max_token_lifetime of {settings.max_token_lifetime:g}")

    secrets = read_secrets(home, settings)
    if not secrets:
        raise ConfigError("this gateway has only public keys, so only the app's backend can sign its tokens")
    return secrets[0]


def read_secret_file(file: Path) -> bytes:
    """Return the secret in a copy of a gateway's file.

    Raises:
        ConfigError: it holds none.
    """
    from hansa.deployment.machine.gateway_settings import GatewaySettings
    from hansa.fleet.gateway.tokens import read_secrets

    try:
        return read_secrets(Path(), GatewaySettings(token_secret_file=str(file)))[0]
    except ConfigError:
        remedy = "name the file token-secret of the gateway's home, or a copy"
        raise ConfigError(f"--token-secret: {file} is unreadable or holds no secret; {remedy}") from None
