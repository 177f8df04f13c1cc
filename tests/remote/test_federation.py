"""The Python API against a hub and nodes over mutual TLS, called from inside a running event loop as in a notebook."""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Histogram, Regression, Statistics, Study
from hansa.cli.app import main
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry, NodeEntry
from hansa.errors import ConfigError, PlanError, RunError
from hansa.remote.federation import Federation, Nodes
from tests.monitoring.tracking_servers import MLflowServer, serving
from tests.remote.local_federation import NODES, use_federation

PLAN = hs.Plan(hs.FedAvg(rounds=3, cohort=2), hs.learners.Softmax(batch_size=100), name="hearts")


def simulate(plan: hs.Plan, folder: Path, **options: Any) -> hs.Run:
    data = hs.data.load(f"csv:{folder}/node-[01].csv?target=grade&threshold=0")
    return hs.simulate(plan, data.partition(hs.data.ByColumn("file"), test=0.0), progress=False, **options)


class Recorder:
    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.begin = self.round = self.end = self.calls.append


@pytest.mark.slow
def test_training_gives_the_run_of_a_simulation(tmp_path: Path) -> None:
    def cell(fed: Federation) -> None:
        assert fed.nodes()["node-1"].datasets[0].target == "grade"
        with pytest.raises(PlanError, match="did you mean 'hearts'"):
            fed.submit(PLAN, "haerts")
        assert fed.check(PLAN) == [] and not fed.jobs()
        recorder, simulated, table = Recorder(), simulate(PLAN, tmp_path), tmp_path / "node-0.csv"
        run = fed.submit(PLAN).result(trackers=[recorder])
        assert isinstance(run, hs.Run) and run.raise_if_failed().plan.digest == simulated.plan.digest
        np.testing.assert_allclose(run.model()["weight"], simulated.model()["weight"], atol=1e-6)
        np.testing.assert_allclose(run.curve("train_loss"), simulated.curve("train_loss"), atol=1e-5)
        assert run.predict(table) == simulated.predict(table) and run.results["server"] is run.params
        assert run.statement.disclosures == simulated.statement.disclosures
        info, *rounds, end = recorder.calls
        assert (info.run_id, info.parties, end.status) == (run.id, 2, "completed") and end.traffic
        assert [record.metrics for record in rounds] == [record.metrics for record in run.history]
        assert hs.read_run(run.save(tmp_path / "kept")).predict(table) == run.predict(table)
        assert "<svg" in run._repr_html_() and "completed after 3 rounds" in repr(run) and "<html" in run.report()
        with pytest.raises(RunError, match="stays on its machine"):
            run.states  # noqa: B018
        reopened = fed.job(run.id[:6]).result()
        assert reopened.metrics == run.metrics and reopened.plan == PLAN.for_parties(2)

        expected = simulate(PLAN, tmp_path, inputs={"model": tmp_path / "kept" / "model.safetensors"})
        for start in (run, simulated):
            job = fed.submit(PLAN, inputs={"model": start})
            np.testing.assert_allclose(job.result().params.flat, expected.params.flat, atol=1e-5)

    use_federation(tmp_path, cell)


@pytest.mark.slow
def test_fetched_folders_are_private(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    for name in ("", "empty", "empty too", "used", ".interrupted.fetching"):
        (shared / name).mkdir()
        (shared / name).chmod(0o755)
    (shared / "used" / "notes.txt").touch()
    (shared / ".interrupted.fetching" / "stale.csv").touch()

    def cell(fed: Federation) -> None:
        job = fed.submit(PLAN)
        run = job.result(folder=shared / "new")
        job.fetch(shared / "empty")
        job.fetch(shared / "interrupted")
        run.save(shared / "saved")
        run.save(shared / "empty too")
        for write in (job.fetch, run.save):
            with pytest.raises(hs.errors.ConfigError, match="already exists"):
                write(shared / "used")

    use_federation(tmp_path, cell)

    modes = {folder.name: folder.stat().st_mode & 0o777 for folder in (shared, *shared.iterdir())}
    private = dict.fromkeys(("new", "empty", "interrupted", "saved", "empty too"), 0o700)
    assert modes == {**private, "shared": 0o755, "used": 0o755}
    assert not (shared / "interrupted" / "stale.csv").exists()


@pytest.mark.slow
def test_query_gives_the_answer_of_a_simulation(tmp_path: Path) -> None:
    def cell(fed: Federation) -> None:
        for query in (Statistics(columns=("age",)), Histogram(column="dose", edges=(-9.0, 0.0, 9.0))):
            plan = hs.Plan(Analysis(query=query))
            answer, expected = (
                fed.ask(query, "hearts", aggregation=hs.mean()),
                simulate(plan, tmp_path).results["server"],
            )
            assert type(answer) is type(expected) and (answer.rows, answer.names) == (expected.rows, expected.names)
            np.testing.assert_allclose(answer.values, expected.values)
            assert answer.accounting and answer.accounting == expected.accounting
        with pytest.raises(PlanError, match="no column 'agee'; did you mean 'age'"):
            fed.ask(Statistics(columns=("agee",)), "hearts")
        with pytest.raises(ConfigError, match=r"data= must name the dataset.*'hearts', 'patients'"):
            fed.submit(plan)
        with pytest.raises(RunError, match=r"failed: .*'hearts' cannot be used with this plan"):
            fed.ask(Statistics(columns=("agee",)), "hearts", aggregation=hs.mean(), check=False)
        with pytest.warns(UserWarning, match="sum of two sites"):
            np.testing.assert_allclose(fed.ask(query, "hearts").values, expected.values)

    use_federation(tmp_path, cell)


@pytest.mark.slow
def test_study_arrives_with_all_tables_and_figures(tmp_path: Path) -> None:
    def cell(fed: Federation) -> None:
        study = Study({"risk": Regression(("age",), target="dose"), "ages": Statistics(("age",))})
        plan = hs.Plan(Analysis(query=study), name="study")
        expected = simulate(plan, tmp_path).results["server"]
        run = fed.submit(plan, "hearts").result()

        answer = run.results["server"]
        assert (answer.kind, list(answer.tables)) == ("study", ["risk", "ages"])
        model = answer.tables["risk"]
        assert model.tables.keys() == expected.tables["risk"].tables.keys()
        np.testing.assert_allclose(model.fit.coefficients, expected.tables["risk"].fit.coefficients)
        assert "<svg" in run._repr_html_()

        names = {path.name for path in (run.save(tmp_path / "fetched") / "answer").iterdir()}
        manifest = hs.read_run(tmp_path / "fetched").manifest
        assert manifest == run.manifest and "data" in manifest.unverified
        assert set(manifest.data[""].source["datasets"].values()) == {"hearts"}
        assert not manifest.data[""].digest and not manifest.data[""].parties, "a node disclosed a digest of its rows"
        assert {"risk.csv", "risk.svg", "notes.csv", "tables.xlsx", "tables.tex", "methods.txt"} <= names

    use_federation(tmp_path, cell)


@pytest.mark.slow
def test_vertical_model_says_where_it_is(tmp_path: Path) -> None:
    def cell(fed: Federation) -> None:
        plan = hs.Plan(hs.vertical.SecureBoost(trees=hs.learners.GradientBoosting(rounds=2, max_depth=2)))
        with pytest.raises(PlanError, match="node-1: 'patients' has no target"):
            fed.submit(plan, "patients", roles={"guest": "node-1"})
        job = fed.submit(plan, "patients", roles={"guest": "node-0", "host": ["node-1"]})
        run = job.result()
        assert run.history and run.params is None
        for use in (run.model, lambda: run.predict("rows.csv"), lambda: run.results["guest"]):
            with pytest.raises(RunError, match="model parts stay on node-0 and node-1"):
                use()
        assert job.predict("patients").wait() == "completed"

    use_federation(tmp_path, cell)


@pytest.mark.slow
def test_waiting_timeout_interrupt_stop_and_resume(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    def cell(fed: Federation) -> None:
        job = fed.submit(PLAN)
        while "approval by the owners of node-0 and node-1" not in job.waiting_for:
            assert job.status in ("queued", "joining")
        with pytest.raises(TimeoutError, match=rf"waiting for approval.*\.job\('{job.id}'\)\.result\(\)"):
            job.result(timeout=0.1)
        with pytest.raises(KeyboardInterrupt):
            job.wait(on_event=interrupt, progress=True)
        assert re.search(f"(?s)waiting for approval.*run {job.id} continues; reattach", capsys.readouterr().err)
        assert job.status == "joining" and [listed.id for listed in fed.jobs()] == [job.id]
        job.stop()
        with pytest.raises(RunError, match="was stopped"):
            job.result()
        assert job.fetch().status == "stopped" and job.resume().status in ("queued", "joining")

    use_federation(tmp_path, cell, "manual")


@pytest.mark.slow
def test_commands_list_check_and_track(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(replace(PLAN, name="study").to_toml())

    def cell(fed: Federation) -> None:
        def hansa(*words: str, code: int = 0) -> str:
            with pytest.raises(SystemExit) as exited:
                main([*words, "--home", str(fed.home)])
            output = capsys.readouterr()
            assert exited.value.code == code, output.err
            return str(output.err if code else output.out)

        listed = json.loads(hansa("data", "patients", "--json"))
        assert [(node["name"], node["datasets"][0]["ids"]) for node in listed] == [
            (name, ["patient"]) for name in NODES
        ]
        assert re.search(r"sick +number \(target\) +-", hansa("data", "patients"))
        assert "no dataset 'study' (the plan's name" in hansa("submit", "plan.toml", code=2)
        run = hansa("submit", "plan.toml", "--data", "hearts", "--watch", "--tracker", "tensorboard").split()[1]
        hansa("watch", run, "--tracker", "tensorboard")
        events = accumulator.EventAccumulator(f"runs/trackers/study-{run}/tensorboard", purge_orphaned_data=False)
        assert [point.step for point in events.Reload().Scalars("train_loss")] == [1, 2, 3]

    use_federation(tmp_path, cell)


@pytest.mark.slow
def test_run_is_fetched_despite_a_tracker_outage_and_tracked_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("mlflow")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr("hansa.monitoring.delivery.START_TIMEOUT", 120.0)
    monkeypatch.setattr("hansa.monitoring.mlflow.TIMEOUT", 120.0)
    Path("plan.toml").write_text(PLAN.to_toml())

    def hansa(*words: str) -> Any:
        with pytest.raises(SystemExit) as exited:
            main(words)
        return exited.value.code

    def cell(fed: Federation) -> None:
        submit = ("submit", "plan.toml", "--watch", "--fetch", "--tracker", "mlflow", "--home", str(fed.home))
        server.fault = lambda *_: 401
        assert hansa(*submit) == 2 and not fed.jobs()

        server.fault = lambda call, _: 503 if call == "log-batch" else None
        with pytest.warns(UserWarning, match="hansa track FOLDER"):
            assert hansa(*submit) == 0

    with serving(MLflowServer(tmp_path / "artifacts")) as server:
        monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://{server.address}")
        use_federation(tmp_path, cell)

        server.fault = lambda *_: None
        (model,) = Path("runs").glob("*/model.safetensors")
        assert hansa("track", str(model.parent), "--tracker", "mlflow") == 0
        assert server.list_steps("train_loss") == [1, 2, 3] and [run["status"] for run in server.runs] == ["FINISHED"]


@pytest.mark.slow
@pytest.mark.parametrize("check", [True, False])
def test_submission_warns_of_an_overridden_setting(tmp_path: Path, capsys: Any, check: bool) -> None:
    plan = hs.Plan(hs.FedSGD(rounds=1, cohort=2), replace(PLAN.learner, epochs=5), name="hearts")
    file = tmp_path / "plan.toml"
    file.write_text(plan.to_toml())

    def cell(fed: Federation) -> None:
        with pytest.warns(UserWarning, match="overrides the learner's epochs = 5"):
            fed.submit(plan, check=check)

        with pytest.raises(SystemExit):
            main(["submit", str(file), "--check" if check else "--no-check", "--home", str(fed.home)])
        assert capsys.readouterr().err.count("warning: FedSGD overrides the learner's epochs = 5") == 1

    use_federation(tmp_path, cell)


def test_names_from_nodes_are_escaped() -> None:
    from hansa.console.operations.data_page import render_data  # needs the site extra

    hostile = "<script>\x1b[2J\n"
    dataset = DatasetEntry(hostile, hostile, (ColumnEntry(hostile, "string", "target"),), (hostile,))
    nodes = Nodes([NodeEntry("a", True, (dataset,))])
    for page in (nodes._repr_html_(), render_data("", nodes)):
        assert "&lt;script&gt;" in page and "<script>" not in page and "\x1b" not in page
    assert "\x1b" not in repr(nodes) and len(repr(nodes).splitlines()) == 2


@pytest.mark.slow
def test_cross_validation_gives_the_table_of_a_simulation(tmp_path: Path) -> None:
    learner = hs.learners.Softmax(batch_size=100, metrics=("pooled_roc_auc", "brier", "calibration_error"))
    plan = replace(PLAN, learner=learner)

    def cell(fed: Federation) -> None:
        data = hs.data.load(f"csv:{tmp_path}/node-[01].csv?target=grade&threshold=0")
        for folds in (2, "sites"):
            table, expected = fed.cross_validate(plan, folds=folds), hs.cross_validate(plan, data, folds=folds)
            assert (table.rows, table.names) == (expected.rows, expected.names)
            assert table["rows"]["all predictions"] == 120
            np.testing.assert_allclose(table.values, expected.values, atol=1e-5)
            np.testing.assert_allclose(
                table.tables["calibration"].values, expected.tables["calibration"].values, atol=1e-5
            )

    use_federation(tmp_path, cell, per_site_output=True)
