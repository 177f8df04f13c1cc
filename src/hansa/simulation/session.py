"""The lifecycle of one simulated run: party setup, round records, checkpoints and results.

:func:`hansa.simulate` validates its arguments and passes them to a :class:`Session`, which runs in three phases:

1. Setup starts the workers and builds the scheduler. A resumed run restores its checkpoint into the scheduler. The
   trackers are then told that the run begins.
2. The scheduler runs the parties' programs. It calls the session's ``_on_*`` methods, which record each round, write
   checkpoints and collect the parties' failures.
3. The end builds the :class:`Run`, writes its results to the run folder, and tells the trackers.

A *self-starting* party is one whose program runs without waiting for a first message, such as a server or a peer. The
run's model comes from these parties, and their saves trigger the checkpoints.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from dataclasses import replace as replaced
from itertools import chain, islice
from time import perf_counter, time
from typing import TYPE_CHECKING, Any, Final

from hansa.artifacts import checkpoint_file, model_file, party_states, personal_models, result_table
from hansa.artifacts.chat_scores import store_chat_scores
from hansa.artifacts.gains import read_gains
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.records import (
    MAX_MEMBERS,
    BaselineTracker,
    BatchTracker,
    ReportTracker,
    RoundRecord,
    RunEnd,
    RunInfo,
    Status,
    Tracker,
    build_round_record,
)
from hansa.artifacts.round_timing import RoundClock, RoundTiming
from hansa.artifacts.saved_run import serialize_declarations
from hansa.artifacts.unfinished_model import UnfinishedModel
from hansa.config import schema
from hansa.config.schema import write
from hansa.core.capabilities import get_capabilities, get_learner_facts
from hansa.core.examples import Examples
from hansa.core.initial_model import files_of
from hansa.core.introspection import implements
from hansa.core.learner import Learner, check_device, get_full_model
from hansa.core.learner.optional import NAME_GPU, SupportsDeviceCheck
from hansa.core.message import Message
from hansa.core.out_of_memory import HINT, is_out_of_memory
from hansa.core.params import Params
from hansa.core.party import HasParams, SecureSumEmulation
from hansa.core.patterns.progress import AssessedProgress, PooledProgress, list_assessments
from hansa.core.patterns.skipped_rounds import explain_untrained
from hansa.core.pipeline import needs_secret_cohorts
from hansa.core.protocol import Progress, Role
from hansa.core.rng import Key
from hansa.core.run_scope import open_run_scope
from hansa.core.threads import limit_threads
from hansa.data import FederatedData
from hansa.data.neighbours import list_public_sizes
from hansa.errors import (
    ConfigError,
    DeadlineExpired,
    HansaError,
    PolicyRefused,
    QuorumNotReached,
    RunError,
    limit_round,
    nearest,
)
from hansa.learners.metrics import own_metrics
from hansa.learners.training.error_hints import remedy
from hansa.monitoring.run_folder import RunFolder
from hansa.plan import Plan
from hansa.plan.deadlines import find_deadline
from hansa.plan.plan import format_resolved
from hansa.plan.private_setup import list_setup_entries
from hansa.privacy.lineage import Ancestor
from hansa.reporting.privacy_cost import PrivacyCost
from hansa.simulation.engine import checkpoint
from hansa.simulation.engine.batching import Batching
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.network import Devices, FaultPlan, Network
from hansa.simulation.engine.placement import Placement
from hansa.simulation.engine.scheduler import Failure, Scheduler
from hansa.simulation.model_files import add_assessments, defer_signature, write_models
from hansa.simulation.noise_key import store_noise_key
from hansa.simulation.parties import Earlier, build_federation
from hansa.simulation.plan_data import select_query_data
from hansa.simulation.private_advice import list_private_advice
from hansa.simulation.provenance import Provenance, fingerprint_data, pools_test_rows
from hansa.simulation.recording.build import Determinants
from hansa.simulation.rehearsal import Node, Rehearsal, list_losses
from hansa.simulation.run import Run
from hansa.simulation.secure_sums import accept_plaintext
from hansa.simulation.server_devices import warn_of_drawn_servers
from hansa.simulation.settings import Simulation
from hansa.simulation.sites import SitedData, Sites, open_sites
from hansa.simulation.workers.startup import start_pool

if TYPE_CHECKING:
    from hansa.simulation.attack_hooks import AttackHooks, RunControl
    from hansa.simulation.baselines.training import Baselines
    from hansa.simulation.resume import Resumption
    from hansa.simulation.workers.pool import WorkerPool

MAX_ERROR_CHARS: Final = 500
"""The maximum number of characters of a party's error quoted in a run's ``cause``."""


@dataclass
class Session:
    """The mutable state of a run in progress.

    Args:
        plan, settings: the run's plan and simulation settings.
        data: the parties' data; the first role's if several roles own data.
        params: the initial model.
        folder: the run folder, or None.
        trackers: trackers in addition to the run folder.
        role_data: the data by role.
        inputs: earlier runs, keyed by the plan's input names.
        owner_requests: owner requests by party.
        run_baselines: trains the baselines, given the completed run, the data with its sites, and a progress callback;
            None if the run has none.
        determinants: what the run's manifest records.
        passed_inputs: the names of the inputs that the caller passed, rather than the plan.
        amnesia: whether to restart every self-starting program from its state at each save.
        server_examples, public: the server's examples, and the public examples held by all parties.
        ancestors: the runs and files that the run derives from.
        ignores_plan_data: whether the plan has a ``[data]`` table, but other data was passed.
        attacks: the attacks of the settings, prepared for this run; None if there are none.
        run_control: runs the control runs that show whether the attacks are harmful; None skips them.
        secure_sum_emulation: how the run emulates its secure sums; None if it does not.
        node: the node of the setting ``node``, if it is set.
        measure_cost: compares the completed run, given its data, with the same job without DP; None skips that.
    """

    plan: Plan
    data: FederatedData
    settings: Simulation
    params: Params
    folder: RunFolder | None
    trackers: Sequence[Tracker]
    role_data: Mapping[str, FederatedData]
    inputs: Mapping[str, Earlier]
    owner_requests: Mapping[str, Sequence[Message]]
    run_baselines: Callable[[Run, FederatedData, Callable[[int, int, str], None]], Baselines] | None
    determinants: Determinants
    passed_inputs: Sequence[str]
    amnesia: bool = False
    server_examples: Examples | None = None
    public: Examples | None = None
    ancestors: tuple[Ancestor, ...] = ()
    ignores_plan_data: bool = False
    attacks: AttackHooks | None = None
    run_control: RunControl | None = None
    secure_sum_emulation: SecureSumEmulation | None = None
    node: Node | None = None
    measure_cost: Callable[[Run, FederatedData], PrivacyCost | None] | None = None

    def __post_init__(self) -> None:
        self.started = perf_counter()

        # The run's plan may be simulated again, and must then get other noise.
        self.noise_key = self.plan.noise_key
        if self.noise_key:
            self.plan = replaced(self.plan, noise_key=b"")

        self.log = MessageLog(self.settings.record, digest=self.settings.digest)
        self.is_sampling_secret = _is_sampling_secret(self.plan, len(self.data))
        if self.folder is not None:
            self.trackers = [self.folder, *self.trackers]
        self.batch_trackers = [tracker for tracker in self.trackers if isinstance(tracker, BatchTracker)]

        # The setup assigns these before the scheduler runs.
        self.resumption: Resumption | None = None
        self.scheduler: Scheduler | None = None
        self.sites: Sites | None = None
        self.provenance = Provenance()
        self.manifest: Manifest | Callable[[], Manifest] = Manifest()

        # The scheduler's callbacks update these during the run.
        self.history: list[RoundRecord] = []
        self.failures: list[Failure] = []
        self.round_started = self.started
        self.phase_seconds: dict[str, float] = {}  # the current round's compute time, by method or function name
        self.longest_call = 0.0  # the seconds of one party's longest computation
        self._describe_checks: Callable[[], list[str]] = list  # what the sites' checks of their tables have changed
        self.pooled_report: Progress | None = None  # the latest report with assessments or pooled counts

    def check(self) -> Manifest:
        """Raise the ``ConfigError`` that the setup would, without starting workers or programs, and return the manifest."""
        self._check_device()

        roles = self.plan.protocol.roles(self.plan.learner, self.plan.aggregation)
        batching = self._build_batching(self.plan.learner, None, roles, is_network_ideal=True)
        self._build_scheduler(roles, self.role_data, select_query_data(self.plan, self.role_data), batching, None)
        return self.determinants.record(None)

    @property
    def _trains_here(self) -> bool:
        """Whether this machine runs the learner. Ray's driver needs no GPU."""
        return not self.settings.backend and "learner" in self.plan.protocol.uses

    def _check_device(self) -> None:
        if self._trains_here:
            check_device(self.plan.learner)

    @property
    def _digest(self) -> str:
        """The digest that identifies the run."""
        return self.plan.digest if self.resumption is None else self.resumption.digest

    def _name_gpus(self) -> str:
        """Return the names of the GPUs on which the learner trains; empty if it uses none."""
        if not self._trains_here or "torch" not in sys.modules:
            return ""

        learner = self.plan.learner
        devices = get_learner_facts(learner).list_devices() if implements(learner, SupportsDeviceCheck) else ()
        names = [NAME_GPU.load()(device) for device in devices]
        return " and ".join(dict.fromkeys(filter(None, names)))

    @open_run_scope()
    def run(self, resume: bool) -> Run:
        """Run the plan to its end, from the folder's checkpoint if ``resume`` is set."""
        self._check_device()

        # A run that cannot resume is rejected before any worker or script starts.
        path = None if self.folder is None else self.folder.path
        if resume:
            from hansa.simulation.resume import Resumption

            assert self.folder is not None
            self.resumption = Resumption(self.folder, self.determinants, self.data, self.passed_inputs)
            self.manifest = self.resumption.manifest
        elif path is not None:
            self.manifest = self.determinants.record(path)
        else:
            self.manifest = self.determinants.record_on_demand()

        with open_sites(self.plan, self.settings, path, resume) as sites:
            self.sites = sites
            return self._run(resume, sites)

    def _run(self, resume: bool, sites: Sites | None) -> Run:
        """Set up the workers and the scheduler, run the programs, and return the finished run."""
        settings = self.settings
        learner = self.plan.learner
        query_data = select_query_data(self.plan, self.role_data)

        # An attack changes the attackers' examples, or the updates that they send.
        aggregation = self.plan.aggregation
        data = self.data
        if self.attacks is not None:
            data = self.attacks.data
            aggregation = self.attacks.aggregation
            self.role_data = dict.fromkeys(self.role_data, data)

        # A site is a party's private folder, for learners that keep state there. The examples carry it to the learner.
        role_data = self.role_data
        if sites is not None:
            data = SitedData(data, sites)
            role_data = {role: SitedData(part, sites) for role, part in role_data.items()}

        roles = self.plan.protocol.roles(learner, aggregation)
        if self.attacks is not None:
            roles = self.attacks.wrap_roles(roles)
        if self.secure_sum_emulation == "direct":
            roles = accept_plaintext(roles)

        is_network_ideal = settings.faults == FaultPlan() and settings.devices == Devices()
        network = None if is_network_ideal else _build_network(settings, self.plan)

        pool = start_pool(settings, learner, data, self.params)
        try:
            with limit_threads(settings.threads):
                batching = self._build_batching(learner, pool, roles, is_network_ideal)
                scheduler = self._build_scheduler(roles, role_data, query_data, batching, network)
                self.scheduler = scheduler
                if resume:
                    completed_rounds = self._restore(scheduler)
                else:
                    completed_rounds = 0
                    self._queue_owner_requests(scheduler)

                self._begin(completed_rounds)
                status, cause, error = self._run_scheduler(scheduler)
        finally:
            if pool is not None:
                pool.close()

        try:
            return self._end(scheduler, status, cause, error)
        finally:
            scheduler.close_programs()

    def _build_batching(
        self, learner: Learner, pool: WorkerPool | None, roles: Mapping[str, Role], is_network_ideal: bool
    ) -> Batching:
        """Return the part of the engine that runs the parties' trainings and evaluations in batches."""
        # In these runs, a checkpoint can fall between computing an update and summing it; see Batching's ``detach``.
        detach_updates = not is_network_ideal or any(role.continuous for role in roles.values())

        # A placement lets this process train some batches itself. Ray's driver may lack the workers' GPUs and memory.
        has_forked_workers = pool is not None and not self.settings.backend
        placement = Placement() if has_forked_workers else None

        is_timed = self.trackers or find_deadline(schema.write(self.plan.protocol)) is not None
        on_batch = self._on_batch if is_timed else None
        return Batching(learner, pool, detach_updates, on_batch, placement=placement)

    def _build_scheduler(
        self,
        roles: Mapping[str, Role],
        role_data: Mapping[str, FederatedData],
        query_data: Mapping[str, FederatedData],
        batching: Batching,
        network: Network | None,
    ) -> Scheduler:
        """Assign the parties to their roles, check the names in the settings, and connect a scheduler to this session."""
        settings = self.settings
        parties = build_federation(
            self.plan,
            roles,
            role_data,
            self.inputs,
            self.server_examples,
            self.public,
            query_data=query_data,
            checker=self.determinants.checker,
            digest=self._digest,
        )
        for name in (*settings.record, *self.owner_requests):
            if not any(name in roster for roster in parties.rosters.values()):
                argument = "asked" if name in self.owner_requests else "record"
                raise ConfigError(f"{argument}: no party is named {name!r}")

        self._describe_checks = parties.describe_checks
        _check_names(settings, parties.rosters, roles)
        warn_of_drawn_servers(settings.devices, parties.rosters, roles)

        # The clocks record which parties responded in each round and when, which would reveal a secret cohort.
        if network is not None and not self.is_sampling_secret:
            network.clocks = {
                name: RoundClock(0.0) for name, role in roles.items() if role.starts and not role.multi_party
            }

        return Scheduler(
            roles=roles,
            rosters=parties.rosters,
            shard=parties.shard,
            key=Key.root(self.plan.seed),
            batching=batching,
            network=network,
            log=self.log,
            observe=self._on_report,
            on_save=self._on_save,
            on_failure=self._on_failure,
            agreement=parties.agreement,
            inputs=parties.inputs,
            amnesia=self.amnesia,
            snapshots=self.folder is not None and settings.checkpoint_every > 0,
            record=settings.record,
            load_train=parties.list_train,
            output_checker=parties.checker,
            noise_key=self.noise_key,
            secure_sum_emulation=self.secure_sum_emulation,
        )

    def _queue_owner_requests(self, scheduler: Scheduler) -> None:
        """Queue the requests that the parties' owners make at the start of a new run."""
        for party, requests in self.owner_requests.items():
            for request in requests:
                scheduler.ask(party, request)

    def _restore(self, scheduler: Scheduler) -> int:
        """Continue from the folder's checkpoint, and return the number of rounds that were completed."""
        assert self.resumption is not None
        self.history, recorded_ancestors = self.resumption.restore(scheduler)

        # The folders of the run's inputs may have changed since it began.
        if recorded_ancestors:
            self.ancestors = recorded_ancestors
        return self.history[-1].round if self.history else 0

    def _begin(self, completed_rounds: int) -> None:
        """Record the run's provenance, and describe the run to the trackers."""
        assert self.scheduler is not None
        owner_rosters = [self.scheduler.rosters[name] for name, role in self.scheduler.roles.items() if role.owns_data]
        n_parties = sum(map(len, owner_rosters))

        sizes: tuple[int, ...] = ()
        if self.plan.hides_rows:
            sizes = tuple(list_public_sizes(self.data))
        elif self.folder is not None:
            sizes = tuple(self.data.sizes.tolist())

        fingerprints = fingerprint_data(self.plan, self.role_data.values())
        self.provenance = Provenance(
            ancestors=self.ancestors,
            fingerprints=fingerprints,
            population=n_parties,
            sizes=sizes,
            began=time(),
            emulates_secure_sums=self.secure_sum_emulation is not None,
            pools_test_rows=pools_test_rows(self.data),
            has_secret_noise=bool(self.noise_key),
        )

        input_files = files_of(self.plan.inputs)
        input_runs = {name: earlier.folder.resolve().name for name, earlier in self.inputs.items() if earlier.folder}
        members = islice(chain.from_iterable(owner_rosters), MAX_MEMBERS)
        records_examples = self.folder is not None and not self.plan.dp_unit
        info = RunInfo(
            name=self.plan.name,
            plan=format_resolved(self.plan),
            digest=self._digest,
            learned_codebook=list_setup_entries(self.plan),
            rounds=None if self.plan.protocol.driver else self.plan.protocol.terms().last,  # a driver has only a limit
            parties=n_parties,
            parameters=self.params.size,
            first_round=completed_rounds,
            settings=self._settings_to_record(),
            statement=None if self.folder is None else self.provenance.build_statement(self.plan),
            members=dict.fromkeys(members, ""),
            began=self.provenance.began,
            bundle=b"" if self.plan.bundle is None else self.plan.bundle.encoded,
            examples=self.data.source_examples if records_examples else None,
            inputs=input_files | input_runs,
            has_devices=self.plan.protocol.terms().has_devices,
            folder="" if self.folder is None else str(self.folder.path),
            gpu=self._name_gpus(),
        )
        for tracker in self.trackers:
            tracker.begin(info)

        if self.folder is not None:
            assert isinstance(self.manifest, Manifest)
            self.folder.write_manifest(self.manifest)
            store_noise_key(self.folder.path, self.noise_key)
            self.folder.write_features(self.data)
            self.folder.annotate(serialize_declarations(own_metrics(self.plan.learner)))
            self.folder.annotate({"plan_data": False} if self.ignores_plan_data else {})

    def _settings_to_record(self) -> dict[str, Any]:
        """Return the simulation settings to store in the run folder."""
        settings: dict[str, Any] = {
            "workers": 0 if self.settings.backend else self.settings.processes,
            "faults": asdict(self.settings.faults),
        }
        if self.settings.attacks:
            settings["attacks"] = write(self.settings.attacks)
        if self.noise_key:
            settings["has_secret_noise"] = True
        if self.secure_sum_emulation is not None:
            settings["secure_sum_emulation"] = self.secure_sum_emulation
        return settings

    def _run_scheduler(self, scheduler: Scheduler) -> tuple[Status, str, Exception | None]:
        """Run the programs, and return the run's status, its cause and its error."""
        try:
            scheduler.run()
            self._require_trained_model(scheduler)
        except KeyboardInterrupt:
            cause = "interrupted from the keyboard"
            if self.folder is not None and (self.folder.path / checkpoint_file.FILE).exists():
                cause += f"; continue with resume=True, or --resume {self.folder.path}"
            return "interrupted", cause, None
        except HansaError as error:
            if isinstance(error, RunError) and self.history:
                error.set_round(limit_round(error.round, self.history[-1].round))
            detailed_error = _attach_cause(error, self.failures)
            return "failed", str(detailed_error), detailed_error
        return "completed", "", None

    def _require_trained_model(self, scheduler: Scheduler) -> None:
        """Fail a run in which no round counted, which ``missed_quorum = "skip"`` would hide."""
        server = next((party for party, _ in _iter_starting_parties(scheduler)), "")
        untrained = explain_untrained(self.history, server)
        if untrained is None:
            return

        # In a simulation the user owns every party, and may see its error. A timeout would add nothing to the cause.
        first = next((failure for failure in self.failures if not isinstance(failure.error, DeadlineExpired)), None)
        if first is None:
            raise untrained

        text = " ".join(str(first.error).split())[:MAX_ERROR_CHARS]
        raise QuorumNotReached(
            f"{untrained.what}; {first.party}: {type(first.error).__name__}: {text}",
            party=server,
            round=untrained.round,
            remedy=remedy(first.error) or "correct this error, and start a new run",
            missing={},
        ) from first.error

    def _end(self, scheduler: Scheduler, status: Status, cause: str, error: Exception | None) -> Run:
        """Build the run, write its results to the folder, train the baselines, and tell the trackers."""
        results = dict(scheduler.results)
        final = _find_final_model(scheduler)
        best = _find_best_model(scheduler, self.data)
        if explain_untrained(self.history) is not None:  # the initial model is no result
            results = {}
            final = best = None

        answer = result_table.describe_answer(results.get("server"))

        follows_rules = self.determinants.checker is not None
        losses = []
        if follows_rules:
            losses = list_losses(self.history, result_table.read_answer({"answer": answer}), self.failures)
            losses += [f"changed: {change}" for change in self._describe_checks()]
            assessments = () if self.pooled_report is None else list_assessments(self.pooled_report)
            losses += list_private_advice(self.plan, self.data, final, assessments)
        parameters = 0 if final is None else final.size
        has_failed = status == "failed"
        rehearsal = Rehearsal(
            self.plan, self.role_data, self.node, follows_rules, losses, has_failed, parameters, self.longest_call
        )

        run = Run(
            plan=self.plan,
            status=status,
            cause=cause,
            params=final,
            results=results,
            history=self.history,
            failures=self.failures,
            seconds=perf_counter() - self.started,
            time=scheduler.clock,
            log=self.log,
            stale=scheduler.stale,
            gains=read_gains({}, self.history, own_metrics(self.plan.learner)),
            error=error,
            states=dict(scheduler.states),
            refused=scheduler.refused,
            journals=scheduler.journals(),
            folder=None if self.folder is None else self.folder.path,
            best=best,
            unfinished=self._find_unfinished_model(scheduler) if final is None and status != "completed" else None,
            answers=scheduler.runtime.answers,
            provenance=self.provenance,
            describe=defer_signature(self.data),
            recorded=self.manifest,
            rehearsed=rehearsal.conclude(),
            checker=self.determinants.checker,
            noise_key=self.noise_key if self.settings.record else b"",
            secure_sum_emulation=self.secure_sum_emulation,
        )
        if self.attacks is not None:
            effect = self.attacks.assess(run, self.data, self.run_control)
            run = replaced(run, attack_effect=effect)
        if self.folder is not None:
            self._write_results(self.folder, run)
        run = add_assessments(self.folder, run, self.data, self.pooled_report)
        if self.measure_cost is not None and status == "completed":
            run = replaced(run, privacy_cost=self.measure_cost(run, self.data))
        if run.privacy_cost is None and scheduler.runtime.exact_scores:
            run = replaced(run, privacy_cost=PrivacyCost.from_site_scores(scheduler.runtime.exact_scores.values()))
        if self.folder is not None and run.privacy_cost is not None:
            self.folder.annotate(run.privacy_cost.to_status())
        if status == "completed":
            run = self._add_baselines(run)

        traffic = {name: {"messages": counts.messages, "bytes": counts.nbytes} for name, counts in run.traffic.items()}
        failures = {failure.party: f"{type(failure.error).__name__}: {failure.error}" for failure in self.failures}
        gains = {} if run.gains is None else run.gains.to_dict()
        end = RunEnd(run.status, run.cause, run.seconds, traffic, failures, run.baselines, answer=answer, gains=gains)
        self._end_trackers(end)

        # A warning may be configured to raise, so it comes after everything has been stored.
        if self.attacks is not None and run.attack_effect is not None:
            self.attacks.warn_of_effect(run.attack_effect)
        return run

    def _find_unfinished_model(self, scheduler: Scheduler) -> UnfinishedModel | None:
        """Return the last model of a run that ended early, unless it is untrained or a federation would withhold it."""
        if any(isinstance(failure.error, PolicyRefused) for failure in self.failures):
            return None
        if self.folder is not None and (self.folder.path / model_file.FILE).exists():
            return None  # a completed run was extended, and its finished model must not be lost

        for party, role in _iter_starting_parties(scheduler):
            state: Any = scheduler.states.get(party)
            has_model = role.saves_model and isinstance(state, HasParams) and state.params is not None
            if has_model and UnfinishedModel(state.params, state.round).is_trained(self.history):
                return UnfinishedModel(get_full_model(self.plan.learner, state.params, self.data.example), state.round)
        return None

    def _end_trackers(self, end: RunEnd) -> None:
        """Tell the trackers that the run has ended, and write the files of a query's answer."""
        for tracker in self.trackers:
            if self.folder is not None and isinstance(tracker, ReportTracker):
                tracker.begin_report()

        if not end.answer or self.folder is None:
            for tracker in self.trackers:
                tracker.end(end)
            return

        from hansa.presentation.plots.choice import reuse_drawings
        from hansa.reporting.answer_files import write_answer_files

        with reuse_drawings():
            for tracker in self.trackers:
                tracker.end(end)
            write_answer_files(self.folder.path)  # from the status that the folder has just stored

    def _add_baselines(self, run: Run) -> Run:
        """Return a completed run with its baselines, or as an interrupted run if the user does not wait for them."""
        if self.run_baselines is None:
            return run

        baseline_trackers = [tracker for tracker in self.trackers if isinstance(tracker, BaselineTracker)]

        def show_progress(done: int, total: int, activity: str) -> None:
            for tracker in baseline_trackers:
                tracker.baselines(done, total, activity)

        sited_data = self.data if self.sites is None else SitedData(self.data, self.sites)
        try:
            with limit_threads(self.settings.threads):
                baselines = self.run_baselines(run, sited_data, show_progress)
        except KeyboardInterrupt:
            return replaced(
                run, status="interrupted", cause="interrupted from the keyboard while the baselines trained"
            )

        if self.folder is not None and baselines.chat_scores is not None:
            self.folder.annotate(store_chat_scores(baselines.chat_scores))

        return replaced(
            run,
            baselines=baselines.central,
            gains=run.gains if baselines.gains is None else baselines.gains,
            chat_scores=baselines.chat_scores,
            seconds=perf_counter() - self.started,
        )

    def _write_results(self, folder: RunFolder, run: Run) -> None:
        """Write the run's models, and the parties' final states and results."""
        write_models(folder, run, self.data)
        if run.status == "completed":
            store_noise_key(folder.path, b"")
        if run.attack_effect is not None:
            folder.annotate({"attack_effect": asdict(run.attack_effect)})

        if run.states:
            party_states.write(folder.path, run.states)
        for name, result in run.results.items():
            result_table.write(folder.path, name, result)
            result_table.write_further(folder.path, name, result)
            personal_models.write_result(folder.path, name, result)

    def _on_report(self, sender: str, message: Message) -> None:
        """Record the round that a party reports to the observer, and pass the record to the trackers."""
        if not isinstance(message, Progress):
            raise RunError(f"sent {type(message).__name__} to the observer, which accepts only Progress", party=sender)

        now = perf_counter()
        assert self.scheduler is not None
        virtual_time = self.scheduler.clock
        network = self.scheduler.network
        response_times: Mapping[str, float] = {}
        if network is not None and sender in network.clocks:
            response_times = network.clocks[sender].end(virtual_time).answers

        phases = {name: round(seconds, 4) for name, seconds in self.phase_seconds.items()}
        timing = RoundTiming(phases, response_times)

        # A round's bytes would reveal the size of a secret cohort, and those of a direct emulation are not the plan's.
        omits_traffic = self.is_sampling_secret or self.secure_sum_emulation == "direct"
        traffic = None if omits_traffic else self.log.count_bytes()
        record = build_round_record(message, virtual_time, now - self.round_started, timing, traffic=traffic)
        if self.attacks is not None:
            record = self.attacks.add_distances(record)
        self.history.append(record)
        if isinstance(message, AssessedProgress | PooledProgress):
            self.pooled_report = message

        self.round_started = now
        self.phase_seconds = {}

        for tracker in self.trackers:
            try:
                tracker.round(record)
            except Exception as error:
                # The reporting party calls this, but must not be blamed for the tracker's error.
                raise RunError(
                    f"the tracker {type(tracker).__name__} raised {type(error).__name__}: {error}",
                    round=message.round,
                    remedy="fix or remove the tracker; a run in a folder can be resumed",
                ) from error

    def _on_batch(self, name: str, parties: int, start: int, end: int) -> None:
        """Add a batch's run time to the current round's. ``start`` and ``end`` are in nanoseconds."""
        self.phase_seconds[name] = self.phase_seconds.get(name, 0.0) + (end - start) / 1e9
        self.longest_call = max(self.longest_call, (end - start) / 1e9 / max(1, parties))
        for tracker in self.batch_trackers:
            tracker.batch(name, parties, start, end)

    def _on_save(self, party: str) -> None:
        """Write a checkpoint after a party has saved its state, if one is due after the last reported round."""
        every = self.settings.checkpoint_every
        if self.folder is None or not every or not self.history:
            return

        # A finished driver deletes its journal, without which the run cannot resume from an earlier checkpoint.
        assert self.scheduler is not None
        has_driver_finished = getattr(self.scheduler.states.get(party), "is_finished", False)

        round = self.history[-1].round
        if round % every != 0 and not has_driver_finished:
            return

        # With several self-starting parties, only the first triggers checkpoints.
        first_party, _ = next(_iter_starting_parties(self.scheduler))
        if party != first_party:
            return

        assert isinstance(self.manifest, Manifest)
        snapshot = checkpoint.take(self.scheduler, party, self.manifest.checkpoint_key)
        keep_every = self.settings.keep_checkpoints
        keep = keep_every > 0 and round % keep_every == 0
        self.folder.write_checkpoint(snapshot, self.history, keep=keep)
        if self.sites is not None:
            self.sites.mark_checkpoint()

    def _on_failure(self, failure: Failure) -> None:
        """Record that a party's program raised, and stop the run if the settings say so."""
        self.failures.append(failure)
        if self.settings.on_failure == "stop":
            general = "its traceback is in Run.failures; on_failure='continue' continues without this party"
            raise RunError(
                f"{type(failure.error).__name__}: {failure.error}",
                party=failure.party,
                remedy=HINT if is_out_of_memory(failure.error) else general,
            ) from failure.error


def _iter_starting_parties(scheduler: Scheduler) -> Iterator[tuple[str, Role]]:
    """Yield each party that starts by itself, such as a server or a peer, with its role."""
    for role_name, role in scheduler.roles.items():
        if role.starts:
            for party in scheduler.rosters[role_name]:
                yield party, role


def _find_final_model(scheduler: Scheduler) -> Params | None:
    """Return the model of the first self-starting party whose program returned one."""
    for party, _ in _iter_starting_parties(scheduler):
        result = scheduler.results.get(party)
        if isinstance(result, Params):
            return result
    return None


def _find_best_model(scheduler: Scheduler, data: FederatedData) -> Params | None:
    """Return the best model according to the first self-starting party that tracks one in its state."""
    for party, role in _iter_starting_parties(scheduler):
        if role.best is not None and party in scheduler.states:
            return role.best(scheduler.states[party], data.example)
    return None


def _build_network(settings: Simulation, plan: Plan) -> Network:
    """Return the simulated network, which models training times from the learner's settings and each call's overrides."""
    capabilities = get_capabilities(plan.learner)
    epochs = capabilities.get_setting("epochs")
    batch_size = capabilities.get_setting("batch_size")
    key = Key.root(plan.seed).child("network")

    return Network(
        faults=_restrict_to_devices(settings.faults, plan),
        devices=settings.devices,
        key=key,
        epochs=epochs if isinstance(epochs, int) else 1,
        batch_size=batch_size if isinstance(batch_size, int) else 0,
        steps=capabilities.get_setting("steps"),
        accumulation=capabilities.get_setting("accumulate_grad_batches", 1),
    )


def _restrict_to_devices(faults: FaultPlan, plan: Plan) -> FaultPlan:
    """Return a fleet's faults, whose random ones affect only the devices' messages unless they name others.

    The links between a fleet's servers retransmit, so a phone's rate of losses says nothing about them.
    """
    if faults.only or not plan.protocol.terms().has_devices:
        return faults

    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    kinds = []
    for role in roles.values():
        for kind, senders in role.receives.items():
            if role.anonymous or any(sender in roles and roles[sender].anonymous for sender in senders):
                kinds.append(kind.__name__)
    return dataclasses.replace(faults, only=tuple(kinds))


def _is_sampling_secret(plan: Plan, parties: int) -> bool:
    """Return whether client sampling is secret, in which case the run's owner must not learn the cohorts."""
    protocol = plan.protocol
    return "aggregation" in protocol.uses and needs_secret_cohorts(protocol.terms(), plan.aggregation, parties)


def _check_names(settings: Simulation, rosters: Mapping[str, Sequence[str]], roles: Mapping[str, Role]) -> None:
    """Check that every party and message class named in the fault and device settings exists."""
    faults = settings.faults
    parties = {
        "faults: a crash": [crash.party for crash in faults.crashes],
        "faults: a partition": [party for partition in faults.partitions for party in partition.parties],
        "devices: named": list(settings.devices.named or ()),
    }
    for setting, names in parties.items():
        for party in names:
            if not any(party in roster for roster in rosters.values()):
                raise ConfigError(f"{setting}: no party is named {party!r}")

    kinds = {kind.__name__ for role in roles.values() for kind in role.receives}
    for kind in faults.only:
        if kind not in kinds:
            raise ConfigError(f"faults: only: this protocol has no message {kind!r}; {nearest(kind, kinds)}")


def _attach_cause(error: HansaError, failures: Sequence[Failure]) -> HansaError:
    """Add a party's exception to a quorum error if that exception is why its contribution is missing.

    In a deployment only the party's owner sees this text; in a simulation the user owns every party.
    """
    if not isinstance(error, QuorumNotReached):
        return error

    cause = next((failure for failure in reversed(failures) if error.is_caused_by(type(failure.error))), None)
    if cause is None:
        return error

    text = " ".join(str(cause.error).split())[:MAX_ERROR_CHARS]
    hint = remedy(cause.error)
    detailed_error = QuorumNotReached(
        f"{error.what}; {cause.party}: {text}", party=error.party, round=error.round, remedy=hint, missing=error.missing
    )
    detailed_error.__cause__ = cause.error

    return detailed_error
