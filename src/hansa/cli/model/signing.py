"""``hansa export --key`` and ``--home``, and ``hansa model verify``: signatures of exported files."""

from __future__ import annotations

from pathlib import Path

from hansa.artifacts.saved_run import SavedRun
from hansa.cli.home import home_of
from hansa.cli.model.encryption import read_key_pair
from hansa.cli.output import emit, show
from hansa.core.escaping import printable
from hansa.errors import ConfigError
from hansa.export.protection.signed_manifest import PublicKeys
from hansa.export.signature import Signer, sign_export, verify_export, verify_member_export

_KEY_SIGNER = "exporter"
_MEMBER_SCHEME = "hansa://"


def sign(run: SavedRun, file: Path, key: Path | None, home: Path | None) -> Path:
    """Sign an exported file with a standalone key, or with a federation member's identity."""
    if key is not None and home is not None:
        raise ConfigError("--key and --home are mutually exclusive: an export has one signer")
    if key is not None:
        return sign_export(run, file, Signer(_KEY_SIGNER, read_key_pair(key).signing))

    home = home_of(home, "hansa export --home")
    from hansa.deployment.client import credentials_at

    credentials = credentials_at(home)
    return sign_export(
        run, file, Signer(credentials.identity.uri, credentials.sealing.sign, credentials.certificate.pem)
    )


def verify_signature(file: Path, signer: str, home: Path | None, json: bool) -> None:
    """Verify an exported file's signature, and print the model and plan that it came from."""
    if signer.startswith(_MEMBER_SCHEME):
        home = home_of(home, "hansa model verify")
        from hansa.deployment.client import credentials_at

        statement = verify_member_export(file, signer, credentials_at(home).authority_pem)
    elif home is not None:
        raise ConfigError(f"--home applies only if --from is a member's URI, which begins with {_MEMBER_SCHEME}")
    else:
        statement = verify_export(file, _KEY_SIGNER, PublicKeys.parse(signer).sign)
    if json:
        emit({name: statement.get(name, "") for name in ("file", "sha256", "model", "plan")})
    else:
        show(f"{file} has a valid signature\n  name   {printable(statement.get('file', ''))}")
        show(f"  model  {printable(statement.get('model', ''))}")
        show(f"  plan   {printable(statement.get('plan', ''))}")
