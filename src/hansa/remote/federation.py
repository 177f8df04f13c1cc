"""A member's view of its federation."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, final

from hansa.aggregation import clip, secure_sum
from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.artifacts import model_file
from hansa.artifacts.plan_text import override_code
from hansa.config.settings import shown
from hansa.config.toml import inline
from hansa.core.escaping import printable
from hansa.core.protocol import Aggregation, Protocol
from hansa.core.services import Service
from hansa.deployment import client
from hansa.deployment.catalogue import listing
from hansa.deployment.catalogue.codebook_draft import draft_codebook
from hansa.deployment.outputs.fetching import read_without_model
from hansa.deployment.transport.shared_connection import share_connection
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.deployment.wire.reasons import TooFewParties
from hansa.errors import ConfigError, MissingPart, NotAuthorized, nearest
from hansa.plan import Plan
from hansa.remote import job as jobs
from hansa.remote.job import Job, notify
from hansa.remote.plan_source import PlanSource, Roles, read_source
from hansa.remote.roster import fix_roster, list_clients
from hansa.remote.run import RemoteRun, build_error, decode_answer
from hansa.remote.submission import check_source, list_plan_warnings, submit_source
from hansa.simulation.run import Run

if TYPE_CHECKING:
    from hansa.analytics import Answer, Query

_RunPlan: TypeAlias = Callable[[Plan, Mapping[str, Run]], Run]

Input: TypeAlias = Job | Run | str | Path
"""A run of this federation, a simulated run, a model file, or ``"run:ID"``."""


@final
@dataclass(frozen=True, kw_only=True)
class Queries:
    """What a federation needs of analytics.

    Args:
        is_query: returns whether a value is a query.
        answer_class: the class of a query's answer.
        make_analysis: returns the protocol that asks a query, given ``record_level_dp`` and ``min_rows``.
        run_folds: cross-validates a plan, given the folds, the selection, and functions that run a plan and list the sites.
    """

    is_query: Callable[[object], bool]
    answer_class: type[Answer]
    make_analysis: Callable[[Query, RecordLevelDP | None, int], Protocol]
    run_folds: Callable[[Plan, int | Literal["sites"], Plan | None, _RunPlan, Callable[[], Sequence[str]]], Answer]


QUERIES: Final[Service[Queries]] = Service("hansa.remote.queries")
"""Implements :meth:`Federation.ask` and :meth:`Federation.cross_validate`."""


@final
class Nodes(list[NodeEntry]):
    """A list of nodes, which can also be indexed by name and displays as a table of their datasets."""

    def __getitem__(self, key: Any) -> Any:
        if not isinstance(key, str):
            return super().__getitem__(key)

        by_name = {node.name: node for node in self}
        if key not in by_name:
            raise KeyError(f"no node is named {key!r}; {nearest(key, by_name)}")
        return by_name[key]

    def __repr__(self) -> str:
        return _format_table(listing.HEADS, listing.list_rows(self))

    def _repr_html_(self) -> str:
        return listing.render_table(listing.HEADS, listing.list_rows(self), self)


@final
class Jobs(list[Job]):
    """A list of runs, which displays as a table."""

    def __repr__(self) -> str:
        return _format_table(jobs.HEADS, [job.to_row() for job in self])

    def _repr_html_(self) -> str:
        return listing.render_table(jobs.HEADS, [job.to_row() for job in self])


def _format_table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a plain-text table with left-aligned columns."""
    widths = [max(map(len, column)) for column in zip(heads, *rows, strict=True)]

    lines = []
    for row in [heads, *rows]:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


@final
class Federation:
    """A federation, as :func:`hansa.connect` returns it. It holds no connection between calls, so it needs no closing.

    Attributes:
        home: the member's state directory.
        name: the federation's name.
        member, kind: the member's name, and its kind, such as "submitter".
    """

    def __init__(self, home: Path) -> None:
        greeting = client.ask(client.credentials_at(home), api.Greet(packets.SOFTWARE, packets.PROTOCOL), api.Greeting)
        self.home = home
        self.name = greeting.federation
        self.member = greeting.name
        self.kind = greeting.kind

    def __repr__(self) -> str:
        return printable(f"<Federation {self.name!r} as {self.kind} {self.member!r}>")

    def _repr_html_(self) -> str:
        row = [printable(cell) for cell in (self.name, self.member, self.kind, str(self.home))]
        return listing.render_table(("federation", "member", "kind", "home"), [row])

    def nodes(self) -> Nodes:
        """Return the nodes, each with the published ``datasets`` that this member may use, and their ``columns``."""
        return Nodes(client.list_nodes(client.credentials_at(self.home)))

    def draft_codebook(self, data: str) -> str:
        """Return a plan's ``[codebook]`` as TOML, drafted from what the nodes publish and share of the dataset ``data``.

        Its comments say where the nodes differ. ``tomllib.loads(draft)["codebook"]`` is the ``codebook`` of a plan in Python.

        Raises:
            ConfigError: no node publishes the columns of that dataset.
        """
        return draft_codebook(self.nodes(), data)

    def jobs(self, limit: int | None = 20) -> Jobs:
        """Return the newest runs that this member may see; all of them if ``limit`` is None."""
        if limit is not None and limit < 1:
            raise ConfigError(f"limit must be at least 1, or None for all runs, not {limit}")

        views, _ = client.list_runs(client.credentials_at(self.home), limit)
        return Jobs(Job(self.home, view) for view in views)

    def job(self, run: str, *, trust_code: bool = False) -> Job:
        """Reopen a run by its ID, or a unique prefix of it.

        Args:
            run: the ID.
            trust_code: let the result import the run's code bundle, which its model may need.

        Raises:
            ConfigError: no run matches, or several do.
        """
        return Job(self.home, client.find_run(client.credentials_at(self.home), run), trust_code=trust_code)

    def check(self, plan: Plan | str | Path, data: str | None = None, **options: Any) -> list[str]:
        """Check a plan against the published datasets without submitting it, and return the warnings.

        Args:
            plan, data: as for :meth:`submit`.
            options: its ``parties``, ``min_parties``, ``server``, ``roles``, ``join_timeout``, ``overrides`` and ``code``.

        Raises:
            PlanError: the plan is invalid, or does not fit the data.
        """
        source = _read_plan(plan, options.pop("overrides", None), options.pop("code", None))
        return check_source(client.credentials_at(self.home), source.place(data=data, **options))

    @share_connection()
    def submit(
        self,
        plan: Plan | str | Path,
        data: str | None = None,
        *,
        parties: str | Sequence[str] | None = None,
        min_parties: int | None = None,
        server: str | None = None,
        roles: Roles | None = None,
        join_timeout: float | None = None,
        inputs: Mapping[str, Input] | None = None,
        overrides: Mapping[str, Any] | None = None,
        code: str | Path | None = None,
        build_model: bool = False,
        check: bool = True,
    ) -> Job:
        """Submit a plan, and return at once. The placement defaults to a plan file's ``[deployment]`` table.

        Args:
            plan: a plan, or the path of a TOML plan.
            data: the name under which the nodes bind their dataset; by default the plan's name.
            parties: the nodes to invite; by default all.
            min_parties: the minimum number that must accept; by default all that are invited.
            server: where the server role runs: "hub", or a node's name. A driver runs on this machine by default, for
                as long as this process lives.
            roles: the nodes of individual roles: ``{"guest": "bank", "host": {"nodes": ["shop"], "data": "sales"}}``.
            join_timeout: the seconds that nodes have to accept.
            inputs: earlier runs of this federation, or an initial model as a file or a simulated run: ``{"model": run}``.
            overrides: settings that replace the plan's: ``{"protocol.rounds": 5}``.
            code: a folder of source files to attach as the plan's code bundle.
            build_model: build the initial model here, so that the hub loads no frozen base.
            check: first check the plan against the published datasets, as :meth:`check` does.

        Raises:
            ConfigError: the plan is invalid or does not fit the data; nothing was submitted.
        """
        credentials = client.credentials_at(self.home)
        with TemporaryDirectory(prefix="hansa-") as scratch:
            # Inputs enter the plan as overrides. A simulated run's model becomes a file, which must outlive the upload.
            all_overrides = dict(overrides or {})
            for index, (name, value) in enumerate((inputs or {}).items()):
                all_overrides[f"inputs.{name}"] = _to_reference(value, Path(scratch, f"{index}.safetensors"))

            source = _read_plan(plan, all_overrides, code).place(
                data=data,
                parties=parties,
                min_parties=min_parties,
                server=server,
                join_timeout=join_timeout,
                roles=roles,
            )
            source = fix_roster(credentials, source, notify)  # the job must hold the plan that runs
            plan_warnings = check_source(credentials, source) if check else list_plan_warnings(source)
            for plan_warning in plan_warnings:
                warnings.warn(plan_warning, stacklevel=2)

            run = submit_source(credentials, source, build_model, notify)

        return Job(self.home, client.find_run(credentials, run), source.plan)

    def cross_validate(
        self,
        plan: Plan | str | Path,
        data: str | None = None,
        *,
        folds: int | Literal["sites"] = 5,
        selection: Plan | str | Path | None = None,
        timeout: float | None = None,
        **options: Any,
    ) -> Answer:
        """Run a plan once for each fold or site, one after the other, and return the table of :func:`hansa.cross_validate`.

        Each run is a plan of its own, which the nodes must accept.

        Args:
            plan, data: as for :meth:`submit`.
            folds, selection: as for :func:`hansa.cross_validate`. The sites are the nodes that the runs invite, and a
                selection runs on the nodes of ``plan``.
            timeout: the seconds to wait for each run.
            options: further arguments of :meth:`submit`, such as ``parties`` or ``roles``.

        Raises:
            ConfigError: the plan cannot be cross-validated, or does not fit the data.
            RunError: a run failed.
        """
        run_folds = QUERIES.load().run_folds

        common_inputs = options.pop("inputs", None) or {}
        source = _read_plan(plan, options.pop("overrides", None), options.pop("code", None))
        placed = source.place(data=data, parties=options.get("parties"), roles=options.get("roles"))
        selection_source = None if selection is None else _read_plan(selection, None, None)
        if source.plan is None or (selection_source is not None and selection_source.plan is None):
            raise ConfigError(
                "a cross-validation derives each run's plan on this machine; install the plan's extras here"
            )

        # A derived plan has lost the file's name and placement, so they are given back to it.
        overrides = {"name": source.plan.name or source.name, "deployment": source.table.get("deployment", {})}

        def run(fold_plan: Plan, inputs: Mapping[str, Run]) -> Run:
            job = self.submit(fold_plan, data, inputs={**common_inputs, **inputs}, overrides=overrides, **options)
            return job.result(timeout=timeout)

        selection_plan = None if selection_source is None else selection_source.plan
        return run_folds(source.plan, folds, selection_plan, run, lambda: list_clients(placed.deployment, self.nodes()))

    @share_connection()
    def ask(
        self,
        query: Query,
        data: str,
        *,
        aggregation: Aggregation[Any, Any] | None = None,
        record_level_dp: RecordLevelDP | None = None,
        min_rows: int = 5,
        cohort: Mapping[str, str] | None = None,
        variables: Mapping[str, str | Mapping[str, Any]] | None = None,
        purpose: str = "",
        timeout: float | None = None,
        progress: bool | None = None,
        **options: Any,
    ) -> Answer:
        """Submit a query, wait for it, and return its answer.

        Args:
            query: a query of :mod:`hansa.analytics`.
            data: the name under which the nodes bind their dataset.
            aggregation: by default secure aggregation, so that the hub sees only totals.
            record_level_dp, min_rows: as for :class:`~hansa.analytics.Analysis`.
            cohort, variables, purpose: as for :class:`~hansa.Plan`.
            timeout, progress: as for :meth:`Job.wait`.
            options: as for :meth:`submit`, such as ``parties``.

        Raises:
            ConfigError, RunError, TimeoutError: as for :meth:`submit` and :meth:`Job.result`.
        """
        queries = QUERIES.load()
        if not queries.is_query(query):
            raise ConfigError(f"ask needs a query such as Statistics(columns=...), not {shown(query)}; submit a plan")

        protocol = queries.make_analysis(query, record_level_dp, min_rows)
        plan = Plan(
            protocol,
            aggregation=aggregation or (clip(1.0) | secure_sum()),
            name=type(query).__name__.lower(),
            cohort=cohort or {},
            variables=variables or {},
            purpose=purpose,
        )
        try:
            job = self.submit(plan, data, **options)
        except ConfigError as error:
            # If no setting of the protocol asks for more parties, then the aggregation does.
            is_aggregation_minimum = isinstance(error.code, TooFewParties) and not error.code.setting
            if aggregation is None and is_aggregation_minimum:
                raise ConfigError(
                    f"{error}. Secure aggregation sets this minimum; aggregation=hs.mean() shows the hub each node's sums"
                ) from None
            raise

        if job.wait(timeout=timeout, progress=progress) != "completed":
            raise build_error(job.view)

        # The hub would take longer to draw the run's report than the nodes took to answer.
        answer: object = None
        with suppress(NotAuthorized):
            answer = decode_answer(read_without_model(client.credentials_at(self.home), job.id))
        if answer is None:  # the whole run has the results of a local node, or says why there is no answer
            answer = job.fetch().answer

        assert isinstance(answer, queries.answer_class)  # only a fleet answers in another form
        return answer


def _read_plan(plan: Plan | str | Path, overrides: Mapping[str, Any] | None, code: str | Path | None) -> PlanSource:
    """Read a plan or its file, with the overrides in the command line's form ``KEY=TOML_VALUE``."""
    if not isinstance(plan, Plan | str | Path):
        hint = ""
        with suppress(MissingPart):  # without analytics, nothing is a query
            if QUERIES.load().is_query(plan):
                hint = "; use ask"
        raise ConfigError(f"expected a plan or its path, not {shown(plan)}{hint}")

    changes = []
    for key, value in (overrides or {}).items():
        literal = inline(str(value) if isinstance(value, Path) else value)
        changes.append(f"{key}={literal}")

    changes = override_code(changes, None if code is None else Path(code))
    return read_source(plan if isinstance(plan, Plan) else Path(plan), changes, notify)


def _to_reference(value: Input, scratch: Path) -> str:
    """Return an input as a plan file spells it. A simulated run's model is written to the file ``scratch``."""
    if isinstance(value, Job | RemoteRun):
        return f"run:{value.id}"

    if isinstance(value, Run):
        if value.params is None:
            raise ConfigError("a simulated run can be an input only if it ended with a model")
        lineage = value.statement.dump_lineage(value.plan.name)
        signature = value.signature.without_statistics()
        metadata = model_file.serialize_signature(signature)
        model_file.write(
            scratch, value.params, value.plan.learner, lineage=lineage, metadata=metadata, with_digest=False
        )
        return f"file:{scratch}"

    if not isinstance(value, str | Path):
        raise ConfigError(f"an input must be a run or the path of a model file, not {shown(value)}")
    if isinstance(value, str) and value.startswith("run:"):
        return value

    path = Path(str(value).removeprefix("file:"))
    return f"file:{path.absolute()}"
