"""Whichever file of a home is damaged or lost, each use of the machine gives the right result or an error that names it.

The files are listed from homes that have been in use, so a new kind of file joins by itself.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import shutil
import sqlite3
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from hansa.deployment import daemon
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.files import write_private
from hansa.deployment.node import witness
from hansa.deployment.operations import backup, restore
from hansa.deployment.store import Database
from hansa.errors import ConfigError, HansaError, StoreError
from tests.deployment.faults import used_homes
from tests.deployment.faults.file_damage import DAMAGES, flip_bit, remove, truncate
from tests.deployment.faults.used_homes import HUB, NODE, UsedHomes
from tests.deployment.federation import Federation, drive

pytestmark = pytest.mark.slow


ANNOUNCED_LOSSES = {
    "node.db": ("fetch", "warm start"),  # The node starts with a new database, and so without its local results.
    "node.toml": ("warm start",),  # An empty file is valid, and allows no run.
}
"""The files without which a node still starts, each with the uses that it may lose if the doctor names the file."""


@dataclass
class Outcome:
    """What came of using a federation: the result of each use or else its error, and the doctor's findings."""

    results: dict[str, object] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @contextlib.contextmanager
    def recording(self, use: str) -> Iterator[None]:
        """Record an error that a command would print. Any other exception would be a traceback, and propagates."""
        try:
            yield
        except HansaError as error:
            self.errors[use] = str(error)


def use_federation(homes: UsedHomes, machine: str) -> Outcome:
    """Diagnose and back up a machine's home, and then start the federation and use what that home stores."""
    home = homes.folder / machine
    outcome = Outcome()

    for finding in used_homes.diagnose(home):
        if finding.verdict == "problem":
            outcome.problems.append(finding.text)
        elif finding.verdict == "warning":
            outcome.warnings.append(finding.text)

    archive = homes.folder / "backup.tar"
    with outcome.recording("backup"):
        backup.take(home, archive, time.time())
    if archive.exists():  # a backup that was written without an error must be good
        restore.restore(archive, homes.folder / "restored", time.time())

    async def scenario() -> None:
        async with used_homes.running(homes.folder) as fed:
            for use, perform in list_uses(fed, homes, machine).items():
                with outcome.recording(use):
                    outcome.results[use] = await perform()

    with outcome.recording("start"):
        drive(scenario(), patience=60)
    return outcome


def list_uses(fed: Federation, homes: UsedHomes, machine: str) -> dict[str, Callable[[], Awaitable[object]]]:
    async def read_identity() -> object:
        credentials = Credentials.load(homes.folder / machine, time.time())
        return credentials.authority_pem, credentials.certificate.serial, credentials.sealing.public.fingerprint

    async def read_budget() -> object:
        return used_homes.read_budget(fed)

    uses = {"identity": read_identity, "budget": read_budget, "cosign": functools.partial(used_homes.cosign, fed)}
    for name in ("private", "at-node", "query", "bundle"):
        uses[f"fetch {name}"] = functools.partial(used_homes.fetch, fed, machine, homes.runs[name])

    earlier_run = homes.runs["private" if machine == HUB else "at-node"]
    uses["warm start"] = functools.partial(used_homes.warm_start, fed, earlier_run, machine)
    return uses


@pytest.fixture(scope="module")
def intact(used: UsedHomes, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Outcome]:
    """Return a function that gives the outcome for a machine whose home is undamaged."""

    @functools.cache
    def get_outcome(machine: str) -> Outcome:
        outcome = use_federation(used.copy_to(tmp_path_factory.mktemp("intact") / "homes"), machine)
        assert not outcome.errors and not outcome.problems
        return outcome

    return get_outcome


def list_faults(outcome: Outcome, expected: Outcome, file: str) -> list[str]:
    """Return what is unacceptable about an outcome after ``file``, a path relative to its home, was damaged."""
    name = Path(file).name if Path(file).suffix else file  # a bare word such as "format" could occur by chance
    new_warnings = [text for text in outcome.warnings if text not in expected.warnings]
    is_reported = any(name in text for text in outcome.problems + new_warnings)
    excused = ANNOUNCED_LOSSES.get(file, ()) if is_reported and "start" not in outcome.errors else ()

    faults = []
    for use, error in outcome.errors.items():
        if name not in error and not use.startswith(excused):
            faults.append(f"{use} does not name the file: {error}")

    for use, result in outcome.results.items():
        if result != expected.results[use] and not use.startswith(excused):
            faults.append(f"{use} gives {result} instead of {expected.results[use]}")

    if (outcome.errors or outcome.problems) and not is_reported:
        faults.append(f"the doctor does not name the file: {outcome.problems}, with errors in {list(outcome.errors)}")
    return faults


def try_damage(
    used: UsedHomes, machine: str, file: str, damage: Callable[[Path], None], expected: Outcome, folder: Path
) -> list[str]:
    """Damage a file in a copy of the homes, use them, and return the faults."""
    homes = used.copy_to(folder)
    damage(homes.folder / machine / file)
    try:
        return list_faults(use_federation(homes, machine), expected, file)
    except Exception:  # the remaining files are still tried, so that one run shows every fault
        return [traceback.format_exc(limit=-4)]
    finally:
        shutil.rmtree(folder)


def test_homes_have_the_files_of_a_used_federation(used: UsedHomes) -> None:
    common = {"identity/tls.pem", "audit.log", "audit.head", "spool/0"}
    assert common | {"hub.db", f"cosigned/{NODE}"} <= set(used.list_files(HUB))

    of_node = {"node.db", "identity/pins.json", "signatures/RUN/features.json", "ledger.used", "hub.head"}
    assert common | of_node <= set(used.list_files(NODE))


PARTS = 8
"""The files are known only at run time, so each case damages one part of them."""


@pytest.mark.grid(cover=["machine, part", "machine, damage"])
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("machine", [HUB, NODE])
def test_damaged_file_is_harmless_or_named(
    used: UsedHomes,
    intact: Callable[[str], Outcome],
    tmp_path: Path,
    logged: list[logging.LogRecord],
    machine: str,
    damage: Callable[[Path], None],
    part: int,
) -> None:
    files = used.list_files(machine)
    labels = sorted(files)[part::PARTS]
    assert labels

    faults = []
    for number, label in enumerate(labels):
        logged.clear()
        found = try_damage(used, machine, files[label], damage, intact(machine), tmp_path / str(number))

        # gRPC's poller logs a harmless error if an earlier test of this process used another event loop.
        tracebacks = [record.getMessage() for record in logged if record.exc_info]
        found += [f"a traceback is logged: {text}" for text in tracebacks if "PollerCompletionQueue" not in text]
        faults += [f"{label}: {fault}" for fault in found]

    assert not faults, "\n".join(faults)


def test_database_with_a_damaged_page_does_not_open(used: UsedHomes, tmp_path: Path) -> None:
    source = used.folder / HUB / "hub.db"
    file = tmp_path / "hub.db"
    shutil.copy(source, file)
    with contextlib.closing(sqlite3.connect(file)) as connection:
        ((page_size,),) = connection.execute("PRAGMA page_size")
        root_pages = dict(connection.execute("SELECT name, rootpage FROM sqlite_master WHERE rootpage > 0"))

    assert "runs" in root_pages
    for page in root_pages.values():
        content = bytearray(source.read_bytes())
        content[(page - 1) * page_size : page * page_size] = bytes(page_size)
        file.write_bytes(content)

        with pytest.raises(StoreError, match=r"hub\.db .*is damaged.*hansa restore"):
            Database(file)


def test_damaged_checkpoint_of_the_hubs_log_is_not_taken_for_a_fork(used: UsedHomes, tmp_path: Path) -> None:
    homes = used.copy_to(tmp_path / "homes")
    file = homes.folder / NODE / witness.SEEN
    origin, size, rest = file.read_text().split("\n", 2)
    file.write_text(f"{origin}\n{int(size) ^ 1}\n{rest}")

    outcome = use_federation(homes, NODE)
    assert list(outcome.errors) == ["cosign"]
    assert f"{file} is damaged" in outcome.errors["cosign"]


def test_lost_or_damaged_pins_are_reported_and_not_backed_up(used: UsedHomes, tmp_path: Path) -> None:
    home = used.copy_to(tmp_path / "homes").folder / NODE
    file = home / "identity" / "pins.json"

    truncate(file)
    with pytest.raises(StoreError, match=r"pins\.json are damaged.*correct the file if you have edited it"):
        backup.take(home, tmp_path / "backup.tar", time.time())

    remove(file)
    assert any(f"{file} is missing" in finding.text for finding in used_homes.diagnose(home))
    with pytest.raises(StoreError, match=r"pins\.json is missing.*restore"):
        daemon.run_node(home, daemon.node_settings(home), pytest.fail)

    write_private(file, b"{}")
    assert not any("pins.json" in finding.text for finding in used_homes.diagnose(home))


def test_hub_does_not_start_without_its_settings(used: UsedHomes, tmp_path: Path) -> None:
    home = used.copy_to(tmp_path / "homes").folder / HUB
    remove(home / daemon.HUB_FILE)

    for _ in range(2):  # a supervisor's restart must not get past the refusal
        with pytest.raises(ConfigError, match=r"hub\.toml is missing.*restore"):
            daemon.found_federation(home, "", "", daemon.hub_settings(home))

    defaults = daemon.hub_settings(home)
    (home / daemon.HUB_FILE).touch()
    assert daemon.hub_settings(home) == defaults
    daemon.found_federation(home, "", "", defaults)


def test_no_run_starts_from_a_model_whose_signature_is_damaged(
    used: UsedHomes, tmp_path: Path, logged: list[logging.LogRecord]
) -> None:
    homes = used.copy_to(tmp_path / "homes")
    file = homes.folder / NODE / "signatures" / homes.runs["at-node"] / "features.json"
    flip_bit(file)

    outcome = use_federation(homes, NODE)
    assert str(file) in outcome.errors["fetch at-node"]

    # A problem with the data is shown to the owner, and the submitter learns only where to ask.
    assert "the node's log" in outcome.errors["warm start"]
    assert any(str(file) in str(vars(record)) for record in logged)
