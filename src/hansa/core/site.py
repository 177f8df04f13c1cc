"""A party's identity and durable storage, for learners that run the user's own code or keep their optimizer's state.

The runtime attaches a :class:`Site` to a party's examples, so it reaches the learner in every protocol. State is a
folder per round, committed by an atomic rename. A round that is replayed after a crash therefore starts from the same
state as its first attempt, and the state may be larger than a message. The digests of a state's files are stored beside
its folder, and verified whenever the state is looked up.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol, final, runtime_checkable
from urllib.parse import quote

from hansa.core import folder_digests
from hansa.core.introspection import implements
from hansa.core.platforms import fsync
from hansa.errors import ResumeError

COMPARISON_FOLDER: Final = "comparisons"
"""The folder of a node's home with its owner's comparisons with training alone, by run."""
SIGNATURE_FOLDER: Final = "signatures"
SURVEY_FOLDER: Final = "surveys"
"""The folder of a node's home with the surveys that it has sent for private setups, by run."""
STATE_FOLDER: Final = "state"
"""The folder of all parties' sites, in a run folder or a machine's home."""
LOG_FOLDER: Final = "logs"
"""The folder beside it that holds the output of the parties' scripts."""
EXCHANGE_FOLDER: Final = "exchange"
"""The folder in a node's home through which running scripts exchange models with it."""
LAUNCH_PREFIX: Final = "hansa-"
"""The start of the name of one launch's exchange folder. By default, a simulation puts it in the party's folder."""

# In a party's folder: the prefixes of a round's state and of one that is still being written, and the file that names
# the state which a simulation's last checkpoint needs.
_COMMITTED = "round-"
_PENDING = "pending-"
_PINNED = "pinned"


@final
@dataclass(frozen=True)
class RunContext:
    """What a machine tells a learner that launches programs.

    Args:
        id: the run's ID. It is the same at all parties and after a resume, and differs between runs of one plan.
        programs: the owner's ``[programs]`` tables, by name; see :func:`hansa.config.programs.read_program`.
        logs: the folder for the programs' output.
        exchange: the default parent of their exchange folders; None for the party's state folder.
        deadline: seconds after which the server no longer waits for an answer; 0 for no limit.
        is_simulated: whether one user owns every party, so that an error may quote a log.
        keeps_logs: whether the logs outlive the run.
        bundle: the encoding of the plan's code bundle, if this machine may run it.
        seed: the plan's seed, for the calls of a learner that get no key.
        driver_folder: on a coordinator, the driver's working directory; None for that of this process.
        checkpoints: the digests of the pretrained models that a program finds in its cache, by name.
        rehearses_sandbox: whether a simulation confines the programs as a new node would.
        clients_per_round: in a simulation that samples its clients, how many a round invites; otherwise None.
        is_personalized: in such a simulation, whether a client's task may hold another model than the global one.
    """

    id: str = "simulation"
    programs: Mapping[str, Any] = field(default_factory=dict)
    logs: Path = Path(LOG_FOLDER)
    exchange: Path | None = None
    deadline: float = 0.0
    is_simulated: bool = True
    keeps_logs: bool = True
    bundle: bytes = field(default=b"", kw_only=True, repr=False)
    seed: int = field(default=0, kw_only=True)
    driver_folder: Path | None = field(default=None, kw_only=True)
    checkpoints: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    rehearses_sandbox: bool = field(default=False, kw_only=True)
    clients_per_round: int | None = field(default=None, kw_only=True)
    is_personalized: bool = field(default=False, kw_only=True)


@final
@dataclass(frozen=True)
class Site:
    """One party in one run.

    >>> site = Site("north", Path(tempfile.mkdtemp()))
    >>> with site.write_state(1) as folder:
    ...     _ = (folder / "visits").write_text("1")
    >>> site.find_state(before=1), (site.find_state(before=2) / "visits").read_text()
    (None, '1')

    Args:
        name: the party's name.
        folder: a private folder for this party and run; created on the first write.
        checkpoint_every: the interval, in rounds, of the checkpoints from which the run can resume.
        round: in evaluation, the round whose model is evaluated; otherwise None.
        rounds: the run's number of rounds, for schedules that span the run; None if it is unbounded.
        partition: in a simulation, the party's index and the number of parties; None on a node.
        held_out: the party's test ``Examples``, for trainers that monitor a validation metric; or None.
        run: the machine's programs, for learners that launch one.
        checkpoint_marker: in a simulation with checkpoints, a file whose text changes with each of them. A party may be rounds
            behind the one that triggers a checkpoint, so the round numbers alone do not tell which state a resumed run needs.
    """

    name: str
    folder: Path
    checkpoint_every: int = 1
    round: int | None = None
    rounds: int | None = None
    partition: tuple[int, int] | None = None
    held_out: Any = field(default=None, repr=False, compare=False)
    run: RunContext = field(default_factory=RunContext, repr=False, compare=False)
    checkpoint_marker: Path | None = field(default=None, kw_only=True, repr=False, compare=False)

    @property
    def log(self) -> Path:
        """The file for the output of the party's program."""
        return self.run.logs / f"{self.folder.name}.log"

    @property
    def output(self) -> Path:
        """The folder beside the log that keeps the files of the party's program."""
        return self.log.with_suffix(".output")

    def find_state(self, before: int | None = None) -> Path | None:
        """Return the latest state that was committed before a round, or the latest of all; None if there is none.

        Raises:
            ResumeError: one of its files is missing or damaged.
        """
        rounds = [round for round in self._list_rounds() if before is None or round < before]
        if not rounds:
            return None

        damage = self._find_damage(rounds[-1])
        if damage:
            raise ResumeError(damage)
        return self._get_path(rounds[-1])

    def find_last_round(self, before: int | None = None) -> int:
        """Return the round of the state that :meth:`find_state` returns; 0 if there is none."""
        return max((round for round in self._list_rounds() if before is None or round < before), default=0)

    def copy_states(self, other: Site) -> None:
        """Give a site that has no folder yet the states of this one.

        The exchange folders stay behind, because a running script creates and deletes files in them at any time.
        """

        def list_exchange_folders(parent: str, names: list[str]) -> list[str]:
            return [name for name in names if Path(parent) == self.folder and name.startswith(LAUNCH_PREFIX)]

        if self.folder.exists():
            shutil.copytree(self.folder, other.folder, ignore=list_exchange_folders)

    def list_damage(self) -> list[str]:
        """Verify every committed state, and return what is wrong with each damaged one."""
        damage_by_round = {round: self._find_damage(round) for round in self._list_rounds()}

        # A running party may have deleted a state meanwhile.
        return [damage for round, damage in damage_by_round.items() if damage and self._get_path(round).is_dir()]

    def _find_damage(self, round: int) -> str:
        """Return what is wrong with the state after a round, and the remedy; empty if it is intact."""
        problem = folder_digests.find_damage(self._get_path(round), self._get_listing(round))
        if not problem:
            return ""
        return f"the learner's state after round {round} is damaged: {problem}; restart the run from scratch"

    @contextmanager
    def write_state(self, round: int) -> Iterator[Path]:
        """Yield an empty folder, and commit it as the state after ``round`` unless the block raises.

        Round 0 is training outside any round, such as fine-tuning before an evaluation. Its state is discarded.
        """
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for abandoned in self.folder.glob(f"{_PENDING}*"):
            shutil.rmtree(abandoned, ignore_errors=True)

        pending = Path(tempfile.mkdtemp(prefix=_PENDING, dir=self.folder))
        try:
            yield pending
            if round:
                self._commit(pending, round)
        finally:
            shutil.rmtree(pending, ignore_errors=True)

    def _commit(self, pending: Path, round: int) -> None:
        """Sync ``pending`` to disk, delete the states that no recovery needs, and rename it to the state after ``round``."""
        for file in filter(Path.is_file, pending.rglob("*")):
            with file.open("ab") as stream:  # Windows cannot fsync a read-only file
                fsync(stream.fileno())

        rounds = self._list_rounds()
        needed = self._select_needed_states(earlier=[other for other in rounds if other < round], round=round)
        for other in set(rounds) - needed:
            shutil.rmtree(self._get_path(other))
            self._get_listing(other).unlink(missing_ok=True)

        folder_digests.write_listing(pending, self._get_listing(round))
        os.rename(pending, self._get_path(round))

    def _select_needed_states(self, earlier: Sequence[int], round: int) -> set[int]:
        """Return which of the sorted ``earlier`` rounds must keep their state when ``round`` is committed.

        The first call after a simulation's checkpoint also pins the state that this checkpoint needs.
        """
        last_checkpoint = (round - 1) // self.checkpoint_every * self.checkpoint_every
        checkpointed = [other for other in earlier if other <= last_checkpoint]

        # A replay of this round starts from the latest earlier state, and a resumed run from the latest checkpointed one.
        needed = {*earlier[-1:], *checkpointed[-1:]}
        pinned = self._pin_checkpointed_state(earlier)
        if pinned in earlier:
            needed.add(pinned)
        return needed

    def _pin_checkpointed_state(self, rounds: Sequence[int]) -> int:
        """Return which of ``rounds`` was the latest when the simulation's last checkpoint was taken; 0 if none was."""
        if self.checkpoint_marker is None or not self.checkpoint_marker.exists():
            return 0

        checkpoint = self.checkpoint_marker.read_text()
        pin_file = self.folder / _PINNED
        if pin_file.exists():
            pinned_for, _, pinned_round = pin_file.read_text().partition(" ")
            if pinned_for == checkpoint and pinned_round:
                return int(pinned_round)

        # This is the first commit since the checkpoint.
        latest = max(rounds, default=0)
        pin_file.write_text(f"{checkpoint} {latest}")
        return latest

    def _list_rounds(self) -> list[int]:
        return sorted(int(path.name.removeprefix(_COMMITTED)) for path in self.folder.glob(f"{_COMMITTED}*"))

    def _get_path(self, round: int) -> Path:
        return self.folder / f"{_COMMITTED}{round}"

    def _get_listing(self, round: int) -> Path:
        return self.folder / f"digests-{round}.json"


def get_site_folder(root: Path, party: str) -> Path:
    """Return a party's folder below ``root``. Any name gives a single path component.

    >>> get_site_folder(Path("state"), "../a b").name
    'party-..%2Fa%20b'
    """
    return root / f"party-{quote(party, safe='')}"


@runtime_checkable
class SupportsSite(Protocol):
    """A learner that runs the user's own code, and needs :attr:`~hansa.core.examples.Examples.site` for it."""

    def close(self) -> None:
        """Release what the learner holds for a run, such as processes. A simulation calls this when it ends.

        A deployed worker is killed instead, so a child process must also end by itself when its parent dies.
        """
        ...

    @property
    def uses_site(self) -> bool:
        """Whether the current settings need a site."""
        ...


def uses_site(learner: object) -> bool:
    """Return whether a learner needs :attr:`~hansa.core.examples.Examples.site`."""
    return isinstance(learner, SupportsSite) and learner.uses_site


class LaunchesPrograms(Protocol):
    """A learner that launches programs, which each data owner must define."""

    @property
    def programs(self) -> Sequence[str]:
        """The names of those programs."""
        ...


def list_programs(learner: object) -> tuple[str, ...]:
    """Return the names of the programs that a learner launches at each party, which it declares as ``programs``."""
    return tuple(learner.programs) if implements(learner, LaunchesPrograms) else ()
