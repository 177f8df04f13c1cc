"""One flipped bit in a stored result, checkpoint, bundle or ledger entry is noticed, and rows without a digest still open."""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hansa.deployment.operations import backup, restore
from hansa.deployment.store.digests import Stored, compute_digest
from hansa.deployment.store.inspection import Inspection
from hansa.errors import HansaError, StoreError
from tests.deployment.faults import used_homes
from tests.deployment.faults.used_homes import HUB, NODE, UsedHomes
from tests.deployment.federation import drive

pytestmark = pytest.mark.slow

DATABASES = {HUB: "hub.db", NODE: "node.db"}
TRAINING_RUNS = [
    pytest.param(HUB, "small", id="row at the hub"),
    pytest.param(HUB, "private", id="file at the hub"),
    pytest.param(NODE, "small-at-node", id="row at a node"),
    pytest.param(NODE, "at-node", id="file at a node"),
]


@pytest.fixture
def homes(used: UsedHomes, tmp_path: Path) -> UsedHomes:
    return used.copy_to(tmp_path / "homes")


@contextlib.contextmanager
def editing(homes: UsedHomes, machine: str) -> Iterator[sqlite3.Connection]:
    file = homes.folder / machine / DATABASES[machine]
    with contextlib.closing(sqlite3.connect(file, isolation_level=None)) as connection:
        yield connection


def list_stored(homes: UsedHomes, machine: str, run: str) -> list[Stored]:
    with contextlib.closing(Inspection(homes.folder / machine / DATABASES[machine])) as database:
        return database.list_stored_of(run)


def flip_last_bit(content: bytes) -> bytes:
    return content[:-1] + bytes([content[-1] ^ 1])


def damage(homes: UsedHomes, machine: str, run: str, kind: str) -> str:
    """Flip a bit of a run's bundle, or of its server's result or checkpoint, and return the name of the file."""
    (stored,) = (each for each in list_stored(homes, machine, run) if each.kind == kind and each.name != NODE)
    if stored.body.inline is None:
        file = homes.folder / machine / "spool" / stored.body.blob
        file.write_bytes(flip_last_bit(file.read_bytes()))
        return file.name

    flipped = flip_last_bit(stored.body.inline)
    with editing(homes, machine) as connection:
        if kind == "bundle":
            connection.execute("UPDATE bundles SET content = ?", (flipped,))
        else:
            table = "states" if kind == "checkpoint" else "runs" if machine == HUB else "results"
            statement = f"UPDATE {table} SET inline = ? WHERE run = ? AND inline = ?"
            connection.execute(statement, (flipped, run, stored.body.inline))
    return DATABASES[machine]


def assert_doctor_blames_only(homes: UsedHomes, machine: str, run: str, file: str) -> None:
    of_run, summary = (each for each in used_homes.diagnose(homes.folder / machine) if each.verdict == "problem")
    assert of_run.about == f"run {run}"
    assert file in of_run.text
    assert summary.text.endswith(f"damaged: 1, in the runs {run}")


@pytest.mark.parametrize(("machine", "name"), [*TRAINING_RUNS, pytest.param(HUB, "bundle", id="bundle")])
def test_damaged_result_is_neither_fetched_nor_backed_up(homes: UsedHomes, machine: str, name: str) -> None:
    run = homes.runs[name]
    file = damage(homes, machine, run, "bundle" if name == "bundle" else "result")
    naming_run_and_file = f"run {run} is damaged.*{file}"

    assert_doctor_blames_only(homes, machine, run, file)

    archive = homes.folder / "backup.tar"
    with pytest.raises(StoreError, match=naming_run_and_file):
        backup.take(homes.folder / machine, archive, time.time())
    assert not archive.exists()

    async def scenario() -> None:
        async with used_homes.running(homes.folder) as fed:
            with pytest.raises(HansaError, match=naming_run_and_file):
                await used_homes.fetch(fed, machine, run)
            assert "status.json" in await used_homes.fetch(fed, machine, homes.runs["query"])

    drive(scenario())


@pytest.mark.parametrize(("machine", "name"), TRAINING_RUNS)
def test_no_run_starts_from_a_damaged_checkpoint(homes: UsedHomes, machine: str, name: str) -> None:
    run = homes.runs[name]
    file = damage(homes, machine, run, "checkpoint")

    assert_doctor_blames_only(homes, machine, run, file)

    # A restore discards the damaged state, so the backup is still good.
    (warning,) = backup.take(homes.folder / machine, homes.folder / "backup.tar", time.time()).warnings
    assert run in warning and file in warning

    restore.restore(homes.folder / "backup.tar", homes.folder / "restored", time.time())
    with contextlib.closing(Inspection(homes.folder / "restored" / DATABASES[machine])) as database:
        assert {stored.kind for stored in database.list_stored_of(run)} <= {"result", "bundle"}

    async def scenario() -> None:
        async with used_homes.running(homes.folder) as fed:
            with pytest.raises(HansaError, match=file):
                await used_homes.warm_start(fed, run, machine)
            assert "model.safetensors" in await used_homes.fetch(fed, machine, run)

    drive(scenario())


@pytest.mark.parametrize(("machine", "name"), TRAINING_RUNS)
def test_restored_machines_keep_final_states_and_signatures(
    used: UsedHomes, homes: UsedHomes, tmp_path: Path, machine: str, name: str
) -> None:
    run = homes.runs[name]
    for restored in dict.fromkeys((machine, HUB)):  # a node also keeps its states when it learns of the hub's restore
        archive = tmp_path / f"{restored}.tar"
        backup.take(homes.folder / restored, archive, time.time())
        shutil.rmtree(homes.folder / restored)
        restore.restore(archive, homes.folder / restored, time.time())

    async def fetch_model(folder: Path) -> object:
        async with used_homes.running(folder) as fed:
            files = await used_homes.fetch(fed, machine, run)
            return files["model.safetensors"], files.get("features.json")

    original = used.copy_to(tmp_path / "original")
    assert drive(fetch_model(homes.folder)) == drive(fetch_model(original.folder))

    assert "checkpoint" in {stored.kind for stored in list_stored(homes, machine, run)}
    assert list_stored(homes, machine, run) == list_stored(original, machine, run)
    assert not [finding for finding in used_homes.diagnose(homes.folder / machine) if finding.verdict == "problem"]


def test_result_that_was_replaced_with_its_digest_contradicts_the_audit_log(homes: UsedHomes) -> None:
    run = homes.runs["small"]
    damage(homes, HUB, run, "result")
    (result,) = (each for each in list_stored(homes, HUB, run) if each.kind == "result")
    with editing(homes, HUB) as connection:
        connection.execute("UPDATE runs SET digest = ? WHERE run = ?", (compute_digest(result.body), run))

    assert_doctor_blames_only(homes, HUB, run, "audit.log")


def remove_digests(homes: UsedHomes, machine: str) -> None:
    """Make a home's bodies look as a release before 0.4.0 stored them: no digest in a row, a file's name or the log."""
    home = homes.folder / machine
    with editing(homes, machine) as connection:
        for table in ("runs", "results", "states"):
            connection.execute(f"UPDATE {table} SET digest = NULL")

        for file in list((home / "spool").iterdir()):
            former_name = file.name[:32]
            file.rename(file.with_name(former_name))
            for table, column in (("runs", "blob"), ("results", "blob"), ("states", "blob"), ("blobs", "name")):
                statement = f"UPDATE {table} SET {column} = ? WHERE {column} = ?"
                connection.execute(statement, (former_name, file.name))

    for file in home.glob("audit.*"):
        file.unlink()


@pytest.mark.parametrize(("machine", "names"), [(HUB, ("small", "private")), (NODE, ("small-at-node", "at-node"))])
def test_bodies_without_a_digest_still_open(
    used: UsedHomes, homes: UsedHomes, tmp_path: Path, machine: str, names: tuple[str, ...]
) -> None:
    runs = [homes.runs[name] for name in names]
    remove_digests(homes, machine)

    findings = used_homes.diagnose(homes.folder / machine)
    assert not [finding for finding in findings if finding.verdict == "problem"]
    (unverifiable,) = (finding.text for finding in findings if "without a digest" in finding.text)
    assert all(run in unverifiable for run in runs)

    assert not backup.take(homes.folder / machine, tmp_path / "backup.tar", time.time()).warnings
    restore.restore(tmp_path / "backup.tar", tmp_path / "restored", time.time())

    async def fetch_and_train(folder: Path) -> list[object]:
        results: list[object] = []
        async with used_homes.running(folder) as fed:
            for run in runs:
                files = await used_homes.fetch(fed, machine, run)
                results += [files["model.safetensors"], await used_homes.warm_start(fed, run, machine)]
        return results

    with_digests = used.copy_to(tmp_path / "with digests")
    assert drive(fetch_and_train(homes.folder)) == drive(fetch_and_train(with_digests.folder))


async def read_budget(folder: Path) -> tuple[float, int]:
    async with used_homes.running(folder) as fed:
        return used_homes.read_budget(fed)


def halve_epsilon(expense: bytes) -> bytes:
    """Flip the lowest bit of the exponent in an encoded expense's epsilon of 1.0, which makes it 0.5."""
    return expense.replace(b"epsilon\xcb\x3f\xf0", b"epsilon\xcb\x3f\xe0")


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE expenses SET expense = halve_epsilon(expense)",
        "UPDATE expenses SET answers = answers & ~1",
        "UPDATE expenses SET data = 'irir'",
        "UPDATE questions SET data = 'irir'",
    ],
)
def test_flipped_bit_in_the_ledger_refunds_nothing(
    used: UsedHomes, homes: UsedHomes, tmp_path: Path, statement: str
) -> None:
    with editing(homes, NODE) as connection:
        rows_before = list(connection.iterdump())
        connection.create_function("halve_epsilon", 1, halve_epsilon)
        connection.execute(statement)
        assert list(connection.iterdump()) != rows_before

    intact = used.copy_to(tmp_path / "intact")
    assert drive(read_budget(homes.folder)) == drive(read_budget(intact.folder))
    assert b"ledger-repaired" not in (intact.folder / NODE / "audit.log").read_bytes()


@pytest.mark.parametrize(("table", "column"), [("expenses", "expense"), ("questions", "answered")])
def test_unreadable_ledger_entry_names_the_database(homes: UsedHomes, table: str, column: str) -> None:
    with editing(homes, NODE) as connection:
        connection.execute(f"UPDATE {table} SET {column} = substr({column}, 2)")

    with pytest.raises(StoreError, match=r"node\.db is damaged"):
        drive(read_budget(homes.folder))
    assert any("node.db is damaged" in finding.text for finding in used_homes.diagnose(homes.folder / NODE))
