"""A home that passes ``hansa doctor``, without ``--deep``, starts. The oracle is the daemon's own start.

Every file and folder of a used home is damaged in every way.
"""

import base64
import contextlib
import shutil
import sqlite3
from unittest import mock

import pytest

from hansa.deployment import daemon
from hansa.deployment.identity.files import write_private
from hansa.errors import HansaError, StoreError
from tests.deployment.faults import used_homes
from tests.deployment.faults.file_damage import empty, flip_bit, invert_bytes, truncate
from tests.deployment.faults.used_homes import HUB, NODE
from tests.deployment.s3 import bucket, use_bucket

pytestmark = pytest.mark.slow

GATEWAY = "gateway"
ANY_PORT = "127.0.0.1:0"
WEBHOOK = '\n[notifications]\nurl = "http://127.0.0.1:9/hook"\nsecret_file = "webhook-secret"\n'


def remove(path):
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def swap_file_and_folder(path):
    """Put a folder in the place of a file, as a container's mount of a missing file does, or the reverse."""
    was_folder = path.is_dir()
    remove(path)
    if was_folder:
        path.touch(0o600)
    else:
        path.mkdir(0o700)


def open_to_all(path):
    path.chmod(0o777)


def append_line(file):
    file.write_bytes(file.read_bytes() + b"garbage\n")


FOLDER_DAMAGES = (remove, swap_file_and_folder, open_to_all)
DAMAGES = (*FOLDER_DAMAGES, empty, truncate, flip_bit, invert_bytes, append_line)


def start(home, machine):
    """Run a daemon up to where it would serve. It starts no process, and contacts no address from a damaged file."""
    with contextlib.ExitStack() as stack:
        for skipped in (
            "deployment.node.node.Node.run",
            "deployment.operations.notifications.notifier.Notifier.run",
            "deployment.worker.process.Workers.warm",
            "deployment.daemon.hub.tune_for_packets",
            "deployment.daemon.node.tune_for_packets",
            "fleet.gateway.supervision.keep_running",
        ):
            stack.enter_context(mock.patch(f"hansa.{skipped}"))

        if machine == HUB:
            settings = daemon.hub_settings(home, ANY_PORT)
            daemon.found_federation(home, "", "", settings)
            with contextlib.suppress(HasStarted):
                daemon.run_hub(home, settings, mock.Mock(side_effect=HasStarted))
        else:
            settings = daemon.node_settings(home) if machine == NODE else daemon.node.gateway_settings(home, ANY_PORT)
            daemon.run_node(home, settings, mock.Mock())


class HasStarted(Exception):
    """Ends a hub once it listens."""


def list_problems(home):
    return [str(finding) for finding in used_homes.diagnose(home, deep=False) if finding.verdict == "problem"]


@pytest.fixture(scope="module")
def homes(used, tmp_path_factory):
    """Return the used homes with a gateway and with webhooks. Each passes the doctor and starts."""
    homes = used.copy_to(tmp_path_factory.mktemp("starting") / "homes")
    gateway = (homes.folder / "node-1").rename(homes.folder / GATEWAY)
    (gateway / daemon.NODE_FILE).unlink()

    for file in (homes.folder / HUB / daemon.HUB_FILE, homes.folder / NODE / daemon.NODE_FILE):
        file.write_text(file.read_text() + WEBHOOK)
        write_private(file.with_name("webhook-secret"), b"whsec_" + base64.b64encode(bytes(range(32))))

    for machine in (HUB, NODE, GATEWAY):
        start(homes.folder / machine, machine)
        assert not list_problems(homes.folder / machine)
    return homes


@pytest.mark.grid(
    cover=["machine", "damage"], keep=["hub-swap_file_and_folder", "hub-invert_bytes", "hub-empty", "node-0-empty"]
)
@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("machine", [HUB, NODE, GATEWAY])
def test_home_that_passes_the_doctor_starts(homes, tmp_path, machine, damage):
    paths = homes.list_files(machine)
    if damage in FOLDER_DAMAGES:
        source = homes.folder / machine
        folders = [path.relative_to(source).as_posix() for path in source.rglob("*") if path.is_dir()]
        paths |= {folder: folder for folder in folders if not folder.endswith(tuple(homes.runs.values()))}

    faults = []
    for label in sorted(paths):
        home = shutil.copytree(homes.folder / machine, tmp_path / "home")
        damage(home / paths[label])
        try:
            if not list_problems(home):
                start(home, machine)
        except Exception as error:  # the remaining files are still tried, so that one run shows every fault
            faults.append(f"{label}: {error!r}")
        shutil.rmtree(home)

    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("machine", [HUB, NODE])
def test_line_torn_by_a_crash_is_no_problem_and_is_left_to_the_start(homes, tmp_path, machine):
    home = shutil.copytree(homes.folder / machine, tmp_path / "home")
    torn = (home / "audit.log").read_bytes() + b'{"n":'
    (home / "audit.log").write_bytes(torn)

    assert not list_problems(home)
    assert (home / "audit.log").read_bytes() == torn
    start(home, machine)


@pytest.mark.parametrize(
    ("database", "damage"),
    [
        ("hub/hub.db", "UPDATE members SET certificate = substr(certificate, 1, 100)"),
        ("hub/hub.db", "ALTER TABLE members RENAME COLUMN seen TO seem"),
        (f"{NODE}/node.db", "UPDATE node_runs SET described = substr(described, 1, 100)"),
    ],
)
def test_doctor_finds_a_damaged_row_in_sound_pages(homes, tmp_path, database, damage):
    file = homes.copy_to(tmp_path / "homes").folder / database
    with contextlib.closing(sqlite3.connect(file)) as connection, connection:
        connection.execute(damage)

    (problem,) = list_problems(file.parent)
    assert f"{file} is damaged" in problem
    with pytest.raises(HansaError):
        start(file.parent, file.parent.name)


def test_doctor_tries_postgresql_and_the_object_store(homes, tmp_path, postgresql, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    home = shutil.copytree(homes.folder / HUB, tmp_path / "home")

    def configure(database):
        store = f'[store]\nurl = "{database}"\nobject_store_url = "s3://hearts/frames"\n'
        (home / daemon.HUB_FILE).write_text(used_homes.HUB_SETTINGS + store)

    with bucket(tmp_path / "s3") as served:
        use_bucket(served, monkeypatch)
        database = postgresql.fresh()
        configure(database)
        assert not list_problems(home) and not served.objects()
        start(home, HUB)  # which imports hub.db
        assert not list_problems(home)

        with mock.patch("obstore.delete", side_effect=PermissionError("AccessDenied")):
            (problem,) = list_problems(home)
        assert "object store" in problem and "AccessDenied" in problem

        configure(postgresql.fresh())
        (problem,) = list_problems(home)
        with pytest.raises(StoreError) as refusal:
            start(home, HUB)
        assert str(refusal.value) in problem
