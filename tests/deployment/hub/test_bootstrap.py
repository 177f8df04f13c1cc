"""Concurrent and interrupted bootstraps create exactly one federation."""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from bench.deployment.postgresql import Cluster
from hansa.deployment import daemon
from hansa.deployment.hub import bootstrap
from hansa.deployment.hub.bootstrap import create, lock_bootstrap
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.machine.settings import HubSettings, Store
from hansa.deployment.store import Database, MemberTable
from hansa.errors import IdentityError, StoreError


def test_concurrent_bootstraps_in_one_home_create_one_federation(tmp_path: Path) -> None:
    home, created = tmp_path / "hub", list[bool]()

    def start() -> None:
        created.append(daemon.found_federation(home, "hearts", "ada", HubSettings()))

    with lock_bootstrap(home):  # so that every thread's first check finds no federation
        threads = [threading.Thread(target=start) for _ in range(3)]
        for thread in threads:
            thread.start()
    for thread in threads:
        thread.join()
    assert sorted(created) == [False, False, True]
    operator = Credentials.load(home / "operator", time.time())
    assert operator.authority_pem == Credentials.load(home, time.time()).authority_pem


@pytest.mark.parametrize("saved", [0, 1])
def test_interrupted_bootstrap_is_completed_by_next_start(
    saved: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The crash happens before or after the operator's credentials are written."""
    save, calls = Credentials.save_new, list[Path]()

    def save_or_crash(home: Path, *rest: Any) -> Credentials:
        calls.append(home)
        if len(calls) > saved:
            raise KeyboardInterrupt
        return save(home, *rest)

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(Credentials, "save_new", save_or_crash)
        daemon.found_federation(tmp_path, "hearts", "ada", HubSettings())
    with pytest.raises(IdentityError, match="interrupted bootstrap of federation 'hearts'"):
        daemon.found_federation(tmp_path, "lungs", "ada", HubSettings())
    assert daemon.found_federation(tmp_path, "hearts", "ada", HubSettings())
    operator = Credentials.load(tmp_path / "operator", time.time())
    with contextlib.closing(Database(tmp_path / "hub.db")) as database:
        assert MemberTable(database).is_founder("ada", operator.sealing.public.fingerprint)
        assert MemberTable(database).is_valid(operator.certificate.serial)


@pytest.mark.slow
def test_bootstrap_on_claimed_database_fails_and_can_be_retried(
    postgresql: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = HubSettings(store=Store(postgresql.fresh()))
    create(tmp_path / "first", "hearts", "ada", settings, time.time())
    with pytest.raises(StoreError, match=r"another federation.*shared file system"):
        create(tmp_path / "second", "hearts", "ada", settings, time.time())
    # Simulate the race in which both hubs saw an empty database.
    monkeypatch.setattr(bootstrap, "require_vacant", lambda *_: None)
    with pytest.raises(StoreError, match=r"another federation.*shared file system"):
        create(tmp_path / "second", "hearts", "ada", settings, time.time())
    create(tmp_path / "second", "hearts", "ada", HubSettings(store=Store(postgresql.fresh())), time.time())
    assert has_identity(tmp_path / "second")


@pytest.mark.slow
def test_concurrent_bootstraps_on_one_database_create_one_federation(postgresql: Cluster, tmp_path: Path) -> None:
    settings, errors = HubSettings(store=Store(postgresql.fresh())), list[str]()

    def start(home: Path) -> None:
        try:
            create(home, "hearts", "ada", settings, time.time())
        except StoreError as error:
            errors.append(str(error))

    homes = [tmp_path / name for name in "ab"]
    threads = [threading.Thread(target=start, args=(home,)) for home in homes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(map(has_identity, homes)) == 1
    assert len(errors) == 1 and "holds another federation" in errors[0]
    assert not [path for home in homes if home.exists() and not has_identity(home) for path in home.iterdir()]
