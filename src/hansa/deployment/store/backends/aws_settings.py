"""Resolve region, endpoint and credentials for S3 in the order of AWS's own tools: variables first, then the profile.

botocore reads the settings, and the S3 client is the library obstore. If botocore finds no credentials, obstore asks for
the role of the container or instance.

References: AWS SDKs and Tools Reference Guide, "Settings reference" and "Standardized credential providers".
"""

from __future__ import annotations

import codecs
import contextlib
import logging
import os
import re
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, final
from urllib.parse import urlsplit

from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ConfigParseError, PartialCredentialsError, ProfileNotFound
from botocore.session import Session

from hansa.core.proxies import find_proxy
from hansa.deployment.process.http_client import check_url
from hansa.errors import ConfigError, Unavailable

_KEY_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_CONTAINER_VARIABLES: Final = ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI")
_ROLE_URL_VARIABLES: Final = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_METADATA_ENDPOINT")
_ROLE_NETWORK: Final = "169.254.0.0/16"
"""Where obstore asks for the machine's role, unless one of those variables names another place."""
_SETTING_VARIABLES: Final = {
    "profile": ("AWS_PROFILE", "AWS_DEFAULT_PROFILE"),
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
    "config_file": ("AWS_CONFIG_FILE",),
    "credentials_file": ("AWS_SHARED_CREDENTIALS_FILE",),
    "ca_bundle": ("AWS_CA_BUNDLE",),
}
"""The variables of botocore's settings. By itself, it ignores ``AWS_REGION`` and takes an empty variable for a value."""


@final
@dataclass(frozen=True)
class AwsSettings:
    """What an S3 client needs.

    Args:
        config: obstore's ``S3Config``.
        ca_bundle: further trusted CA certificates, as PEM.
        credential_provider: returns current credentials; None for the machine's role.
    """

    config: Mapping[str, Any]
    ca_bundle: bytes = b""
    credential_provider: Callable[[], dict[str, Any]] | None = field(default=None, repr=False)


def read_aws_settings(bucket: str) -> AwsSettings:
    """Read the environment and the profile ``AWS_PROFILE``. An empty variable counts as unset.

    Raises:
        ConfigError: a file or setting is invalid, or there are no credentials.
    """
    with contextlib.ExitStack() as cleanup:
        session = _open_session(cleanup)
        ca_bundle = _read_ca_bundle(session.get_config_variable("ca_bundle"))
        provider = _find_provider(session)
        config = {"region": session.get_config_variable("region"), **_configure_endpoint(session, bucket)}
    return AwsSettings(config, ca_bundle, provider)


def choose_proxy_options(settings: AwsSettings, bucket: str) -> dict[str, str]:
    """Return the client options with which obstore follows :func:`~hansa.core.proxies.find_proxy`.

    Raises:
        ConfigError: the proxy's URL is invalid.
    """
    if _is_any_set("AWS_PROXY_URL"):  # obstore's own variable names a proxy for S3 alone
        return {}

    endpoint = settings.config.get("endpoint") or f"https://{bucket}.s3.{settings.config['region']}.amazonaws.com"
    proxy = find_proxy(endpoint)
    if proxy is None:
        # obstore reads the environment by its own rules unless it is given a proxy, so it gets one that applies to no host.
        return {"proxy_url": "http://127.0.0.1:0", "proxy_excludes": "*,0.0.0.0/0,::/0"}

    # The same options apply when obstore asks for the machine's role, whose credentials no proxy may see.
    role_hosts = [urlsplit(os.environ.get(name, "")).hostname for name in _ROLE_URL_VARIABLES]
    return {"proxy_url": proxy.url, "proxy_excludes": ",".join([_ROLE_NETWORK, *filter(None, role_hosts)])}


def _open_session(cleanup: contextlib.ExitStack) -> Any:
    """Return a botocore session that has read its files."""
    settings = {}
    for setting, variables in _SETTING_VARIABLES.items():
        key, _, default, convert = Session.SESSION_VARIABLES[setting]
        settings[setting] = (key, [name for name in variables if os.environ.get(name)], default, convert)

    session = Session(settings)
    originals = _strip_byte_order_marks(session, cleanup)
    try:
        session.get_scoped_config()
    except ProfileNotFound:
        raise ConfigError(
            f"the AWS profile {session.profile!r} is in neither ~/.aws/config nor ~/.aws/credentials; check AWS_PROFILE"
        ) from None
    except ConfigParseError as error:  # its cause may quote a key
        path = error.kwargs["path"]
        raise ConfigError(f"{originals.get(path, path)} is not a valid AWS configuration file") from None

    session.set_config_variable("region", session.get_config_variable("region") or "us-east-1")
    return session


def _strip_byte_order_marks(session: Any, cleanup: contextlib.ExitStack) -> dict[str, str]:
    """Point the session to a private copy of each file that has a byte order mark, and return each copy's original.

    Windows editors write the mark. botocore cannot parse it, and reads its files only by their paths.
    """
    originals = {}
    for setting in ("config_file", "credentials_file"):
        path = os.path.expanduser(os.path.expandvars(session.get_config_variable(setting)))
        try:
            content = Path(path).read_bytes()
        except OSError:
            continue  # botocore ignores such a file too

        if content.startswith(codecs.BOM_UTF8):
            copy = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="hansa-")), setting)
            copy.write_bytes(content.removeprefix(codecs.BOM_UTF8))
            session.set_config_variable(setting, str(copy))
            originals[str(copy)] = path
    return originals


def _configure_endpoint(session: Any, bucket: str) -> dict[str, Any]:
    """Return the entries of obstore's configuration that give the bucket's address."""
    # The variables AWS_ENDPOINT, AWS_VIRTUAL_HOSTED_STYLE_REQUEST and AWS_S3_EXPRESS are obstore's own.
    has_standard_variable = _is_any_set("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
    override = None if has_standard_variable else os.environ.get("AWS_ENDPOINT") or None
    config = Config(signature_version=UNSIGNED, s3={"us_east_1_regional_endpoint": "regional"})
    try:
        with contextlib.closing(session.create_client("s3", endpoint_url=override, config=config)) as client:
            endpoint = client.meta.endpoint_url.rstrip("/")
        check_url(endpoint)
    except BotoCoreError, ConfigError, ValueError:  # its text may quote a password
        raise ConfigError("the S3 endpoint or region in AWS's settings is invalid; use http[s]://host[:port]") from None

    if "@" in endpoint or "?" in endpoint:
        raise ConfigError("the S3 endpoint must not contain credentials or a query; set AWS_ACCESS_KEY_ID instead")

    # FIPS endpoints have no path-style addressing.
    if endpoint.startswith("https://s3-fips.") or client.meta.config.s3.get("addressing_style") == "virtual":
        return {"endpoint": endpoint.replace("://", f"://{bucket}.", 1), "virtual_hosted_style_request": True}

    is_aws = endpoint.startswith("https://s3.") and ".amazonaws.com" in endpoint
    if is_aws and _is_any_set("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "AWS_S3_EXPRESS"):
        return {}  # obstore builds the address
    return {"endpoint": endpoint}


def _find_provider(session: Any) -> Callable[[], dict[str, Any]] | None:
    """Return a function that gets current credentials; None if the machine's role is to be used."""
    for name in _KEY_VARIABLES:
        if not os.environ.get(name, "").isprintable():
            raise ConfigError(f"{name} contains a newline or another non-printable character; remove it")

    logging.getLogger("botocore.credentials").disabled = True  # it logs the errors that _get_credentials hides
    for source in ("container-role", "iam-role"):
        session.get_component("credential_provider").remove(source)

    # A source that is unavailable now may recover, so its failure is left to the first request.
    with contextlib.suppress(Unavailable):
        if not _get_credentials(session):
            _require_machine_role()
            return None
    return partial(_get_credentials, session)


def _require_machine_role() -> None:
    if os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true" and not _is_any_set(*_CONTAINER_VARIABLES):
        raise ConfigError(
            "there are no AWS credentials, and AWS_EC2_METADATA_DISABLED rules out the instance's role; "
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
        )


def _get_credentials(session: Any) -> dict[str, Any]:
    """Return the current credentials in obstore's form; empty if none are configured."""
    try:
        credentials = session.get_credentials()
        if credentials is None:
            return {}
        keys = credentials.get_frozen_credentials()
    except PartialCredentialsError as error:
        raise ConfigError(f"the AWS credentials are incomplete: {error.kwargs['cred_var']} is not set") from None
    except Exception as error:  # botocore passes on the errors of parsers and of the credential process
        raise Unavailable(
            f"the role, SSO or credential_process of the AWS profile {session.profile or 'default'!r} gave no "
            f"credentials: {_name_error(error)}; for details run: aws sts get-caller-identity"
        ) from None

    if not f"{keys.access_key}{keys.secret_key}{keys.token}".isprintable():
        raise ConfigError("a key in the AWS profile spans several lines; remove the indentation after it")

    return {
        "access_key_id": keys.access_key,
        "secret_access_key": keys.secret_key,
        "token": keys.token or None,
        "expires_at": datetime.now(UTC) + timedelta(minutes=1),  # botocore caches and refreshes, so asking is cheap
    }


def _is_any_set(*variables: str) -> bool:
    return any(os.environ.get(name) for name in variables)


def _name_error(error: Exception) -> str:
    """Return AWS's code for an error, or else its class. Its text may quote a process's output or a proxy's password."""
    response = getattr(error, "response", None)
    code = ""
    if isinstance(response, dict):
        code = re.sub(r"\W", "", str(response.get("Error", {}).get("Code")))
    return code[:60] or type(error).__name__


def _read_ca_bundle(path: str | None) -> bytes:
    try:
        return Path(path).read_bytes() if path else b""
    except OSError as error:
        raise ConfigError(f"the AWS CA bundle {path} cannot be read: {error.strerror}") from None
