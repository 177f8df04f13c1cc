"""Credentials: the keys and certificates stored in a party's home.

::

    <home>/identity/            created atomically, with its contents
        authority.pem           the CA certificate
        tls.pem                 the TLS key and certificate, in one file so that they are replaced atomically
        sealing.pem             the long-term sealing keys
        hub.json                the hub's addresses, and the serial number of the party's invitation
        pins.json               the pinned keys of its peers

The files have mode 0600 and the folder 0700.
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, final

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from hansa.core.platforms import retry_while_in_use
from hansa.deployment.identity.certificates import BACKDATE, Certificate, read_anchor, read_undated
from hansa.deployment.identity.files import naming_files, private_folder, read_private, write_private
from hansa.deployment.identity.key_pinning import Pins
from hansa.deployment.identity.keys import SealingKeys, pem_blocks, private_pem, public_der, tls_key_from_pem
from hansa.deployment.identity.names import Identity
from hansa.deployment.identity.oidc_users import OidcUser
from hansa.deployment.process.address import DEFAULT_ROUTE, Route
from hansa.deployment.process.disk import sync
from hansa.deployment.process.formats import MARKER_FILE, read_folder_format, require_folder_format
from hansa.errors import IdentityError, StoreError

_FOLDER = "identity"
_AUTHORITY_FILE = "authority.pem"
_TLS_FILE = "tls.pem"
_SEALING_FILE = "sealing.pem"
_HUB_FILE = "hub.json"
_PINS_FILE = "pins.json"
HOME_FORMAT: Final = "hansa.home/1"
"""The content of ``identity/format``: the version of a home's layout, and of its JSON and text files."""
NODE_HOME_FORMAT: Final = "hansa.home/3"
"""The format of a node's home. Its ``node.toml`` has the defaults of ``Policy`` for all that it omits."""
_RENEW_AT: Final = 2 / 3
"""The share of its lifetime after which a certificate is renewed."""


def find_renewal_time(certificate: Certificate) -> float:
    """Return the POSIX time from which a certificate is due for renewal."""
    issued = certificate.not_before + BACKDATE
    return issued + _RENEW_AT * (certificate.not_after - issued)


@final
@dataclass(frozen=True)
class Credentials:
    """A party's credentials. Immutable: renewal returns a new instance.

    Guarantees: the CA issued the certificate for this TLS key and these sealing keys.

    Args:
        home: the party's home.
        authority_pem: the CA certificate.
        certificate: the party's certificate.
        tls_key_pem: the private TLS key, as PEM.
        sealing: the private sealing keys.
        addresses: the hub's addresses, as ``host:port`` or ``wss://`` URLs; empty for the hub itself.
        invitation: hex serial number of the invitation that the party last enrolled with; empty if it used none.
        member: PEM certificate of the member on whose behalf an operator's console acts, with only that member's
            permissions; empty when the party acts for itself.
        user: likewise, the single sign-on user on whose behalf it acts.
        route: the proxy and CA settings with which the party reaches hubs and peers. They are not stored here.
    """

    home: Path
    authority_pem: bytes
    certificate: Certificate
    tls_key_pem: bytes = field(repr=False)
    sealing: SealingKeys
    addresses: tuple[str, ...]
    invitation: str = ""
    member: str = ""
    route: Route = field(default=DEFAULT_ROUTE, kw_only=True)
    user: OidcUser | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        _require_matching_keys(self.certificate, self.tls_key_pem, self.sealing)

    @property
    def identity(self) -> Identity:
        """The party's identity."""
        return self.certificate.identity

    @property
    def is_user(self) -> bool:
        """Whether the party is an operator, a submitter or an observer, and so has no daemon that renews its certificate."""
        return self.identity.kind in ("operator", "submitter", "observer")

    @property
    def pins_file(self) -> Path:
        """The file of this party's pinned keys."""
        return get_pins_file(self.home)

    def pins(self) -> Pins:
        """Open this party's store of pinned keys. Call it only once."""
        return Pins(self.pins_file)

    @staticmethod
    def save_new(
        home: Path,
        authority_pem: bytes,
        certificate_pem: bytes,
        tls_key: ec.EllipticCurvePrivateKey,
        sealing: SealingKeys,
        addresses: Sequence[str],
        now: float,
        invitation: str = "",
    ) -> Credentials:
        """Write a new identity to ``home`` atomically: after a crash, :meth:`load` finds all of it or nothing.

        Raises:
            IdentityError: the keys and certificates do not match, or the home already has an identity.
            StoreError: the write failed.
        """
        certificate = read_undated(certificate_pem, authority_pem)
        certificate.require_valid(now)
        key_pem = private_pem(tls_key)
        authority_pem = read_anchor(authority_pem).pem
        credentials = Credentials(
            home=home,
            authority_pem=authority_pem,
            certificate=certificate,
            tls_key_pem=key_pem,
            sealing=sealing,
            addresses=tuple(addresses),
            invitation=invitation,
        )
        is_node = certificate.identity.kind == "node"
        home_format = NODE_HOME_FORMAT if is_node else HOME_FORMAT
        contents = {
            MARKER_FILE: f"{home_format}\n".encode(),
            _AUTHORITY_FILE: authority_pem,
            _TLS_FILE: key_pem + certificate.pem,
            _SEALING_FILE: sealing.pem,
            _HUB_FILE: msgspec.json.encode(_Hub(credentials.addresses, invitation)),
        }
        if has_identity(home):
            raise IdentityError(f"{home} already has an identity; use another home, or move {home / _FOLDER} away")

        staging = private_folder(home) / f".{_FOLDER}.{secrets.token_hex(8)}"
        try:
            for name, data in contents.items():
                write_private(private_folder(staging) / name, data)
            retry_while_in_use(lambda: staging.rename(home / _FOLDER))
            sync(home)
        except OSError as error:
            raise StoreError(f"the identity in {home} cannot be written: {error.strerror}") from error
        finally:
            shutil.rmtree(staging, ignore_errors=True)

        return credentials

    @staticmethod
    def load(home: Path, now: float, *, even_expired: bool = False) -> Credentials:
        """Load the credentials in ``home``.

        Args:
            home: the party's home.
            now: POSIX seconds.
            even_expired: accept a certificate that is not valid at ``now``. For read-only callers, and for a hub that
                reissues its own certificate after a long outage.

        Raises:
            IdentityError: the credentials are missing, readable by other users, inconsistent or not valid at ``now``.
            StoreError: a file is corrupt.
        """
        folder = home / _FOLDER
        require_folder_format(folder, NODE_HOME_FORMAT)
        authority_pem = read_private(folder / _AUTHORITY_FILE)
        tls = read_private(folder / _TLS_FILE)
        sealing_pem = read_private(folder / _SEALING_FILE)
        with naming_files(folder / _SEALING_FILE):
            sealing = SealingKeys.from_pem(sealing_pem)
        hub = read_hub_file(home, _Hub)

        with naming_files(folder / _TLS_FILE, folder / _AUTHORITY_FILE):
            certificates = b"".join(block for label, block in pem_blocks(tls) if label == "CERTIFICATE")
            certificate = read_undated(certificates, authority_pem)
        if not even_expired:
            certificate.require_valid(now)

        with naming_files(folder / _TLS_FILE, folder / _SEALING_FILE):
            return Credentials(
                home=home,
                authority_pem=authority_pem,
                certificate=certificate,
                tls_key_pem=private_pem(tls_key_from_pem(tls)),
                sealing=sealing,
                addresses=hub.addresses,
                invitation=hub.invitation,
            )

    def renew_at(self) -> float:
        """Return the renewal time in POSIX seconds: two thirds of the way from issuance to expiry."""
        return find_renewal_time(self.certificate)

    def renew_due(self, now: float) -> bool:
        """Return whether the certificate should be renewed.

        A certificate that is not yet valid is also due, since it was issued while a clock was wrong.
        """
        return now < self.certificate.not_before or now >= self.renew_at()

    def reload_if_due(self, now: float) -> Credentials:
        """Return a user's credentials with the certificate that has replaced a due one in its home, or else ``self``."""
        if not self.is_user or not self.renew_due(now):
            return self

        try:
            stored = Credentials.load(self.home, now)
        except IdentityError, StoreError:  # the certificate in memory may still be valid
            return self

        is_same_member = stored.identity == self.identity and stored.sealing.public.same_as(self.sealing.public)
        if not is_same_member or stored.certificate.serial == self.certificate.serial:
            return self
        return replace(self, certificate=stored.certificate, tls_key_pem=stored.tls_key_pem)

    def is_writable(self) -> bool:
        """Return whether this process may store a renewed certificate."""
        return os.access(self.home / _FOLDER, os.W_OK)

    def replace_certificate(self, pem: bytes, new_key: ec.EllipticCurvePrivateKey, now: float) -> Credentials:
        """Persist a renewed certificate and return the updated credentials.

        Guarantees: the key and the certificate are replaced together, even across a crash.

        Raises:
            IdentityError: the certificate is invalid, or is for a different identity or keys; nothing was changed.
            StoreError: the write failed; nothing was changed.
        """
        certificate = read_undated(pem, self.authority_pem)
        certificate.require_valid(now)
        if certificate.identity != self.identity:
            raise IdentityError(
                f"identity mismatch: {self.identity} received the certificate of {certificate.identity}"
            )

        renewed = replace(self, certificate=certificate, tls_key_pem=private_pem(new_key))
        write_private(self.home / _FOLDER / _TLS_FILE, renewed.tls_key_pem + certificate.pem, replace=True)
        return renewed

    def joined_by(self, invitation: str) -> Credentials:
        """Persist the serial number of a new invitation and return the updated credentials.

        Raises:
            StoreError: the write failed; nothing was changed.
        """
        hub = read_hub_file(self.home, dict[str, Any]) | {"addresses": self.addresses, "invitation": invitation}
        write_private(self.home / _FOLDER / _HUB_FILE, msgspec.json.encode(hub), replace=True)
        return replace(self, invitation=invitation)


def get_pins_file(home: Path) -> Path:
    """Return the file of a home's pinned keys."""
    return home / _FOLDER / _PINS_FILE


def has_identity(home: Path) -> bool:
    """Return whether ``home`` has an identity, usable or not."""
    return os.path.lexists(home / _FOLDER)


def mark_home(home: Path) -> None:
    """Write the first version's marker into a home that has none, which says the same as none."""
    if not (home / _FOLDER / MARKER_FILE).exists():
        write_home_format(home, HOME_FORMAT)


def read_home_format(home: Path) -> str:
    """Return the format marker of a home."""
    return read_folder_format(home / _FOLDER) or HOME_FORMAT


def write_home_format(home: Path, home_format: str) -> None:
    """Replace the format marker of a home."""
    write_private(home / _FOLDER / MARKER_FILE, f"{home_format}\n".encode(), replace=True)


class _Hub(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of ``hub.json``, with the fields of :class:`Credentials`."""

    addresses: tuple[str, ...]
    invitation: str = ""


def read_hub_file[T](home: Path, kind: type[T]) -> T:
    """Read ``hub.json`` as the type ``kind``.

    Raises:
        IdentityError, StoreError: the file is missing or damaged.
    """
    file = home / _FOLDER / _HUB_FILE
    try:
        return msgspec.json.decode(read_private(file), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StoreError(f"{file} is damaged ({error}); restore it from its backup") from None


def _require_matching_keys(certificate: Certificate, tls_key_pem: bytes, sealing: SealingKeys) -> None:
    who = certificate.identity
    if public_der(tls_key_from_pem(tls_key_pem).public_key()) != certificate.tls:
        raise IdentityError(f"the certificate of {who} does not match its TLS key")
    if certificate.sealing is None or not sealing.public.same_as(certificate.sealing):
        raise IdentityError(f"the certificate of {who} does not match its sealing keys")
