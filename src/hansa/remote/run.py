"""The result of a networked run, with the interface of a simulation's."""

from __future__ import annotations

import shutil
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast, final

from hansa.artifacts import metric_series, model_file, personal_models, result_table
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.model_artifact import ModelArtifact
from hansa.artifacts.prediction import Prediction
from hansa.artifacts.records import RoundRecord, Status
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.sklearn_hint import NotAnEstimator
from hansa.artifacts.unfinished_model import UnfinishedModel, read_mark
from hansa.config.toml import tables_of
from hansa.core.escaping import printable, printable_lines
from hansa.core.examples import Examples
from hansa.core.message import Message, decode
from hansa.core.metric_names import parse_metric_name
from hansa.core.params import Params
from hansa.core.platforms import make_private_folder
from hansa.core.plurals import format_count
from hansa.core.services import Service
from hansa.data.signature.signature import Signature
from hansa.deployment.outputs.download import Download
from hansa.deployment.wire.api import RunView
from hansa.errors import ConfigError, RunError
from hansa.monitoring.display import render_summary
from hansa.monitoring.run_folder import numbered
from hansa.plan import Plan
from hansa.presentation.answer_html import render_for_notebook
from hansa.presentation.html_blocks import preformatted
from hansa.privacy.data_versions import list_data_versions
from hansa.privacy.statement import Statement
from hansa.remote.simulation_only import RunWithoutPartyRecords
from hansa.reporting import quality
from hansa.reporting.answer_files import write_answer_files
from hansa.reporting.assessments import list_assessments
from hansa.simulation.engine.message_log import Traffic, total
from hansa.simulation.provenance import Provenance

if TYPE_CHECKING:
    from hansa.analytics import Answer
    from hansa.fleet.protocols.analytics import FleetAnswer

_MAX_CAUSE_LENGTH = 4000
"""The number of characters that are shown of a cause or remedy that the hub sent."""


DECODE_QUERY_ANSWER: Final[Service[Callable[[SavedRun, str], Message]]] = Service("hansa.remote.queries")
"""Returns a run's answer to a query, given its frame in Base64."""


FLEET_ANSWER: Final[Service[type[Message]]] = Service("hansa.remote.fleet_runs")
"""The class of the answer of ``fleet_statistics``."""


def build_error(view: RunView) -> RunError:
    """Return the error for a run that has not completed, with the hub's cause and remedy."""
    cause = printable(view.cause, _MAX_CAUSE_LENGTH) or "no cause was recorded"
    remedy = printable(view.remedy, _MAX_CAUSE_LENGTH)

    ending: str = view.status
    if view.status == "stopped":
        ending = "was stopped"
        remedy = remedy or "Job.resume() continues it"

    message = f"run {view.run} {ending}: {cause}"
    return RunError(message, party=printable(view.party), round=view.round, remedy=remedy)


def decode_answer(saved: SavedRun) -> Message | None:
    """Return a fetched run's answer to a query, or the estimates of ``fleet_statistics``; None if it has neither."""
    frame = saved.table("answer").get("frame")
    if not frame:
        return None

    if tables_of(saved.plan).get("protocol", {}).get("name") == "fleet_statistics":
        return decode(b64decode(frame), FLEET_ANSWER.load())

    decode_query_answer = DECODE_QUERY_ANSWER.load()
    return decode_query_answer(saved, frame)


@final
class _Results(dict[str, Any]):
    """The fetched results by party. Asking for another party's raises an error that says where it is."""

    def __init__(self, results: Mapping[str, Any], location: str) -> None:
        super().__init__(results)
        self._location = location

    def __missing__(self, party: str) -> NoReturn:
        raise RunError(f"the result of {party!r} was not fetched", remedy=self._location)


@final
class RemoteRun(RunWithoutPartyRecords, NotAnEstimator):
    """A networked run, as :meth:`hansa.remote.Job.result` returns it.

    It has the attributes and methods of a simulated :class:`~hansa.simulation.Run`. Those that need what stays with the
    parties, such as ``states`` or a vertical ``model()``, raise a :class:`~hansa.errors.RunError` that says where it is.

    Attributes:
        id: the run ID.
        saved: the fetched files. They are temporary unless :attr:`folder` is set; see :meth:`save`.
    """

    id: str
    saved: SavedRun

    def __init__(
        self,
        view: RunView,
        saved: SavedRun,
        *,
        fetched: Download,
        elsewhere: Sequence[str],
        is_kept: bool,
        plan: Plan | None = None,
    ) -> None:
        """Wrap a fetched run.

        Args:
            view: the run's status at the hub.
            saved: the folder into which it was fetched.
            fetched: the results of the local node, if there is one, and its name.
            elsewhere: sentences that say where the results are that this member could not fetch.
            is_kept: whether the folder is the user's, rather than a temporary one.
            plan: the plan as submitted, if it is at hand. Otherwise it is parsed from the folder when first read.
        """
        # A simulation passes its results to the base class. Here, properties read them from the fetched files instead.
        self.id = view.run
        self.saved = saved
        self._view = view
        self._tables = fetched.tables
        self._local_node = fetched.here
        self._elsewhere = elsewhere
        self._is_kept = is_kept
        self._plan = plan
        self._manifest = saved.manifest
        self._provenance = _read_provenance(saved)

    @property
    def status(self) -> Status:
        """The run's status when it was fetched."""
        status: Status = self.saved.status.get("status", self._view.status)
        return status

    @property
    def cause(self) -> str:
        """Why the run ended, as the hub recorded it."""
        return self._view.cause

    @cached_property
    def error(self) -> Exception | None:
        """The error of a failed run; None otherwise."""
        return build_error(self._view) if self._view.status == "failed" else None

    @property
    def history(self) -> Sequence[RoundRecord]:
        """One record per round."""
        return self.saved.records

    @property
    def seconds(self) -> float:
        """The total wall-clock time."""
        return self.saved.number("seconds") or 0.0

    @property
    def time(self) -> float:
        """The same as :attr:`seconds`, because a networked run has no virtual clock."""
        return self.seconds

    @property
    def baselines(self) -> Mapping[str, Mapping[str, float]]:
        """Empty, because only a simulation trains baselines for a central test set."""
        return {}

    @property
    def folder(self) -> Path | None:
        """The folder into which the run was fetched; None if that is temporary."""
        return self.saved.folder if self._is_kept else None

    @property
    def recorded(self) -> Manifest:
        """The manifest that the hub recorded."""
        return self._manifest

    @property
    def provenance(self) -> Provenance:
        """The run's ancestors and data."""
        return self._provenance

    @property
    def data_versions(self) -> dict[str, list[str]]:
        """The versions of each machine's data that the run used, in order."""
        return list_data_versions(self.provenance.fingerprints)

    @property
    def plan(self) -> Plan:
        """The plan that ran. Reading it imports the code that it names."""
        if self._plan is None:
            self._plan = self.saved.parse_plan()
        return self._plan

    @cached_property
    def params(self) -> Params | None:
        """The final model, or None if it was not fetched."""
        is_fetched = (self.saved.folder / model_file.FILE).is_file()
        return self.saved.params if is_fetched and self.unfinished is None else None

    @cached_property
    def unfinished(self) -> UnfinishedModel | None:
        """The last model of a run that ended early, or None if none was fetched."""
        mark = read_mark(self.saved.folder / model_file.FILE)
        return UnfinishedModel(self.saved.params, int(mark[model_file.UNFINISHED])) if mark else None

    @cached_property
    def best(self) -> Params | None:
        """The model of the best round, or None if it was not kept or not fetched."""
        path = self.saved.folder / model_file.BEST
        if path.is_file():
            return model_file.read(path)
        if self.history and self.metrics.get("best_round") == self.history[-1].round:
            return self.params if self.unfinished is None else self.unfinished.params
        return None

    @cached_property
    def results(self) -> Mapping[str, Any]:
        """The results that this member may have, by party: a model, a query's answer, or a node's own results."""
        answer = decode_answer(self.saved)
        result = self.params if answer is None else answer
        has_server = any(member.party == "server" for member in self._view.participants)

        # Without a server, the fetched model is that of this node's own peer.
        owner = "server" if has_server else self._local_node
        results = {} if result is None else {owner: result}
        return _Results({**results, **self._tables}, self._location)

    @property
    def answer(self) -> Answer | FleetAnswer:
        """The answer to the run's query, or the means and histograms of a fleet. It is also ``results["server"]``.

        Raises:
            RunError: the run asked no query, or its answer was not fetched.
        """
        answer = self.results.get("server")
        if getattr(answer, "holds", "") != "answer":
            raise RunError(f"run {self.id} has no answer here", remedy=self._location)
        return cast("Answer | FleetAnswer", answer)

    @property
    def _location(self) -> str:
        """The remedy for a result that is not here: why the run has none, or where it is."""
        if self.status != "completed":
            location = f"the run is {self.status}"
            if self.cause:
                location += f": {printable(self.cause, _MAX_CAUSE_LENGTH)}"
            return location
        tables = [f"{path.name} is among the files of save()" for path in self.saved.folder.glob(result_table.PATTERN)]
        return "; ".join([*self._elsewhere, *tables]) or "the run has no such result"

    @cached_property
    def signature(self) -> Signature:
        """The model's columns, classes and preprocessor, as far as this member knows them."""
        return self.saved.signature

    @property
    def statement(self) -> Statement:
        """The privacy statement that the hub recorded for the run."""
        return self.saved.statement or super().statement

    @property
    def traffic(self) -> dict[str, Traffic]:
        """Message and byte counts by message class, of the messages that passed through the hub."""
        return {name: Traffic(counts["messages"], counts["bytes"]) for name, counts in self.saved.traffic.items()}

    def _get_params(self, best: bool) -> Params:
        """Return the final or the best model, or raise a ``RunError`` that says why it is not here."""
        if self.params is None and self.unfinished is None:
            raise RunError(f"run {self.id} has no model here", remedy=self._location)
        if best and self.best is None and "best_round" in self.metrics:
            raise RunError("the model of the best round was not kept", remedy="set evaluation.keep_best")
        return super()._get_params(best)

    def artifact(self, *, party: str = "", best: bool = False) -> ModelArtifact:
        """Return a model with its signature and preprocessor; a personalized one only on its party's node."""
        party = party or personal_models.find_only_owner(self.saved.folder)
        has_personal_model = party and personal_models.find_file(self.saved.folder, party)
        if not has_personal_model:
            self._get_params(best)  # This raises if the global model is not here.

        # The submitter has the code bundle itself, and need not trust the hub's copy. A fleet's model may have no name.
        is_plan_loaded = self._plan is not None
        has_own_code = is_plan_loaded and (self.plan.bundle is not None or self.plan.protocol.terms().has_devices)
        learner = self.plan.learner if has_own_code else None
        return self.saved.artifact(learner, party=party, best=best)

    def predict(
        self, table: Any, *, party: str = "", best: bool = False, strict: bool = False, threshold: float | None = None
    ) -> list[Prediction]:
        """Predict each row of a file or data frame, which is preprocessed as in training.

        Raises:
            RunError: this member lacks the model or its preprocessor.
        """
        artifact = self.artifact(party=party, best=best)
        if not artifact.signature.recipe and not artifact.signature.preparation:
            raise RunError(
                f"the preprocessor of run {self.id} is not known here: "
                + (artifact.signature.withheld or "the hub does not know the columns of the training data"),
                remedy="put all categories and scales into the plan's codebook and have a node publish the dataset, fetch"
                " the run on a node, or pass data with the same encoding: run.artifact().with_data(data).predict(table)",
            )

        return artifact.predict(table, strict=strict, threshold=threshold)

    def personal(self, party: str, examples: Examples | None = None) -> Params:
        """Return a party's personalized model, which only that party's node can fetch."""
        try:
            return self.saved.personal(party)
        except ConfigError:
            remedy = f"if the protocol personalizes, it stays on that node: connect there and fetch run {self.id}"
            raise RunError(f"the personalized model of {party!r} was not fetched", remedy=remedy) from None

    def report(self) -> str:
        """Return the run's report, a self-contained HTML page."""
        return (self.saved.folder / "report.html").read_text(encoding="utf-8")

    def save(self, folder: str | Path) -> Path:
        """Copy the run's files to a new private folder, as ``hansa fetch`` does; a trailing ``-*`` becomes a run number.

        Raises:
            ConfigError: the folder is not empty, or cannot be written.
        """
        target = numbered(Path(folder))
        if target.exists() and (not target.is_dir() or any(target.iterdir())):
            raise ConfigError(f"{target} already exists; choose another folder")

        try:
            make_private_folder(target)
            target.chmod(0o700)  # an empty folder may have existed
            shutil.copytree(self.saved.folder, target, dirs_exist_ok=True)
            if self.folder is None:  # Drawing figures would slow down every query, so a temporary folder has none.
                write_answer_files(target)
        except OSError as error:
            raise ConfigError(f"{target} cannot be written: {error.strerror or error}") from None

        return target

    def summary(self) -> str:
        """Return a short summary of the run's status, metrics, answer and guarantee. It imports none of the plan's code."""
        status = metric_series.describe_status(self.status, self.history)
        sent = total(self.traffic.values())

        lines = [f"cause: {self.cause}"] if self.cause else []
        lines += quality.summarize_saved(self.saved)
        replaced = quality.list_replaced_metrics(self.saved.metrics) if quality.has_short_summary(self.saved) else ()
        assessments = list_assessments(self.saved)
        for name, value in self.saved.metrics.items():
            if (_is_headline(name) and name not in replaced) or name in metric_series.RESULT_COUNTS:
                label = metric_series.RESULT_COUNTS.get(name, name)
                remark = quality.qualify_site_mean(name, assessments)
                lines.append(f"{label:<24} {metric_series.format_value(name, value)}{remark}")

        lines += map(str, metric_series.list_direction_notes(self.history))
        lines += result_table.get_answer(self.saved.status, "text").splitlines()
        if self.saved.statement:
            lines += self.saved.statement.summarize()
        lines += [
            *self._elsewhere,
            f"{format_count(sent.messages, 'message')}, {sent.nbytes / 1e6:,.1f} MB through the hub",
        ]
        if self.folder is not None:
            lines.append(f"report: {self.folder / 'report.html'}")

        head = f"{printable(self._view.name)} ({self.id}): {status} in {self.seconds:.1f} s"
        return printable_lines("\n  ".join([head, *lines]))

    def _repr_html_(self) -> str:
        """Render a query's answer, or learning curves and a metrics table, for notebooks."""
        answer = result_table.read_answer(self.saved.status)
        if answer is not None:
            return render_for_notebook(answer)
        if result_table.get_answer(self.saved.status, "text"):
            return str(preformatted(self.summary()))
        named = replace(self.saved, status={**self.saved.status, "name": self._view.name})
        return render_summary(named, self._elsewhere)


def _read_provenance(saved: SavedRun) -> Provenance:
    """Return what a fetched run derives from, as its privacy statement records it; nothing if it has no statement."""
    statement = saved.statement
    if statement is None:
        return Provenance()

    return Provenance(
        ancestors=tuple(statement.ancestors),
        fingerprints=tuple(statement.fingerprints),
        population=int(saved.number("parties") or 0) or None,
        began=saved.number("began") or 0.0,
    )


def _is_headline(metric: str) -> bool:
    """Return whether the summary lists a metric. It omits the statistics of a metric's spread over the parties."""
    name = parse_metric_name(metric)
    is_measured = name.split in ("test", "train", "party", "device") or metric.startswith("epsilon")
    return is_measured and not name.is_spread and not metric.endswith("_count")
