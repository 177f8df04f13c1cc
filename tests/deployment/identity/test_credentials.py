"""Credentials and enrolment: keys and certificates stay consistent across any crash."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from hansa.deployment.identity.authority import DAY, Authority
from hansa.deployment.identity.certificates import read
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.enrolment import Enrolment
from hansa.deployment.identity.files import write_private
from hansa.deployment.identity.invitation import Invitation, make_invitation, read_invitation
from hansa.deployment.identity.keys import SealingKeys, make_tls_key, private_pem
from hansa.deployment.identity.names import Identity
from hansa.errors import HansaError, IdentityError, StoreError

HUB = ("hub.example.org:8443",)


class Killed(BaseException):
    """Simulates SIGKILL: no later file system call succeeds, including cleanup."""


@contextmanager
def killed_after(calls: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Allow ``calls`` file system calls, then raise :class:`Killed` from every later one."""
    remaining = [calls]

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if remaining[0] == 0:
                raise Killed
            remaining[0] -= 1
            return real(*arguments, **options)

        return call

    with monkeypatch.context() as patch:
        for name in ("open", "fsync", "replace", "link", "rename", "unlink", "mkdir", "rmdir"):
            patch.setattr(os, name, wrap(getattr(os, name)))
        patch.setattr(shutil, "rmtree", wrap(shutil.rmtree))
        yield


def issue_new(
    authority: Authority, now: float, name: str = "hospital-a", **options: Any
) -> tuple[bytes, Any, SealingKeys]:
    key, sealing = make_tls_key(), SealingKeys.make()
    request = read_request(make_request(name, key, sealing))
    return authority.issue_member(request, "node", name, now, **options), key, sealing


def issue_renewal(authority: Authority, credentials: Credentials, now: float) -> tuple[bytes, Any]:
    key, name = make_tls_key(), credentials.identity.name
    request = read_request(make_request(name, key, credentials.sealing))
    return authority.issue_member(request, "node", name, now), key


@pytest.fixture
def party(authority: Authority, home: Path, now: float) -> Credentials:
    pem, key, sealing = issue_new(authority, now)
    return Credentials.save_new(home, authority.certificate_pem, pem, key, sealing, HUB, now)


def same_credentials(first: Credentials, second: Credentials) -> bool:
    return (
        first.certificate == second.certificate
        and first.tls_key_pem == second.tls_key_pem
        and first.sealing.public == second.sealing.public
        and first.addresses == second.addresses
        and first.authority_pem == second.authority_pem
    )


def test_saved_credentials_load(party: Credentials, home: Path, now: float) -> None:
    loaded = Credentials.load(home, now)
    assert same_credentials(loaded, party) and loaded.identity == Identity("hearts", "node", "hospital-a")
    assert loaded.addresses == HUB and not (home / "identity" / "pins.json").exists()


def test_all_files_are_owner_only(party: Credentials, home: Path) -> None:
    party.pins().pin("hospital-b", SealingKeys.make().public)
    for path in home.rglob("*"):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path
    assert {path.name for path in home.iterdir()} == {"identity"}


def test_repr_hides_private_keys(party: Credentials) -> None:
    assert "PRIVATE" not in repr(party)


@pytest.mark.parametrize("name", ["tls.pem", "sealing.pem", "authority.pem", "hub.json"])
@pytest.mark.parametrize("bits", [0o644, 0o660])
def test_loose_permissions_are_rejected(party: Credentials, home: Path, now: float, name: str, bits: int) -> None:
    (home / "identity" / name).chmod(bits)
    with pytest.raises(IdentityError, match=f"{name}.*{bits:04o}"):
        Credentials.load(home, now)


@pytest.mark.parametrize("name", ["tls.pem", "sealing.pem", "authority.pem", "hub.json"])
@pytest.mark.parametrize("content", [b"", b"x", b"\0" * 5000, b"{}", None])
def test_corrupt_or_missing_file_is_rejected(
    party: Credentials, home: Path, now: float, name: str, content: bytes | None
) -> None:
    path = home / "identity" / name
    path.unlink() if content is None else path.write_bytes(content)
    with pytest.raises(HansaError):
        Credentials.load(home, now)


def test_empty_home_has_no_identity(home: Path, now: float) -> None:
    with pytest.raises(IdentityError, match="does not exist"):
        Credentials.load(home, now)
    assert not has_identity(home)


def test_mismatched_keys_are_not_saved(authority: Authority, home: Path, now: float) -> None:
    first, second = issue_new(authority, now), issue_new(authority, now)
    ca_pem = authority.certificate_pem
    for pem, key, sealing in ((first[0], second[1], first[2]), (first[0], first[1], second[2])):
        with pytest.raises(IdentityError, match="does not match its"):
            Credentials.save_new(home, ca_pem, pem, key, sealing, HUB, now)
    assert not has_identity(home)


def test_swapped_key_files_are_detected(
    party: Credentials, authority: Authority, home: Path, tmp_path: Path, now: float
) -> None:
    pem, key, sealing = issue_new(authority, now)
    Credentials.save_new(tmp_path / "other", authority.certificate_pem, pem, key, sealing, HUB, now)
    for name in ("tls.pem", "sealing.pem"):
        path = home / "identity" / name
        original = path.read_bytes()
        write_private(path, (tmp_path / "other" / "identity" / name).read_bytes(), replace=True)
        with pytest.raises(IdentityError, match="does not match its sealing keys"):
            Credentials.load(home, now)
        write_private(path, original, replace=True)


def test_swapped_ca_certificate_is_detected(party: Credentials, impostor: Authority, home: Path, now: float) -> None:
    write_private(home / "identity" / "authority.pem", impostor.certificate_pem, replace=True)
    with pytest.raises(IdentityError, match="not issued by the CA"):
        Credentials.load(home, now)


def test_invitation_cannot_be_saved_as_credentials(authority: Authority, home: Path, now: float) -> None:
    key, pem = authority.issue_invitation("node", "hospital-a", now)
    with pytest.raises(IdentityError, match="sealing"):
        Credentials.save_new(home, authority.certificate_pem, pem, key, SealingKeys.make(), HUB, now)


def test_expired_certificate_is_not_saved_or_loaded(
    party: Credentials, authority: Authority, home: Path, now: float
) -> None:
    later = now + 8 * DAY
    with pytest.raises(IdentityError, match="expired on"):
        Credentials.load(home, later)
    assert same_credentials(Credentials.load(home, later, even_expired=True), party)
    pem, key, sealing = issue_new(authority, now)
    with pytest.raises(IdentityError, match="expired on"):
        Credentials.save_new(home / "x", authority.certificate_pem, pem, key, sealing, HUB, later)


def test_existing_identity_is_not_overwritten(party: Credentials, authority: Authority, home: Path, now: float) -> None:
    pem, key, sealing = issue_new(authority, now, "hospital-b")
    with pytest.raises(IdentityError, match="already has an identity"):
        Credentials.save_new(home, authority.certificate_pem, pem, key, sealing, HUB, now)
    assert same_credentials(Credentials.load(home, now), party)


def test_renewal_is_due_at_two_thirds(party: Credentials, now: float) -> None:
    due = now + 7 * DAY * 2 / 3
    assert not party.renew_due(now) and not party.renew_due(due - 1) and party.renew_due(due + 1)
    assert party.renew_due(now + 30 * DAY)
    assert party.renew_due(now - 1 * DAY), "a certificate that is not yet valid is due for renewal"


def test_renewal_replaces_key_and_certificate(party: Credentials, authority: Authority, home: Path, now: float) -> None:
    pem, key = issue_renewal(authority, party, now + 5 * DAY)
    new = party.replace_certificate(pem, key, now + 5 * DAY)
    assert new.certificate.not_after == now + 12 * DAY and new.certificate.serial != party.certificate.serial
    assert new.tls_key_pem == private_pem(key) and new.sealing is party.sealing
    assert same_credentials(Credentials.load(home, now + 9 * DAY), new)


def test_invalid_renewal_changes_nothing(
    party: Credentials, authority: Authority, impostor: Authority, home: Path, now: float
) -> None:
    pem, key = issue_renewal(authority, party, now)
    invalid = [
        (pem, make_tls_key()),
        issue_renewal(impostor, party, now),
        issue_new(authority, now)[:2],
        issue_new(authority, now, "hospital-b")[:2],
        (authority.certificate_pem, key),
        (b"", key),
        (pem[:-40], key),
        (
            authority.issue_member(
                read_request(make_request("hospital-a", key, party.sealing)), "operator", "hospital-a", now
            ),
            key,
        ),
        issue_renewal(authority, party, now + 30 * DAY),
    ]
    for other, other_key in invalid:
        with pytest.raises(IdentityError):
            party.replace_certificate(other, other_key, now)
        assert same_credentials(Credentials.load(home, now), party)


def test_full_disk_keeps_old_key_pair(
    party: Credentials, authority: Authority, home: Path, now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    pem, key = issue_renewal(authority, party, now)

    def fail_fsync(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail_fsync)
        with pytest.raises(StoreError):
            party.replace_certificate(pem, key, now)
    assert same_credentials(Credentials.load(home, now), party)
    assert {path.name for path in (home / "identity").iterdir()} - {"format"} == {
        "authority.pem",
        "tls.pem",
        "sealing.pem",
        "hub.json",
    }


def test_renewal_is_crash_atomic(
    party: Credentials, authority: Authority, home: Path, now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Crash before each file system call in turn; the stored pair is always the old or the new one."""
    pem, key = issue_renewal(authority, party, now)
    old_seen = new_seen = False
    for calls in range(100):
        try:
            with killed_after(calls, monkeypatch):
                new = party.replace_certificate(pem, key, now)
            break
        except Killed:
            loaded = Credentials.load(home, now)
            old_seen |= loaded.certificate == party.certificate
            new_seen |= loaded.certificate != party.certificate
            assert loaded.certificate in (party.certificate, read(pem, authority.certificate_pem, now))
    else:
        pytest.fail("the renewal never ended")
    assert old_seen and new_seen and same_credentials(Credentials.load(home, now), new)


def test_first_save_is_crash_atomic(
    authority: Authority, home: Path, now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    pem, key, sealing = issue_new(authority, now)

    def save() -> Credentials:
        return Credentials.save_new(home, authority.certificate_pem, pem, key, sealing, HUB, now)

    none_seen = all_seen = False
    for calls in range(200):
        shutil.rmtree(home, ignore_errors=True)
        try:
            with killed_after(calls, monkeypatch):
                credentials = save()
            break
        except Killed:
            if has_identity(home):
                all_seen = Credentials.load(home, now).certificate.pem == pem
                assert all_seen
            else:
                none_seen = True
                assert save().certificate.pem == pem
    else:
        pytest.fail("the save never ended")
    assert none_seen and all_seen and same_credentials(Credentials.load(home, now), credentials)


# Enrolment.


@pytest.fixture
def invitation(authority: Authority, now: float) -> Invitation:
    return read_invitation(make_invitation(authority, HUB, "node", "hospital-a", now)[0])


def issue_for_enrolment(authority: Authority, enrolment: Enrolment, now: float, kind: Any = "node") -> bytes:
    request = read_request(enrolment.request())
    return authority.issue_member(request, kind, request.name, now)


def test_enrolment_creates_credentials(authority: Authority, home: Path, invitation: Invitation, now: float) -> None:
    enrolment = Enrolment.begin(home, invitation, now)
    credentials = enrolment.finish(issue_for_enrolment(authority, enrolment, now), now)
    assert credentials.identity == Identity("hearts", "node", "hospital-a") and same_credentials(
        Credentials.load(home, now), credentials
    )
    assert [path.name for path in home.iterdir()] == ["identity"]


def test_first_enrolment_closes_a_home_that_was_made_by_hand(home: Path, invitation: Invitation, now: float) -> None:
    home.mkdir(exist_ok=True)
    home.chmod(0o755)
    Enrolment.begin(home, invitation, now)
    assert stat.S_IMODE(home.stat().st_mode) == 0o700


def test_enrolment_retry_reuses_keys(authority: Authority, home: Path, invitation: Invitation, now: float) -> None:
    """A retry sends the same CSR fingerprint, so the hub can return the same certificate."""
    first = Enrolment.begin(home, invitation, now)
    pem = issue_for_enrolment(authority, first, now)
    retry = Enrolment.begin(home, invitation, now + 60)
    assert read_request(retry.request()).fingerprint == read_request(first.request()).fingerprint
    assert retry.finish(pem, now + 60).certificate.pem == pem


def test_keys_are_persisted_before_csr_is_sent(
    home: Path, invitation: Invitation, now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    fingerprints: set[str] = set()
    for calls in range(100):
        try:
            with killed_after(calls, monkeypatch):
                fingerprints.add(read_request(Enrolment.begin(home, invitation, now).request()).fingerprint)
            break
        except Killed:
            continue
    fingerprints.add(read_request(Enrolment.begin(home, invitation, now).request()).fingerprint)
    assert len(fingerprints) == 1


def test_enrolment_can_finish_after_crash(
    authority: Authority, home: Path, invitation: Invitation, now: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    pem = issue_for_enrolment(authority, Enrolment.begin(home, invitation, now), now)
    for calls in range(200):
        try:
            with killed_after(calls, monkeypatch):
                Enrolment.begin(home, invitation, now).finish(pem, now)
            break
        except Killed:
            continue
    else:
        pytest.fail("the enrolment never ended")
    assert Credentials.load(home, now).certificate.pem == pem


def test_each_invitation_gets_fresh_keys(authority: Authority, home: Path, invitation: Invitation, now: float) -> None:
    other = read_invitation(make_invitation(authority, HUB, "node", "hospital-a", now)[0])
    first, second = Enrolment.begin(home, invitation, now), Enrolment.begin(home, other, now)
    assert read_request(first.request()).fingerprint != read_request(second.request()).fingerprint


def test_reenrolment_keeps_sealing_keys(authority: Authority, home: Path, now: float) -> None:
    pem, key, sealing = issue_new(authority, now)
    Credentials.save_new(home, authority.certificate_pem, pem, key, sealing, HUB, now)
    later = now + 60 * DAY
    invitation = read_invitation(make_invitation(authority, HUB, "node", "hospital-a", later)[0])
    enrolment = Enrolment.begin(home, invitation, later)
    credentials = enrolment.finish(issue_for_enrolment(authority, enrolment, later), later)
    assert credentials.sealing.public == sealing.public and credentials.tls_key_pem != private_pem(key)
    assert same_credentials(Credentials.load(home, later), credentials)


def test_enrolment_rejects_another_members_home(
    party: Credentials, authority: Authority, impostor: Authority, home: Path, now: float
) -> None:
    for issuer, kind, name in ((authority, "node", "hospital-b"), (authority, "operator", "hospital-a")):
        invitation = read_invitation(make_invitation(issuer, HUB, kind, name, now)[0])  # type: ignore[arg-type]
        with pytest.raises(IdentityError, match="use another home"):
            Enrolment.begin(home, invitation, now)
    assert same_credentials(Credentials.load(home, now), party)


def test_enrolment_rejects_impostor_ca(party: Credentials, impostor: Authority, home: Path, now: float) -> None:
    """A different CA with the same names must not get to certify this home's sealing keys."""
    invitation = read_invitation(make_invitation(impostor, HUB, "node", "hospital-a", now)[0])
    with pytest.raises(IdentityError, match="CA"):
        Enrolment.begin(home, invitation, now)
    assert same_credentials(Credentials.load(home, now), party)


def test_enrolment_rejects_expired_invitation(home: Path, invitation: Invitation, now: float) -> None:
    with pytest.raises(IdentityError, match="expired on"):
        Enrolment.begin(home, invitation, now + 2 * DAY)
    assert not home.exists()


def test_enrolment_rejects_mismatched_certificate(
    authority: Authority, impostor: Authority, home: Path, invitation: Invitation, now: float
) -> None:
    enrolment = Enrolment.begin(home, invitation, now)
    invalid = [
        issue_for_enrolment(authority, enrolment, now, "operator"),
        issue_for_enrolment(impostor, enrolment, now),
        issue_new(authority, now)[0],
        issue_new(authority, now, "hospital-b")[0],
        issue_for_enrolment(authority, enrolment, now + 30 * DAY),
        invitation.certificate.pem,
        b"",
    ]
    for pem in invalid:
        with pytest.raises(IdentityError):
            enrolment.finish(pem, now)
        assert not has_identity(home)
    enrolment.finish(issue_for_enrolment(authority, enrolment, now), now)


def test_corrupt_enrolment_file_is_rejected(home: Path, invitation: Invitation, now: float) -> None:
    Enrolment.begin(home, invitation, now)
    (path,) = home.iterdir()
    for content in (b"", b"x", private_pem(make_tls_key()), SealingKeys.make().pem):
        write_private(path, content, replace=True)
        with pytest.raises(IdentityError):
            Enrolment.begin(home, invitation, now)
