"""The server role of a driver's run: take the driver's calls one at a time, carry each out, and journal its result."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, final

from msgspec.structs import replace

from hansa.client.driver.channel import decode_call
from hansa.client.value_encoding import encode_value
from hansa.core.message import check_scalar_count
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import OBSERVER, Progress
from hansa.core.round_notes import RoundNote, join_notes, make_notes
from hansa.core.site import Site
from hansa.driver.limits import Limits
from hansa.driver.messages import CoordinatorState, pack_memory, wrap_bytes
from hansa.driver.replay import CallJournal, ReplayedDriver
from hansa.driver.runners import Runner, get_working_folder
from hansa.driver.values import EXTENSIONS
from hansa.errors import ConfigError, RunError
from hansa.horizontal.engine.evaluation import hash_model

Handler: TypeAlias = Callable[..., Awaitable[Any]]
"""Carries out one kind of call, given the :class:`Coordinator` and the call's arguments, and returns its result."""

_MAX_NOTE_CHARS: Final = 2000
_JOURNAL_IS_FULL: Final = (
    "the journal is full, so the run cannot recover from a crash before the driver's next checkpoint;"
    " raise max_journal_size"
)


@final
@dataclass(frozen=True, kw_only=True)
class DriverSpec:
    """What distinguishes one kind of driver from another.

    Args:
        launch: starts an execution of the driver.
        handlers: the calls that it can make, by name.
        start: its own entries of the start message.
        seed: the seed of its global generators, if the run is new.
        max_journal_size: the journal's limit in bytes.
        notes: remarks for the record of round 0, by topic.
    """

    launch: Callable[[], Runner]
    handlers: Mapping[str, Handler]
    start: Mapping[str, Any]
    seed: bytes
    max_journal_size: int
    notes: Mapping[str, str]


@final
@dataclass
class Coordinator:
    """What the handlers of a driver's calls work on. ``state`` is saved after each call."""

    me: Party
    limits: Limits
    state: CoordinatorState

    @property
    def repeats_call(self) -> bool:
        """Whether this is the first call of a resumed run, which parties may have answered before the interruption."""
        return self.me.has_lost_messages_since(self.state.agreement)

    def update(self, **changes: Any) -> None:
        """Change fields of the state."""
        self.state = replace(self.state, **changes)

    def record(self, metrics: Mapping[str, float], **fields: Any) -> None:
        """Add metrics to the latest round's record, and set other fields of it."""
        merged = {**self.state.record.metrics, **metrics}
        check_scalar_count(merged)
        self.update(record=replace(self.state.record, metrics=merged, **fields))

    def add_notes(self, *added: RoundNote) -> None:
        """Add notes to the latest round's record, unless they are empty or already there, as far as they fit."""
        state = self.state
        notes = list(state.notes)
        for note in added:
            room = _MAX_NOTE_CHARS - len(join_notes([*notes, replace(note, text="")]))
            if note.text and note not in notes and room > 0:
                notes.append(replace(note, text=note.text[:room]))

        self.update(memory=pack_memory(state.stage_memory, state.footprints, notes))

    def count_round(self) -> int:
        """Use up one of the plan's rounds, and return its number.

        Raises:
            ConfigError: none is left.
        """
        if self.state.rounds >= self.limits.rounds:
            raise ConfigError(
                f"the driver asks for round {self.state.rounds + 1}, but the plan allows {self.limits.rounds}, and the"
                " parties would refuse it; raise [protocol] rounds"
            )

        self.update(rounds=self.state.rounds + 1)
        return self.state.rounds

    async def begin_record(self) -> None:
        """Report the latest round to the run's owner, and begin the next one's record."""
        await self.me.send(OBSERVER, self.state.report)
        memory = pack_memory(self.state.stage_memory, self.state.footprints, ())
        self.update(record=Progress(self.state.record.round + 1, {}), memory=memory)


def get_site(me: Party) -> Site:
    """Return the coordinator's folder, log and launcher."""
    site = me.data.test.site
    if site is None:
        raise ConfigError("a driver runs only in a simulation or on a coordinator")
    return site


async def run_driver(me: Party, limits: Limits, spec: DriverSpec) -> Params | None:
    """Run a driver to its end, or continue it from the saved state, and return its final model."""
    limits.aggregation.admit(me.roster["client"])
    coordinator = await _start_or_resume(me, limits, spec)
    state = coordinator.state

    site = get_site(me)
    start = {
        **spec.start,
        "folder": str(get_working_folder(site)),
        "seed": state.seed,
        "parties": state.parties,
        "rounds": limits.rounds,
        "checkpoint": b"" if state.checkpoint is None else state.checkpoint.array.tobytes(),
    }
    journal = CallJournal(site.folder / "journal", spec.max_journal_size, is_durable=not site.run.is_simulated)
    driver = ReplayedDriver(spec.launch, journal, encode_value(start), state.checkpoint_call)

    try:
        while not coordinator.state.is_finished:
            await _serve_call(coordinator, spec, driver, journal)
        await me.compute(driver.close)  # a process may take a while to end, in which a worker must stay responsive
    finally:
        driver.close()

    # On a node the last state may not be durable yet. The journal goes with the site there, once the run has completed.
    if site.run.is_simulated:
        journal.delete()

    model = coordinator.state.params
    return model if model.size else None


async def _start_or_resume(me: Party, limits: Limits, spec: DriverSpec) -> Coordinator:
    if isinstance(me.saved, CoordinatorState):
        return Coordinator(me, limits, me.saved)

    state = CoordinatorState(
        agreement=me.agreement,
        seed=spec.seed,
        parties=list(me.roster["client"]),
        record=Progress(0, {}),
        params=Params.of({}),
        memory=pack_memory({}, [], make_notes(spec.notes)),
    )
    await me.save(state)
    return Coordinator(me, limits, state)


async def _serve_call(coordinator: Coordinator, spec: DriverSpec, driver: ReplayedDriver, journal: CallJournal) -> None:
    """Carry out the driver's next call, and save the state after it."""
    me = coordinator.me
    before = coordinator.state
    number = before.calls + 1
    coordinator.update(calls=number)

    call = await me.compute(driver.wait_for_call, number)
    method, arguments = decode_call(call, EXTENSIONS)
    result = await spec.handlers[method](coordinator, **arguments)

    could_replay = number == before.checkpoint_call + 1 or journal.has(before.checkpoint_call + 1)
    await me.compute(driver.answer, number, call, encode_value(result, EXTENSIONS))
    if could_replay and not journal.has(before.checkpoint_call + 1):
        coordinator.add_notes(RoundNote("", _JOURNAL_IS_FULL))

    # The newest checkpoint is not durable yet, so only the calls before the previous one can go. A simulation may
    # resume from a much older state, and keeps all.
    if method == "checkpoint" and not get_site(me).run.is_simulated:
        journal.discard_through(before.checkpoint_call)

    coordinator.update(agreement=me.agreement)
    await me.save(coordinator.state)


async def log(coordinator: Coordinator, metrics: Mapping[str, float], note: str = "") -> None:
    """Add the driver's metrics, and any remark, to the latest round's record."""
    coordinator.record(metrics)
    coordinator.add_notes(RoundNote("", note))


async def checkpoint(coordinator: Coordinator, state: bytes) -> None:
    """Store the state from which a restarted driver begins."""
    coordinator.update(checkpoint=wrap_bytes(state), checkpoint_call=coordinator.state.calls)


async def finish(coordinator: Coordinator, model: Params | None) -> None:
    """Keep the driver's final model, and report the last round."""
    if model is not None:
        coordinator.update(params=model)
        coordinator.record({}, model=hash_model(model))

    await coordinator.me.send(OBSERVER, coordinator.state.report)
    coordinator.update(is_finished=True, checkpoint=None)


async def fail(coordinator: Coordinator, error: str) -> None:
    """End the run with the driver's exception. The call is not journalled, so a corrected driver can be resumed."""
    raise RunError(
        f"the driver raised {error}",
        party=coordinator.me.name,
        round=coordinator.state.record.round or None,
        remedy="its output has the traceback",
    )
