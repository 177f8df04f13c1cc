"""A deterministic, single-threaded discrete-event scheduler that runs a protocol's roles on a virtual clock.

Each party is a coroutine, created when its first message arrives and dropped when its program returns. Events that are
due now run in FIFO order; future events wait in a heap ordered by (time, order). When two of those fall on the same
instant, the second runs after all immediate effects of the first. Nothing here reads the wall clock or uses unkeyed
randomness, so the same (plan, seed, faults) always produce the same message log.

An event is a tuple (code, target, payload); :mod:`hansa.simulation.engine.runtime` defines them and holds the queues.
The programs add events through their effects (:mod:`hansa.simulation.engine.party`). The loop takes the next one and
resumes the program that waits for it. An event is not cancelled when it becomes pointless: a timer, result or wake-up
whose payload is no longer the one that its party holds is *stale*, and is ignored.

A *self-starting* program, such as a server's, starts with the run. Any other is started by an *invitation*: a message of
a class that its role lists as such.
"""

from __future__ import annotations

import gc
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop
from typing import Any, Final, final

from hansa.core.disclosure import OutputChecker
from hansa.core.examples import Shard
from hansa.core.message import Message
from hansa.core.out_of_memory import HINT, is_out_of_memory
from hansa.core.party import BatchReceiver, SecureSumEmulation, accepts, is_due
from hansa.core.protocol import OWNER, Role
from hansa.core.rng import Key
from hansa.errors import Deadlock, HansaError, PartyFailed, WorkerLost
from hansa.simulation.engine.batching import Batch, Batching, Job
from hansa.simulation.engine.cohorts import CohortRound, LoadTrain, plan_round, send_replies
from hansa.simulation.engine.early_training import EarlyTraining
from hansa.simulation.engine.journal import Journal, Step
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.network import Network
from hansa.simulation.engine.party import PRECOMPUTED, RESTART_PROGRAM, SimulatedParty
from hansa.simulation.engine.runtime import (
    COMPUTED,
    CRASH,
    DELIVER,
    REDELIVER,
    RESTART,
    TIMER,
    WOKEN,
    Incoming,
    Runtime,
    Seat,
)

_GC_THRESHOLD: Final = 100_000
"""The allocations between two runs of the cyclic garbage collector during a simulation."""
_MAX_LISTED_WAITS: Final = 10


@dataclass(frozen=True)
class Failure:
    """An exception raised by a party's program, with its virtual time and traceback."""

    party: str
    time: float
    error: Exception
    traceback: str


@final
class Scheduler:
    """The event loop that runs all parties.

    Args:
        roles: the protocol's roles.
        rosters: party names by role; the only party of a role with ``multi_party=False`` is named after the role.
        shard: returns a party's data, given its role and roster index.
        key: the root of the run's public randomness.
        batching: executes compute calls.
        network: models delays, losses and crashes; None delivers every message instantly.
        log: records every message.
        observe: called with each message sent to the observer.
        on_save: called after a self-starting party saves; may raise to stop the run.
        on_failure: called when an invited party fails; if it returns, the run continues without that party.
        agreement, inputs: see :class:`~hansa.core.party.Party`; ``inputs`` is keyed by party.
        amnesia: whether to restart every self-starting program from its state at each save.
        snapshots: whether a snapshot may be taken at any save, which requires programs to keep journals.
        record: the parties whose journals are retained for :func:`hansa.simulation.replay`.
        load_train: returns the training examples of several parties, given their role and roster indices. With it,
            rounds are vectorized where :mod:`hansa.simulation.engine.cohorts` or :mod:`hansa.simulation.engine.early_training`
            applies.
        secure_sum_emulation: see :class:`~hansa.core.party.Party`.
        output_checker: that of the data owners' shards, which a vectorized round does not load.
        noise_key: the root of the parties' secrets; empty to derive them from ``key``.
    """

    def __init__(
        self,
        roles: Mapping[str, Role],
        rosters: Mapping[str, Sequence[str]],
        shard: Callable[[str, int], Shard],
        key: Key,
        batching: Batching,
        network: Network | None,
        log: MessageLog,
        observe: Callable[[str, Message], None],
        on_save: Callable[[str], None],
        on_failure: Callable[[Failure], None],
        agreement: bytes = bytes(32),
        inputs: Mapping[str, Mapping[str, Message]] | None = None,
        amnesia: bool = False,
        snapshots: bool = True,
        record: Sequence[str] = (),
        *,
        load_train: LoadTrain | None = None,
        secure_sum_emulation: SecureSumEmulation | None = None,
        output_checker: OutputChecker | None = None,
        noise_key: bytes = b"",
    ) -> None:
        # A sole self-starting party needs no journal, because snapshots are taken exactly when it saves.
        n_starters = sum(len(rosters[name]) for name, role in roles.items() if role.starts)
        journalled_roles = []
        if snapshots:
            journalled_roles = [name for name, role in roles.items() if n_starters > 1 or not role.starts]

        self.runtime = Runtime(
            roles=roles,
            rosters=rosters,
            key=key,
            batching=batching,
            network=network,
            log=log,
            observe=observe,
            agreement=agreement,
            inputs=inputs or {},
            amnesia=amnesia,
            on_save=self._after_save,
            journals=journalled_roles,
            record=record,
            noise_key=noise_key,
        )
        self.runtime.secure_sum_emulation = secure_sum_emulation
        self.runtime.output_checker = output_checker
        self.roles = roles
        self.rosters = rosters
        self.shard = shard
        self.batching = batching
        self.network = network
        self.log = log
        self.on_save = on_save
        self.on_failure = on_failure
        self.states = self.runtime.states

        # The parties with a running program, the results of self-starting ones, and those that the run still awaits.
        self.parties: dict[str, SimulatedParty] = {}
        self.results: dict[str, Any] = {}
        self.unfinished = {party for name, role in roles.items() if _ends_run(role) for party in rosters[name]}

        # Whether delivery must check for crashed receivers or record views.
        self._inspects_deliveries = network is not None or bool(log.received)
        self._load_train = None if log.received else load_train

        # Recording a view must not change a result, so it does not affect which parties share a batch.
        self._early_training = None
        if network is not None and load_train is not None and batching.batched is not None:
            self._early_training = EarlyTraining(self.runtime, load_train)

        # The number of program instances started; each instance's id keys its secrets.
        self.programs_started = 0

        # The number of messages that arrived after their program stopped waiting for them.
        self.stale = 0

        # The number of deliveries before :meth:`_deliver_in_bulk` tries again.
        self._single_deliveries = 0

        # After a restore, the party that resumes from its save: (name, program id, unread messages).
        self.restored: tuple[str, int, Sequence[Incoming]] | None = None

    @property
    def clock(self) -> float:
        """The virtual time in seconds."""
        return self.runtime.clock

    @property
    def refused(self) -> Mapping[tuple[str, str, str], int]:
        """Counts of rejected messages, keyed by (sender role, message class, receiver role)."""
        return self.runtime.refused

    def journals(self) -> dict[str, list[Journal]]:
        """Return each recorded party's journals in order, including the partial journal of a running program."""
        by_party = {name: list(journals) for name, journals in self.runtime.recorded.items()}
        for name, journals in by_party.items():
            party = self.parties.get(name)
            if party is not None and party.journal is not None:
                journals.append(party.journal.without_results())

        return by_party

    def ask(self, party: str, request: Message) -> None:
        """Queue an owner request, to be delivered once the programs start."""
        self.runtime.ready.append((DELIVER, self.runtime.find(party), (OWNER, request)))

    def run(self) -> dict[str, Any]:
        """Run until every self-starting party has finished, and return their results by name.

        Raises:
            Deadlock: parties are waiting but no event is pending.
            PartyFailed: a self-starting program raised an exception that is not a HansaError.
        """
        if self.restored is None:
            self._start_run()
        else:
            self._continue_from_save(*self.restored)

        # Reference counting frees finished parties; the cyclic GC would only rescan the waiting ones repeatedly.
        thresholds = gc.get_threshold()
        gc.set_threshold(_GC_THRESHOLD)

        try:
            self._loop()
        finally:
            gc.set_threshold(*thresholds)

        return self.results

    def _start_run(self) -> None:
        """Schedule the crashes, and start the self-starting programs."""
        if self.network is not None:
            for time, name, restart in self.network.crashes():
                self.runtime.schedule(time, CRASH, name, restart)

        starters = [party for name, role in self.roles.items() if role.starts for party in self.rosters[name]]
        for name in starters:
            self._start(self.create(self.runtime.find(name)))

    def _continue_from_save(self, name: str, number: int, unread: Sequence[Incoming]) -> None:
        """Start the party that was saving when the snapshot was taken. All other programs have been replayed."""
        if name not in self.unfinished:
            return

        party = self.create(self.runtime.find(name), number)
        for incoming in unread:
            party.put(incoming)
        self._start(party)

    def _loop(self) -> None:
        """Dispatch events until the run ends. Virtual time advances only when both queues of due events are empty."""
        # These are bound to local names because the loop runs once for every message.
        runtime = self.runtime
        deliver = self._deliver
        computed = self._on_computed

        ready = runtime.ready
        results = runtime.results
        heap = runtime.heap
        while self.unfinished:
            if ready:
                code, target, payload = ready.popleft()
            elif results:
                code, target, payload = results.popleft()
            elif runtime.delayed_invitations:
                self._train_early()
                continue
            elif heap:
                runtime.clock, _, code, target, payload = heappop(heap)
            else:
                raise self._deadlock_error()

            if code == DELIVER:
                deliver(target, payload)
            elif code == COMPUTED:
                computed(target, payload)
            else:
                self._dispatch_rare_event(code, target, payload)

    def _train_early(self) -> None:
        """Submit the training for the invitations that are on their way, before the clock advances."""
        if self._early_training is None:
            self.runtime.delayed_invitations.clear()
        else:
            self._early_training.submit()

    def _after_save(self, name: str) -> None:
        """Report the save of a self-starting party, at which a checkpoint may be taken."""
        if self._early_training is not None:
            self._early_training.discard()
        self.on_save(name)

    def _dispatch_rare_event(self, code: int, target: Any, payload: Any) -> None:
        """Dispatch the infrequent events, which are kept out of the hot loop."""
        if code == REDELIVER:
            self._deliver(target, payload, redelivery=True)
        elif code == TIMER:
            self._on_timer(target, payload)
        elif code == WOKEN:
            if target.coroutine is payload:  # otherwise the program that slept has crashed since
                if target.journal is not None:
                    target.journal.steps.append(Step(self.clock, "woke"))
                self._resume(target, None)
        elif code == CRASH:
            self._crash(target, payload)
        else:
            self._restart(target)

    def _deliver(self, seat: Seat, incoming: Incoming, redelivery: bool = False) -> None:
        """Pass a message to the program that awaits it, to a program that it starts, or to the receiver's inbox."""
        name, role, _ = seat
        sender, message = incoming
        if self._inspects_deliveries:
            if self.network is not None and name in self.network.down:
                self.network.dropped += 1
                return
            if name in self.log.received and not redelivery:
                self.log.delivered(name, incoming)

        party = self.parties.get(name)
        if party is None:
            if type(message) not in self.roles[role].invitations:
                self.stale += 1
                return

            # The deliveries of a broadcast share one payload, so this is one if the last queued event has it too.
            # The payload is the third element of an event.
            ready = self.runtime.ready
            is_broadcast = ready and ready[-1][2] is incoming
            if is_broadcast and self._run_cohort(seat, incoming):
                return
            if self._early_training is not None and self._early_training.reply(seat, incoming):
                self.programs_started += 1
                return

            self._start(self.create(seat, None, incoming))
            return

        is_awaited = (
            party.kind is not None
            and isinstance(message, party.kind)
            and (party.sender is None or accepts(party.sender, sender))
            and (party.until is None or is_due(party.until, message))
        )
        if not is_awaited:
            party.put(incoming)
            return

        party.kind = None
        party.receiver = None
        if party.journal is not None:
            party.journal.steps.append(Step(self.runtime.clock, "took", incoming))

        self._resume(party, incoming)
        if party.receiver is not None and self.runtime.ready:
            self._deliver_in_bulk(party, party.receiver)

    def _deliver_in_bulk(self, party: SimulatedParty, receiver: BatchReceiver) -> None:
        """Pass the messages that are due next to a waiting party in one call, if its program takes them that way.

        The last of them is left to the main loop, so that the program has the same pending receive afterwards as if it
        had received each message.
        """
        if self._single_deliveries:
            self._single_deliveries -= 1
            return
        if party.journal is not None or party.name in self.log.received:  # each message must be recorded
            return
        if party.role.multi_party or not party.role.starts:  # an error in the bulk call must end the run
            return

        ready = self.runtime.ready
        name = party.name
        incoming: list[Incoming] = []
        for code, seat, payload in ready:
            if code != DELIVER or seat[0] != name:
                break
            incoming.append(payload)
        if len(incoming) < 2:
            return

        senders, messages = zip(*incoming[:-1], strict=True)
        if not self._take_many(party, receiver, senders, messages):
            # Trying again after each of these messages would take quadratic time.
            self._single_deliveries = len(senders)
            return

        for _ in senders:
            ready.popleft()

    def _run_cohort(self, first: Seat, invitation: Incoming) -> bool:
        """Run the vectorized round for the broadcast that fills the ready queue; return False if it does not apply.

        Such a round trains the invited parties in batches and sends their replies, without running their programs. See
        :mod:`hansa.simulation.engine.cohorts`.
        """
        if self._load_train is None:
            return False

        # Each party takes the id that its program would have had.
        first_number = self.programs_started + 1
        round = plan_round(self.runtime, self.parties, self._load_train, first, invitation, first_number)
        if round is None:
            return False

        self.runtime.ready.clear()
        self.programs_started += len(round.seats)

        training = round.step.training
        batches = self.batching.submit_cohort(training.params, round.cohort.train, training.works, training.keys)
        start = 0
        while batches:
            start = self._reply_for_batch(round, batches.popleft(), start, first_number, invitation)

            # Memory holds one batch of updates at a time, so its replies are delivered before the next one is taken.
            # Each event here is (DELIVER, seat, incoming).
            while batches and self.runtime.ready:  # the main loop delivers the last batch, which ends the round
                self._deliver(*self.runtime.ready.popleft()[1:])  # a variable would keep the last reply alive

        return True

    def _reply_for_batch(
        self, round: CohortRound, batch: Batch, start: int, first_number: int, invitation: Incoming
    ) -> int:
        """Pass the replies of one batch to the inviter, or queue them. Return where the next batch starts.

        Args:
            round: the vectorized round.
            batch: the batch.
            start: the position of its first party in the cohort.
            first_number: the program id of the cohort's first party.
            invitation: the broadcast that began the round.
        """
        outcomes = self.batching.take_outcomes(batch)
        end = start + len(outcomes)
        senders = round.cohort.names[start:end]
        replies = send_replies(self.runtime, round, start, outcomes)

        if not replies:  # something failed, which the parties' own programs must report
            for index in range(start, end):
                party = self.create(round.seats[index], first_number + index, invitation)
                self._finish_precomputed(party, outcomes[index - start])
        elif self.network is None:  # a network has already scheduled the deliveries
            self._pass_replies(round, senders, replies)

        return end

    def _pass_replies(self, round: CohortRound, senders: Sequence[str], replies: Sequence[Message]) -> None:
        """Pass replies that arrive at once to the inviter in one call, or queue them if it must receive each."""
        if self._take_many(round.inviter, round.receiver, senders[:-1], replies[:-1]):
            # The last reply is delivered as usual, which resumes the inviter's program.
            self.runtime.ready.append((DELIVER, round.inviter.seat, (senders[-1], replies[-1])))
        else:
            incoming = zip(senders, replies, strict=True)
            self.runtime.ready.extend((DELIVER, round.inviter.seat, pair) for pair in incoming)

    def _finish_precomputed(self, party: SimulatedParty, outcome: object) -> None:
        """Run a program whose only compute call has the result or exception ``outcome``."""
        party.job = PRECOMPUTED
        self._start(party)
        party.job = None

        if isinstance(outcome, Exception):
            self._resume(party, None, outcome)
        else:
            self._resume(party, outcome)

    def _take_many(
        self, party: SimulatedParty, receiver: BatchReceiver, senders: Sequence[str], replies: Sequence[Message]
    ) -> bool:
        """Pass replies to a waiting party in one call; return False if it must receive them one by one."""
        try:
            if not replies or not receiver.take_many(senders, replies):
                return False
        except WorkerLost:
            raise
        except Exception as error:
            self._on_failed(party, error)

        # Each receive would have drawn a tie-breaker, which checkpoints store.
        self.runtime.order += len(replies)
        party.order = self.runtime.order
        return True

    def create(self, seat: Seat, number: int | None = None, invitation: Incoming | None = None) -> SimulatedParty:
        """Create a party without starting its program.

        Args:
            seat: the party's name, role and roster index.
            number: the id of the program instance being restored; None allocates the next id.
            invitation: the invitation that starts the program.
        """
        if number is None:
            self.programs_started += 1
            number = self.programs_started

        name, role, index = seat
        party = SimulatedParty(self.runtime, seat, self.shard(role, index), self.states.get(name), number, invitation)
        self.parties[name] = party
        return party

    def close_programs(self) -> None:
        """End the programs that still wait when the run is over, so that they release what they hold, such as a thread."""
        for party in self.parties.values():
            if party.coroutine is not None:
                party.coroutine.close()

    def _start(self, party: SimulatedParty) -> None:
        """Start a party's program, and run it until it first waits."""
        party.coroutine = party.role.program(party)
        self._resume(party, None)

    def _resume(self, party: SimulatedParty, value: object, error: Exception | None = None) -> None:
        """Resume a suspended program with ``value``, or throw ``error`` into it."""
        program: Any = party.coroutine
        try:
            mark = program.send(value) if error is None else program.throw(error)
            while mark is RESTART_PROGRAM:  # with amnesia, a program starts again after each save
                program.close()
                program = party.role.program(party)
                party.coroutine = program
                mark = program.send(None)
        except StopIteration as stop:
            self._on_finished(party, stop.value)
        except WorkerLost:  # surfaces inside a program's compute call, but is not that party's failure
            raise
        except Exception as raised:
            self._on_failed(party, _strip_scheduler_frame(raised))

    def _on_finished(self, party: SimulatedParty, result: object) -> None:
        """Remove a program that has ended. Its unread invitations are delivered again, to start further programs."""
        name = party.name
        del self.parties[name]
        if party.role.starts:
            self.results[name] = result
            self.unfinished.discard(name)

        if party.invitation is not None:
            # Never redeliver the starting invitation: a program that returns without reading it would loop forever.
            self.stale += 1

        if party.inbox is not None:
            for incoming in party.inbox:
                _, message = incoming
                if type(message) in party.role.invitations:
                    self.runtime.ready.append((REDELIVER, party.seat, incoming))
                else:
                    self.stale += 1

        if party.journal is not None:
            self.runtime.close(name, party.journal)
        if party.timer is not None:
            party.release()  # the heap still references the party

    def _on_failed(self, party: SimulatedParty, error: Exception) -> None:
        """Handle a program's exception: raise it if the run needs this party, and otherwise record it and continue."""
        text = "".join(traceback.format_exception(error))
        if party.role.starts and not self._can_continue_without(party.name):
            if isinstance(error, HansaError):
                raise error

            failure = PartyFailed(f"{type(error).__name__}: {error}", party=party.name, traceback=text)
            if is_out_of_memory(error):
                failure.set_remedy(HINT)
            raise failure from error

        self.on_failure(Failure(party.name, self.clock, error, text))
        _clear_frames(error)
        self._on_finished(party, None)

    def _on_computed(self, party: SimulatedParty, job: Job) -> None:
        """Resume a program with the result or the exception of its compute call, which runs now if it has not yet."""
        if party.job is not job:  # the party crashed meanwhile
            return

        party.job = None
        result: Any = None
        failure: Exception | None = None
        try:
            result = self.batching.result(job)
        except WorkerLost:
            raise
        except Exception as error:
            failure = _strip_scheduler_frame(error)

        if party.journal is not None:
            party.journal.steps.append(Step(self.clock, "computed", result if failure is None else failure))

        self._resume(party, result, failure)

    def _on_timer(self, party: SimulatedParty, timer: tuple[float, int]) -> None:
        """Time out a party's receive, unless the timer dates from an earlier one."""
        if party.timer is not timer:
            self.runtime.stale_timers -= 1
            return

        party.timer = None
        if party.kind is None or party.deadline is None:
            return

        if party.deadline > self.clock:  # a later receive has reused this timer
            party.arm_timer(party.deadline)
        else:
            self._resume(party, None, party.expire())

    def _crash(self, name: str, restart: float | None) -> None:
        """Kill a party's program, and schedule its restart ``restart`` seconds later; None means never."""
        assert self.network is not None
        if name in self.network.down:
            return  # a process that is already down cannot die again

        party = self.parties.pop(name, None)
        if party is not None:
            if party.coroutine is not None:
                party.coroutine.close()
            if party.journal is not None:
                self.runtime.close(name, party.journal)
            party.release()

        self.runtime.caches.pop(name, None)
        self.network.down.add(name)
        if restart is not None:
            self.runtime.schedule(self.clock + restart, RESTART, name, None)
        elif name in self.unfinished:
            error = PartyFailed("crashed and does not restart", party=name)
            if not self._can_continue_without(name):
                raise error
            self.on_failure(Failure(name, self.clock, error, ""))
            self.results[name] = None
            self.unfinished.discard(name)

    def _can_continue_without(self, name: str) -> bool:
        """Return whether the run can continue without this party: it is one of several peers, and not the last."""
        has_others = len(self.unfinished) > 1 or any(result is not None for result in self.results.values())
        _, role, _ = self.runtime.find(name)
        return self.roles[role].multi_party and has_others

    def _restart(self, name: str) -> None:
        """Bring a crashed party back. A program that the run awaits starts again from its last save."""
        assert self.network is not None
        self.network.down.discard(name)
        if name in self.unfinished:
            self._start(self.create(self.runtime.find(name)))

    def _deadlock_error(self) -> Deadlock:
        """Return the error that lists what each running program waits for."""
        waits = [f"{party.name} for {party.describe_wait()}" for party in self.parties.values()]
        if len(waits) > _MAX_LISTED_WAITS:
            waits = [*waits[:_MAX_LISTED_WAITS], "..."]

        deadlock = f"deadlock: all parties are waiting and no message is in flight: {'; '.join(waits)}"
        text = "; ".join([deadlock, *describe_rejections(self.refused)])
        return Deadlock(text, remedy="add a timeout to the receive (within=)")


def describe_rejections(refused: Mapping[tuple[str, str, str], int]) -> list[str]:
    """Format a warning for each kind of message that was dropped because the receiver's role does not accept it.

    >>> describe_rejections({("client", "TrainTask", "client"): 2})
    ['2 TrainTask from client to client were dropped: add the class to Role.receives of client, or do not send it']
    """
    return [
        f"{count} {kind} from {sender} to {to} were dropped: add the class to Role.receives of {to}, or do not send it"
        for (sender, kind, to), count in refused.items()
    ]


def _strip_scheduler_frame(error: Exception) -> Exception:
    """Strip the scheduler's frame from an error's traceback, because that frame keeps the party alive."""
    frames = error.__traceback__
    return error.with_traceback(None if frames is None else frames.tb_next)


def _clear_frames(error: BaseException) -> None:
    """Clear the frames of an exception chain; otherwise every recorded failure would keep a model in memory."""
    chain: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in chain:
        traceback.clear_frames(current.__traceback__)
        chain.append(current)
        current = current.__cause__ or current.__context__


def _ends_run(role: Role) -> bool:
    """Return whether the run waits for the programs of this role to end."""
    return role.starts if role.ends_run is None else role.ends_run
