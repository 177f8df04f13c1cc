"""The sites of a simulated run's parties: where their learner keeps state between rounds.

Some learners run the user's own code, such as a training script, which keeps files and may be launched as a separate
program. Others keep their optimizer's state. A :class:`~hansa.core.site.Site` gives such a learner a party's folder and the
run's programs. It reaches the learner attached to that party's examples, which :class:`SitedData` arranges.

A plan may also carry its code as a *bundle*. The *launcher* is the program that runs the bundle.
"""

from __future__ import annotations

import logging
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, final

import numpy as np
import numpy.typing as npt

from hansa.config.programs import ENTRY, LAUNCHER, Program, read_program
from hansa.config.sandbox import find_sandbox_problem
from hansa.core.capabilities import needs_sites
from hansa.core.examples import Examples, LocalData, Shard, attach_site
from hansa.core.initial_model import SupportsGivenLayout
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.params import Params
from hansa.core.platforms import remove_tree, write_atomically
from hansa.core.protocol import get_protocol_facts
from hansa.core.site import LOG_FOLDER, STATE_FOLDER, RunContext, Site, SupportsSite, get_site_folder, list_programs
from hansa.core.terms import share_of
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.settings import Simulation

_CHECKPOINT_MARKER: Final = "checkpoint"
_RUN_ID_FILE: Final = "run-id"

_log = logging.getLogger(__name__)


@final
@dataclass(frozen=True)
class Sites:
    """The sites of one run, below the folder ``root``; the other fields are as in :class:`Site`."""

    root: Path
    checkpoint_every: int
    rounds: int | None = None
    run: RunContext = field(default_factory=RunContext)

    def make_site(self, party: str) -> Site:
        """Return a party's site."""
        return Site(
            name=party,
            folder=get_site_folder(self.root, party),
            checkpoint_every=self.checkpoint_every,
            rounds=self.rounds,
            run=self.run,
            checkpoint_marker=self.root / _CHECKPOINT_MARKER,
        )

    def mark_checkpoint(self) -> None:
        """Make each site keep its current state until the next checkpoint, because the run can resume from it."""
        self.root.mkdir(parents=True, exist_ok=True)
        write_atomically(self.root / _CHECKPOINT_MARKER, uuid.uuid4().hex.encode())


@final
class SitedData(FederatedData):
    """Federated data whose shards carry their party's site, in the simulator and in its workers."""

    def __init__(self, data: FederatedData, sites: Sites) -> None:
        self._data = data
        self._sites = sites
        self.names = data.names
        self.classes = data.classes
        self.features = data.features

    def shard(self, party: int) -> Shard:
        """Return a party's data with its site, which also tells a script its partition's index and their number."""
        site = replace(self._sites.make_site(self.names[party]), partition=(int(party), len(self.names)))
        return attach_site(self._data.shard(party), site)

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return self._data.sizes

    @property
    def central_test(self) -> Examples:
        return self._data.central_test.at(self._sites.make_site("server"))

    @property
    def example(self) -> Examples:
        return self._data.example


@contextmanager
def open_sites(plan: Plan, settings: Simulation, run_folder: Path | None, resume: bool) -> Iterator[Sites | None]:
    """Yield the run's sites, or None if the learner needs none, and close the learner afterwards.

    The state is kept in the run folder, for a later resume. Without one it is temporary.
    """
    learner = plan.learner
    if not needs_sites(plan.protocol, learner):
        yield None
        return

    with ExitStack() as stack:
        if run_folder is None:
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hansa-", ignore_cleanup_errors=True)))
            logs = root / LOG_FOLDER
        else:
            root = run_folder.resolve() / STATE_FOLDER
            logs = run_folder.resolve() / LOG_FOLDER
            if not resume:
                for stale in root.glob("party-*"):
                    remove_tree(stale)

        if isinstance(learner, SupportsSite):
            stack.callback(learner.close)

        programs = resolve_programs(plan, settings)
        bundle = b"" if plan.bundle is None else plan.bundle.encoded
        run = RunContext(
            id=_assign_run_id(root, resume),
            seed=plan.seed,
            programs=programs,
            logs=logs,
            keeps_logs=run_folder is not None,
            bundle=bundle,
            checkpoints=plan.checkpoints,
            rehearses_sandbox=_rehearses_sandbox(plan, settings),
            clients_per_round=_count_clients_per_round(plan),
            is_personalized=isinstance(learner, RunsScripts) and _is_personalized(plan),
        )
        yield Sites(
            root=root,
            checkpoint_every=max(1, settings.checkpoint_every),
            rounds=plan.protocol.final_training.terms().rounds,
            run=run,
        )


def _rehearses_sandbox(plan: Plan, settings: Simulation) -> bool:
    """Return whether the parties' code gets a new node's sandbox. As on a node, a launcher of one's own replaces it."""
    return plan.bundles_learner and not settings.programs and not find_sandbox_problem()


def _count_clients_per_round(plan: Plan) -> int | None:
    """Return how many clients a round invites to train or holds out to evaluate; None if the plan sets no such limit."""
    facts = get_protocol_facts(plan.protocol)
    terms = plan.protocol.terms()
    if terms.named is not None:
        return len(terms.named)

    # The terms count the updates in an aggregate, which is 1 where all clients train in turn or with their neighbours.
    if facts.cohort is None or not isinstance(terms.cohort, int):
        return None
    if facts.leaf_means is not None:  # in a hierarchy, each region has a cohort
        return terms.min_parties

    n_held_out = 0 if facts.evaluation is None else facts.evaluation.n_held_out
    return share_of(terms.cohort, facts.over_selection) + n_held_out


def _is_personalized(plan: Plan) -> bool:
    """Return whether clients have models or layers of their own."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation).values()
    return any(role.personal is not None or role.tuned is not None for role in roles)


def _assign_run_id(root: Path, resume: bool) -> str:
    """Return a new run ID, or the stored one of a resumed run.

    The user's code may name its own files after the ID, so two runs must not share one, even with the same seed.
    """
    path = root / _RUN_ID_FILE
    if resume:
        with suppress(FileNotFoundError):  # the user may have deleted the sites' folders
            return path.read_text()

    run_id = f"simulation-{uuid.uuid4().hex[:16]}"
    root.mkdir(parents=True, exist_ok=True)
    path.write_text(run_id)
    return run_id


def resolve_programs(plan: Plan, settings: Simulation) -> dict[str, Program]:
    """Return the programs that the learner may launch, by name, with paths relative to the folder of the plan's data."""
    base = Path()
    if plan.data is not None and plan.data.folder is not None:
        base = plan.data.folder

    programs = {name: read_program(name, table).resolve_paths(base) for name, table in settings.programs.items()}
    if plan.code:
        programs[LAUNCHER] = _choose_launcher(plan, settings).resolve_paths(base)
    return programs


def check_programs(plan: Plan, settings: Simulation) -> None:
    """Check that the simulation defines the programs that the learner launches.

    Raises:
        ConfigError: one is missing.
    """
    if plan.code:
        _choose_launcher(plan, settings)  # This raises if the bundle cannot be launched.
    if plan.bundles_learner:
        return

    for name in list_programs(plan.learner):
        if name not in settings.programs:
            raise ConfigError(
                f'the simulation has no program {name!r}; pass programs={{"{name}": ["python", "train.py"]}}, or add'
                f' [simulation.programs.{name}] with command = ["python", "train.py"] to the plan file'
            )


def check_placeholders(plan: Plan, settings: Simulation, data: FederatedData) -> None:
    """Check that every party defines the placeholders in its script's arguments, and warn of those in its command.

    Raises:
        ConfigError: one does not.
    """
    learner = plan.learner
    if not isinstance(learner, RunsScripts):
        return

    (name,) = (LAUNCHER,) if plan.code else list_programs(learner)
    program = resolve_programs(plan, settings)[name]
    first_parties: dict[str, str] = {}
    for index, party in enumerate(data.names):
        examples = data.shard(index).train
        if isinstance(examples, LocalData):
            for warning in learner.check_options(party, examples.options, program):
                first_parties.setdefault(warning, party)

    for warning, party in first_parties.items():
        _log.warning("at %s, %s", party, warning)


def _choose_launcher(plan: Plan, settings: Simulation) -> Program:
    """Return the launcher of the plan's bundle: the simulation's only program, or else Hansa's interpreter."""
    if plan.bundle is None:
        raise ConfigError("the plan has only the digest of its code bundle; name the folder with --code, or in code")
    if not plan.bundles_learner and list_programs(
        plan.learner
    ):  # those are the parties', and only the driver is bundled
        return Program(("{python}", ENTRY))
    if len(settings.programs) > 1:
        raise ConfigError("a plan with code has one launcher, but [simulation.programs] has several tables")

    if not settings.programs:
        return Program(("{python}", ENTRY))

    ((name, table),) = settings.programs.items()
    program = read_program(name, table)

    # 'hansa import flower --python' writes a command that ends in: -m hansa.client.flower APP
    # The bundle's entry point replaces these three words.
    if program.command[-3:-1] == ("-m", "hansa.client.flower"):
        return replace(program, command=(*program.command[:-3], ENTRY))
    if not any(ENTRY in argument for argument in program.command):
        raise ConfigError(
            f'[simulation.programs.{name}] would not run the code bundle; write command = ["python", "{ENTRY}"],'
            " or remove the table. The script finds its site's path in the environment variable HANSA_DATA"
        )
    return program


def set_launcher(plan: Plan, settings: Simulation, data: FederatedData | None) -> None:
    """Have a script's ``initial`` built with the simulation's program, as the first party of ``data`` would launch it."""
    learner = plan.learner
    if not isinstance(learner, RunsScripts):
        return

    (name,) = (LAUNCHER,) if plan.bundles_learner else list_programs(learner)
    examples = data.shard(0).train if data else None
    options = examples.options if isinstance(examples, LocalData) else {}
    learner.set_launcher(resolve_programs(plan, settings).get(name), options)


def request_initial_model(plan: Plan, settings: Simulation, data: FederatedData | None) -> Params:
    """Return the initial model that the first party's program builds; without ``data``, a party that has none."""
    assert isinstance(plan.learner, SupportsGivenLayout)
    with open_sites(plan, settings, None, resume=False) as sites:
        examples: Examples
        if data is None:
            examples = LocalData.empty()
            if sites is not None:
                examples = examples.at(sites.make_site("submitter"))
        else:
            parties = data if sites is None else SitedData(data, sites)
            examples = parties.shard(0).train
        return plan.learner.request_initial_model(examples)
