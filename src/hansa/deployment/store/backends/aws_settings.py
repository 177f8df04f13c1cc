"""Resolve region, endpoint and credentials for S3 in the order of AWS's own tools: variables first, then the profile.

The S3 client is the library obstore. Static keys are read here. Profiles that assume a role, use SSO or run a credential
process need botocore. Without any keys, the S3 client asks for the role of the pod, container or instance.

References: AWS SDKs and Tools Reference Guide, "Settings reference" and "Standardized credential providers".
"""

from __future__ import annotations

import configparser
import logging
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, final

from hansa.deployment.process.http_client import check_url
from hansa.errors import ConfigError, MissingExtra, Unavailable

_KEYS: Final = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
_DYNAMIC: Final = (
    "role_arn",
    "web_identity_token_file",
    "sso_session",
    "sso_start_url",
    "login_session",
    "credential_process",
)
"""Profile settings that make credentials, instead of stating them."""
_ROLE_VARIABLES: Final = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)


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
        MissingExtra: the profile needs botocore.
    """
    name = _get_variable("AWS_PROFILE", "AWS_DEFAULT_PROFILE")
    profile, services = _read_profile(name)

    region = _get_variable("AWS_REGION", "AWS_DEFAULT_REGION") or profile.get("region") or "us-east-1"
    config = {"region": region, **_configure_endpoint(bucket, region, profile, services)}
    ca_bundle = _read_ca_bundle(_get_setting(profile, "ca_bundle"))

    dynamic_settings = [key for key in _DYNAMIC if profile.get(key)]
    if dynamic_settings and not _get_variable("AWS_ACCESS_KEY_ID"):
        return AwsSettings(config, ca_bundle, _make_provider(dynamic_settings[0], name, region))

    # Static keys also go through a provider, because obstore would mix its configuration with a stray AWS_SESSION_TOKEN.
    keys = _read_keys(profile)
    static_provider = keys.copy if keys else None  # a function that returns the keys
    return AwsSettings(config, ca_bundle, static_provider)


def _get_variable(*names: str) -> str:
    """Return the first of these environment variables that is not empty, or an empty string."""
    for name in names:
        if os.environ.get(name):
            return os.environ[name]
    return ""


def _get_setting(profile: Mapping[str, str], key: str) -> str:
    """Return a setting from its environment variable ``AWS_<KEY>``, or else from the profile."""
    return _get_variable(f"AWS_{key.upper()}") or profile.get(key, "")


def _is_enabled(profile: Mapping[str, str], key: str) -> bool:
    return _get_setting(profile, key).lower() == "true"


def _configure_endpoint(
    bucket: str, region: str, profile: Mapping[str, str], services: Mapping[str, str]
) -> dict[str, Any]:
    """Return the entries of obstore's configuration that give the bucket's address."""
    custom_endpoint = (
        _get_variable("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
        or _read_nested(services.get("s3", "")).get("endpoint_url")
        or profile.get("endpoint_url", "")
    )
    uses_aws = not custom_endpoint or _is_enabled(profile, "ignore_configured_endpoint_urls")
    endpoint = _build_aws_endpoint(region, profile) if uses_aws else custom_endpoint
    _check_endpoint(endpoint)
    endpoint = endpoint.rstrip("/")

    # FIPS endpoints have no path-style addressing.
    uses_fips = uses_aws and _is_enabled(profile, "use_fips_endpoint")
    if uses_fips or _read_nested(profile.get("s3", "")).get("addressing_style") == "virtual":
        return {"endpoint": endpoint.replace("://", f"://{bucket}.", 1), "virtual_hosted_style_request": True}

    # These variables are obstore's own, and it builds the address from them.
    if uses_aws and _get_variable("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "AWS_S3_EXPRESS"):
        return {}
    return {"endpoint": endpoint}


def _build_aws_endpoint(region: str, profile: Mapping[str, str]) -> str:
    fips = "-fips" if _is_enabled(profile, "use_fips_endpoint") else ""
    dual_stack = ".dualstack" if _is_enabled(profile, "use_dualstack_endpoint") else ""
    domain = "amazonaws.com.cn" if region.startswith("cn-") else "amazonaws.com"
    return f"https://s3{fips}{dual_stack}.{region}.{domain}"


def _check_endpoint(endpoint: str) -> None:
    try:
        check_url(endpoint)
    except ConfigError:
        raise ConfigError("the S3 endpoint or region in AWS's settings is invalid; use http[s]://host[:port]") from None

    if "@" in endpoint or "?" in endpoint:
        raise ConfigError("the S3 endpoint must not contain credentials or a query; set AWS_ACCESS_KEY_ID instead")


def _read_keys(profile: Mapping[str, str]) -> dict[str, Any]:
    """Return static keys, all from one source; none if the machine's role is to be used."""
    variables = {key: _get_variable(key.upper()) for key in _KEYS}
    for key, value in variables.items():
        if not value.isprintable():
            raise ConfigError(f"{key.upper()} contains a newline or another non-printable character; remove it")

    if variables["aws_access_key_id"]:
        return _to_credentials(variables, spell=str.upper)

    # A web identity token in the environment takes precedence over the profile.
    if profile.get("aws_access_key_id") and not _get_variable("AWS_WEB_IDENTITY_TOKEN_FILE"):
        return _to_credentials(profile, spell=str.lower)

    if _get_variable("AWS_EC2_METADATA_DISABLED").lower() == "true" and not _get_variable(*_ROLE_VARIABLES):
        raise ConfigError(
            "there are no AWS credentials, and AWS_EC2_METADATA_DISABLED rules out the instance's role; "
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
        )

    return {}


def _to_credentials(source: Mapping[str, str], spell: Callable[[str], str]) -> dict[str, Any]:
    """Return a source's keys in obstore's form. ``spell`` gives a setting's name as that source writes it."""
    if not source.get("aws_secret_access_key"):
        raise ConfigError(f"{spell('aws_access_key_id')} is set, but {spell('aws_secret_access_key')} is not")
    if not all(source.get(key, "").isprintable() for key in _KEYS):
        raise ConfigError("a key in the AWS profile spans several lines; remove the indentation after it")

    return {
        "access_key_id": source["aws_access_key_id"],
        "secret_access_key": source["aws_secret_access_key"],
        "token": source.get("aws_session_token") or None,
        "expires_at": None,
    }


def _make_provider(setting: str, profile: str, region: str) -> Callable[[], dict[str, Any]]:
    """Return a function that gets current credentials from botocore. ``setting`` is the one that needs it, for errors."""
    try:
        from botocore.session import Session
    except ImportError:
        raise MissingExtra(f"{setting} in the AWS profile {profile or 'default'!r}", "site") from None

    logging.getLogger("botocore.credentials").disabled = True  # it logs the errors that provide() hides
    session = Session(profile=profile or None)
    session.set_config_variable("region", region)

    def provide() -> dict[str, Any]:
        try:
            keys = session.get_credentials().get_frozen_credentials()
        except Exception as error:  # botocore passes on the errors of parsers and of the credential process
            raise Unavailable(
                f"{setting} in the AWS profile {profile or 'default'!r} gave no credentials: "
                f"{_name_error(error)}; for details run: aws sts get-caller-identity"
            ) from None

        # botocore caches and refreshes, so obstore may ask again soon.
        expires_at = datetime.now(UTC) + timedelta(minutes=1)
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            "expires_at": expires_at,
        }

    return provide


def _name_error(error: Exception) -> str:
    """Return AWS's code for an error, or else its class. Its text may quote a process's output or a proxy's password."""
    response = getattr(error, "response", None)
    code = ""
    if isinstance(response, dict):
        code = re.sub(r"\W", "", str(response.get("Error", {}).get("Code")))
    return code[:60] or type(error).__name__


def _read_profile(name: str) -> tuple[dict[str, str], Mapping[str, str]]:
    """Return a profile, merged from both files, and its ``services`` section."""
    config = _read_file("AWS_CONFIG_FILE", "config")
    credentials = _read_file("AWS_SHARED_CREDENTIALS_FILE", "credentials")
    name = name or "default"

    # The config file prefixes a section's title with "profile", which is optional only for the default one.
    titles = ("default", "profile default") if name == "default" else (f"profile {name}",)
    sections = [config[title] for title in titles if title in config]
    if name in credentials:
        sections.append(credentials[name])

    if not sections and name != "default":
        raise ConfigError(
            f"the AWS profile {name!r} is in neither ~/.aws/config nor ~/.aws/credentials; check AWS_PROFILE"
        )

    profile = {key: value for section in sections for key, value in section.items()}
    return profile, config.get(f"services {profile.get('services')}", {})


def _read_file(variable: str, file: str) -> dict[str, dict[str, str]]:
    """Return the sections of the file that ``variable`` names, by default ``~/.aws/<file>``; none if it is missing."""
    path = Path(os.path.expanduser(_get_variable(variable) or f"~/.aws/{file}"))
    parser = configparser.RawConfigParser()
    try:
        parser.read(path, encoding="utf-8-sig")
    except (configparser.Error, UnicodeDecodeError, OSError):  # the error's text may quote a key
        raise ConfigError(f"{path} is not a valid AWS configuration file") from None

    sections = {}
    for title in parser.sections():
        plain_title = " ".join(title.replace('"', "").split())
        sections[plain_title] = dict(parser[title])
    return sections


def _read_nested(value: str) -> dict[str, str]:
    """Parse the indented ``key = value`` lines under a setting such as ``s3 =``."""
    settings = {}
    for line in value.splitlines():
        key, _, text = line.partition("=")
        settings[key.strip()] = text.strip()
    return settings


def _read_ca_bundle(path: str) -> bytes:
    try:
        return Path(path).read_bytes() if path else b""
    except OSError as error:
        raise ConfigError(f"the AWS CA bundle {path} cannot be read: {error.strerror}") from None
