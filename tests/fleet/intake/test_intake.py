"""The spool between a gateway's two processes: exact sums across crashes, leases, and bounded size."""

import contextlib
import itertools
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import msgspec
import numpy as np
import pytest

from hansa.core.party.intake import Arrival
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.fleet.gateway.bodies import CheckIn
from hansa.fleet.gateway.selection import Selector
from hansa.fleet.intake import cleanup
from hansa.fleet.intake.folder import LEASE_SECONDS, IntakeFolder
from hansa.fleet.intake.program_side import DiskIntake
from hansa.fleet.intake.server_side import IntakeView, ServedRound, SpooledReport
from tests.fleet.intake.rounds import POPULATION, make_model, make_round, make_vector, release


class Machine:
    """A gateway's program and its HTTP server, each with its own connection, on a clock that only sleeping moves."""

    def __init__(self, home: Path, stack: contextlib.ExitStack) -> None:
        self.home = home
        self.now = 1000.0
        cleanup.recover(home, "boot-1", self.now)
        self.folder = stack.enter_context(contextlib.closing(IntakeFolder(home)))
        self.view = IntakeView(stack.enter_context(contextlib.closing(IntakeFolder(home))))
        self.program = self.start_program()

    def start_program(self, run: str = "run", attempt: int = 1) -> DiskIntake:
        return DiskIntake(self.folder, run, attempt, clock=lambda: self.now, sleep=self.sleep)

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def get_open_round(self) -> ServedRound:
        self.view.synchronize()
        (round,) = self.view.open_rounds[POPULATION]
        return round

    def upload(self, *indices: int) -> None:
        round = self.get_open_round()
        for index in indices:
            file = self.view.choose_file(round)
            file.write_bytes(make_vector(index).tobytes())
            report_id = index.to_bytes(16)
            self.view.add_report(SpooledReport(round, Arrival(report_id, bytes(80), report_id), file))
        self.view.synchronize()

    def accept(self, round: int, *indices: int) -> None:
        self.program.record_verdicts(round, {index.to_bytes(16): "accepted" for index in indices})

    def publish(self, round: int) -> None:
        model, parameters = make_model(round)
        release(self.folder, "run", model, [parameters, b"graph"])

    def get_model_round(self) -> int:
        self.view.synchronize()
        return self.view.models[POPULATION][0].model.round

    def list_vectors(self) -> list[Path]:
        return list(self.folder.rounds.glob("*/*"))


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with contextlib.ExitStack() as stack:
        yield Machine(tmp_path, stack)


def add_vectors(indices: range | tuple[int, ...]) -> np.ndarray:
    return np.sum([make_vector(index) for index in indices], axis=0, dtype=np.uint32)


def test_total_has_each_accepted_report_once(machine: Machine) -> None:
    machine.program.open_round(make_round(1))
    machine.upload(*range(40), 3)
    assert [int.from_bytes(arrival.report_id) for arrival in machine.program.wait_for_reports(1, 1, 3)] == [0, 1, 2]

    machine.program.record_verdicts(1, {(30).to_bytes(16): "undecryptable"})
    machine.accept(1, *range(20))
    assert len(machine.list_vectors()) == 19 + 1  # the undecided reports, and the sum
    machine.accept(1, *range(31), 99)

    for _ in range(2):
        total = machine.program.close_round(1)
        assert (total.count, total.counters["reports_late"]) == (30, 9)
        np.testing.assert_array_equal(total.masked_sum, add_vectors(range(30)))

        machine.program.open_round(make_round(1))
        machine.accept(1, 35)
        assert machine.program.wait_for_reports(1, 1, 10) == []


class Crash(BaseException):
    pass


@pytest.mark.slow
def test_program_may_crash_before_any_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A step is an SQL statement, or the writing or deleting of a file. A crash rolls back the open transaction."""
    steps_left = -1

    def interrupt(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def step(*arguments: object, **keywords: object) -> object:
            nonlocal steps_left
            steps_left -= 1
            if steps_left == -1:
                raise Crash
            return original(*arguments, **keywords)

        monkeypatch.setattr(owner, name, step)

    interrupt(IntakeFolder, "execute")
    interrupt(Path, "write_bytes")
    interrupt(Path, "unlink")
    monkeypatch.setattr("hansa.fleet.intake.program_side._REPORTS_PER_ADDITION", 2)

    def run_program(machine: Machine) -> tuple[int, np.ndarray]:
        machine.program = machine.start_program()
        machine.publish(0)
        machine.program.open_round(make_round(1))
        machine.accept(1, 0, 1)
        machine.accept(1, 0, 1, 2)
        total = machine.program.close_round(1)
        return total.count, total.masked_sum

    for crash_at in itertools.count():
        with contextlib.ExitStack() as stack:
            machine = Machine(tmp_path / str(crash_at), stack)
            machine.program.open_round(make_round(1))
            machine.upload(0, 1, 2, 3)

            steps_left = crash_at
            with contextlib.suppress(Crash):
                run_program(machine)
            has_crashed = steps_left < 0
            steps_left = -1

            count, total = run_program(machine)
            assert count == 3
            np.testing.assert_array_equal(total, add_vectors(range(3)))
            assert len(machine.list_vectors()) == 1
            assert machine.get_model_round() == 0
            assert len(list(machine.folder.blobs.iterdir())) == 2
        if not has_crashed:
            break

    assert crash_at > 30


def test_batch_lingers_while_reports_keep_arriving(machine: Machine) -> None:
    machine.program.open_round(make_round(1))
    indices = iter(range(5))

    def sleep(seconds: float) -> None:
        machine.sleep(seconds)
        machine.upload(*itertools.islice(indices, 1))

    program = DiskIntake(machine.folder, "run", 1, clock=lambda: machine.now, sleep=sleep)
    start = machine.now
    assert len(program.wait_for_reports(1, 5, 256)) == 5
    assert machine.now - start < 0.5


def test_tasks_are_refilled_and_stop_when_the_program_is_silent(machine: Machine) -> None:
    selector = Selector(machine.view, GatewaySettings(), machine.now)
    machine.program.open_round(make_round(1, slots=1, refill_seconds=10))
    round = machine.get_open_round()

    def check_in(subject: str) -> object:
        machine.view.synchronize()
        return selector.select(POPULATION, subject, CheckIn("test"), machine.now).outcome

    assert [check_in("a"), check_in("b")] == [round, "full"]
    machine.sleep(10)
    assert [check_in("b"), check_in("c")] == [round, "full"]

    machine.sleep(LEASE_SECONDS)
    assert check_in("c") == "no_round"
    machine.program.wait_for_reports(1, 0, 1)
    assert check_in("c") is round


@pytest.mark.parametrize(("run", "attempt", "is_open"), [("run", 2, False), ("run", 1, True), ("other", 2, True)])
def test_end_of_a_run_spares_other_runs_and_later_attempts(machine: Machine, run, attempt, is_open) -> None:
    machine.start_program(attempt=2).open_round(make_round(1))

    cleanup.close_run(machine.home, run, attempt)

    machine.view.synchronize()
    assert (POPULATION in machine.view.open_rounds) == is_open


def test_resting_device_returns_before_its_round_is_due(machine: Machine) -> None:
    selector = Selector(machine.view, GatewaySettings(), machine.now)
    for round, seconds in ((1, 600), (2, 100), (3, 0)):
        machine.program.open_round(make_round(round))
        machine.sleep(seconds)
    machine.view.synchronize()

    outcome, retry_after = selector.select(POPULATION, "a", CheckIn("test", {"run": 14}), machine.now)
    assert outcome == "resting"
    assert 250 <= retry_after <= 750  # half of ten rounds of 100 seconds, with jitter


def test_resumed_run_starts_its_round_afresh(machine: Machine) -> None:
    machine.program.open_round(make_round(1))
    machine.upload(1)
    machine.accept(1, 1)
    first_attempt = machine.get_open_round()

    machine.program = machine.start_program(attempt=2)
    machine.program.open_round(make_round(1))
    machine.upload(2)
    machine.accept(1, 2)

    assert first_attempt.closed is not None
    np.testing.assert_array_equal(machine.program.close_round(1).masked_sum, make_vector(2))


def test_run_waits_a_while_for_the_release_of_its_final_model(machine: Machine) -> None:
    def wait_for(round):
        start = machine.now
        machine.program.wait_for_release(POPULATION, round)
        return machine.now - start

    assert wait_for(1) == pytest.approx(30, abs=1)

    machine.publish(1)
    assert wait_for(1) == 0
    assert wait_for(2) == pytest.approx(30, abs=1)


def test_folder_does_not_grow_with_the_rounds(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "KEPT_ROUNDS", 4)
    machine.publish(0)
    for round in range(1, 9):
        model, parameters = make_model(round - 1)
        machine.program.store_task_model(msgspec.json.encode(model), [parameters, b"graph"])
        machine.program.open_round(make_round(round))
        machine.upload(round)
        machine.accept(round, round)
        machine.program.close_round(round)

    machine.publish(0)  # a gateway that reconnects gets the release again
    assert machine.get_model_round() == 0
    newest_blobs = {make_model(round)[0].parameters.sha256 for round in (0, 5, 6, 7)} | {sha256(b"graph").hexdigest()}
    assert {path.name for path in machine.folder.blobs.iterdir()} == newest_blobs
    assert len(machine.view.rounds) == 5
    assert len(machine.list_vectors()) == len(machine.folder.execute("SELECT 1 FROM reports")) == 3

    # The run is stopped within a round.
    machine.program.open_round(make_round(9))
    machine.upload(9)
    machine.view.delete_old_rounds(machine.now + 86400)
    assert machine.get_model_round() == 0
    assert not machine.view.open_rounds
    assert not machine.list_vectors() and not machine.folder.execute("SELECT 1 FROM reports")


@pytest.mark.parametrize(("boot", "expected_count"), [("boot-1", 1), ("boot-2", 0), ("", 0)])
def test_unsynced_reports_are_not_trusted_after_a_reboot(machine: Machine, boot: str, expected_count: int) -> None:
    machine.publish(0)
    machine.program.open_round(make_round(1))
    machine.upload(1)
    machine.accept(1, 1)

    loss = cleanup.recover(machine.home, boot, machine.now)
    assert bool(loss) == (expected_count == 0)
    assert machine.program.close_round(1).count == expected_count
    assert machine.get_model_round() == 0


def test_open_round_outlasts_a_reboot_only_after_a_shutdown(machine: Machine) -> None:
    machine.program.open_round(make_round(1))
    machine.upload(1)
    machine.accept(1, 1)

    cleanup.settle(machine.home)
    assert not cleanup.recover(machine.home, "boot-2", machine.now)
    assert machine.program.is_open(1) and len(machine.list_vectors()) == 1

    assert cleanup.recover(machine.home, "boot-3", machine.now)
    assert not machine.program.is_open(1)


def test_truncated_vector_is_left_out_of_the_count(machine: Machine) -> None:
    machine.program.open_round(make_round(1))
    machine.upload(1)
    (file,) = machine.list_vectors()
    file.write_bytes(file.read_bytes()[:-4])
    machine.upload(2)
    machine.accept(1, 1, 2)

    total = machine.program.close_round(1)
    assert total.count == 1
    np.testing.assert_array_equal(total.masked_sum, make_vector(2))
