"""The local commands, end to end, with text and JSON output."""

from __future__ import annotations

import csv
import json
import re
import shlex
import tomllib
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from hansa.attacks import invert_first_layer
from hansa.attacks.poisoning import MPAF, Backdoor
from hansa.auditing import PropertyLeak, audit_leak, audit_membership
from hansa.cli import main
from hansa.cli.app import PANELS
from hansa.core.tensor import Tensor
from hansa.deployment.node import predictions
from hansa.monitoring import RoundRecord, Tracker
from hansa.vertical import PredictionAnswer, RowAnswer, ScorecardAnswer
from tests.cli.invocation import ran

VALID_PLAN = Path(__file__).with_name("good.toml")


@pytest.fixture(autouse=True)
def _inside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_simulate_writes_run_folder(capfd: pytest.CaptureFixture[str]) -> None:
    out = ran(capfd, "simulate", str(VALID_PLAN), "--out", "run")
    assert "Completed after 3 rounds" in out
    folder = Path("run")
    status = json.loads((folder / "status.json").read_text())
    assert (status["status"], status["cause"], status["parties"]) == ("completed", "", 5)
    rounds = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert [r["round"] for r in rounds] == [0, 1, 2, 3]
    with (folder / "metrics.csv").open() as table:
        rows = list(csv.DictReader(table))
    assert [float(row["test_loss"]) for row in rows] == [r["metrics"]["test_loss"] for r in rounds]
    model = load_file(folder / "model.safetensors")
    assert sum(tensor.size for tensor in model.values()) == status["parameters"] == 15
    assert all(np.isfinite(tensor).all() for tensor in model.values())
    assert json.loads((folder / "messages.json").read_text())["TrainTask"]["messages"] == 12
    assert tomllib.loads((folder / "plan.toml").read_text())["protocol"]["rounds"] == 3
    assert "python" in json.loads((folder / "environment.json").read_text())
    with (folder / "parties.csv").open() as table:
        assert {row["party"] for row in csv.DictReader(table)} == {f"client-{i}" for i in range(5)}
    assert "</html>" in (folder / "report.html").read_text()


def test_json_flag_prints_only_json(capfd: pytest.CaptureFixture[str]) -> None:
    events = [json.loads(line) for line in ran(capfd, "simulate", str(VALID_PLAN), "--json").splitlines()]
    assert [event["event"] for event in events] == ["begin", "round", "round", "round", "round", "end"]
    assert events[-1]["status"] == "completed"
    listed = json.loads(ran(capfd, "list", "protocols", "--json"))
    assert {"fedavg", "fedprox", "scaffold", "fedbuff", "d_psgd"} <= {row["name"] for row in listed}
    output = json.loads(ran(capfd, "explain", str(VALID_PLAN), "--json"))
    assert {d["message"] for d in output["disclosures"] if d["receiver"] == "server"} >= {
        "Masked",
        "SiteEvaluation",
    }


@pytest.mark.slow
def test_analyze_prints_table_json_and_plot(capfd: pytest.CaptureFixture[str]) -> None:
    Path("plan.toml").write_text("""
        protocol = { name = "analysis", query = { name = "histogram", column = "petal length (cm)", edges = [2.0, 5.0] } }
        data = { source = "sklearn:iris", partition = "iid", parties = 2 }
        name = "petals"
    """)
    assert "below 2" in ran(capfd, "analyze", "plan.toml", "--plot", "petals.svg")
    counts = json.loads(ran(capfd, "analyze", "plan.toml", "--json"))["columns"]["count"]
    content = Path("petals.svg").read_text()
    assert all(f">{count:.0f}</text>" in content for count in counts.values()) and len(counts) == 3
    ran(capfd, "analyze", "plan.toml", "--plot", "nowhere/petals.svg", code=2)


@pytest.mark.slow
def test_analyze_gives_a_regression_its_tables_and_a_forest_plot(capfd: pytest.CaptureFixture[str]) -> None:
    Path("plan.toml").write_text("""
        protocol = { name = "analysis", query = { name = "regression", columns = ["mean radius"], family = "logistic" } }
        data = { source = "sklearn:breast_cancer", partition = "iid", parties = 2 }
    """)
    answer = json.loads(ran(capfd, "analyze", "plan.toml", "--json", "--plot", "forest.svg"))
    assert answer["kind"] == "regression"
    assert answer["fit"]["names"] == list(answer["tables"]["covariance"]["columns"])

    figure = Path("forest.svg").read_text(encoding="utf-8")
    assert "Odds ratio (log scale)" in figure and "standard_error" not in figure


@pytest.mark.slow
def test_seed_and_overrides_affect_run(capfd: pytest.CaptureFixture[str]) -> None:
    def last(*arguments: str) -> dict[str, Any]:
        lines = ran(capfd, "simulate", str(VALID_PLAN), "--json", *arguments).splitlines()
        metrics: dict[str, Any] = json.loads(lines[-2])["metrics"]
        return metrics

    assert last() == last()
    assert last("--seed", "5") != last()
    assert last("--set", "learner.optimizer={name='sgd', learning_rate=1.0}") != last()
    assert last("--workers", "2") == last()


@pytest.mark.slow
def test_resumed_run_matches_uninterrupted_run(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "whole")

    class Impatient:
        def begin(self, info: object) -> None: ...

        def round(self, record: RoundRecord) -> None:
            if record.round == 2:
                raise KeyboardInterrupt

        def end(self, end: object) -> None: ...

    def impatient(as_json: bool) -> Tracker:
        return Impatient()

    with monkeypatch.context() as patched:
        patched.setattr("hansa.cli.local.simulate.choose_progress", impatient)
        out = ran(capfd, "simulate", str(VALID_PLAN), "--out", "cut", code=130)
    assert f"hansa simulate {VALID_PLAN} --resume cut\n" in out
    assert json.loads(Path("cut/status.json").read_text())["status"] == "interrupted"
    ran(capfd, "simulate", str(VALID_PLAN), "--resume", "cut")
    assert Path("cut/model.safetensors").read_bytes() == Path("whole/model.safetensors").read_bytes()

    def metrics(folder: str) -> list[Any]:
        records = [json.loads(line) for line in Path(folder, "metrics.jsonl").read_text().splitlines()]
        return [(record["round"], record["metrics"], record["parties"]) for record in records]

    assert metrics("cut") == metrics("whole")
    assert json.loads(Path("cut/messages.json").read_text()) == json.loads(Path("whole/messages.json").read_text())


def test_failed_run_reports_cause(capfd: pytest.CaptureFixture[str]) -> None:
    arguments = ["--set", "simulation.faults={drop=1.0}", "--set", "protocol.deadline=5.0", "--out", "run"]
    out = ran(capfd, "simulate", str(VALID_PLAN), *arguments, code=1)
    assert "Failed" in out and "the quorum is" in out
    status = json.loads(Path("run/status.json").read_text())
    assert status["status"] == "failed" and "server, round 1" in status["cause"]


@pytest.mark.slow
def test_existing_run_is_not_overwritten(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "run")
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "run", code=2)
    ran(capfd, "simulate", str(VALID_PLAN))
    ran(capfd, "simulate", str(VALID_PLAN))
    assert sorted(path.name for path in Path("runs").iterdir()) == ["good-1", "good-2"]


def test_init_plan_runs(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "init")
    ran(capfd, "explain", "plan.toml")
    ran(capfd, "simulate", "plan.toml", "--set", "protocol.rounds=1", "--set", "simulation.baselines=false")


def test_init_private_plan_has_budget(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "init", "--private")
    assert "example, add/remove adjacency" in ran(capfd, "explain", "plan.toml")

    text = Path("plan.toml").read_text().replace('unit = "example"', 'unit = "client"')
    Path("plan.toml").write_text(text.replace("parties = 3", "parties = 40"))
    explained = ran(capfd, "explain", "-v", "plan.toml")
    assert "skellam: distributed DP" in explained and "budget ε = 3" in explained
    table = explained.splitlines()[3:6]
    assert table[0].startswith("Differential privacy") and "δ = 1e-05" in table[0]
    assert "client, add/remove adjacency" in table[1] and "distributed Skellam, noise multiplier" in table[2]
    (claim,) = json.loads(ran(capfd, "explain", "plan.toml", "--json"))["dp"]
    assert 2.9 < claim["epsilon"] <= claim["budget"] == 3 and f"L2 clip {claim['clip_norm']:g}" in table[2]


@pytest.mark.slow
def test_init_private_plan_learns(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "init", "--private")
    out = ran(capfd, "simulate", "plan.toml")
    result = re.search(r"test_accuracy +([0-9.]+)", out)
    assert result is not None and float(result[1]) > 0.7
    assert re.search(r"epsilon +(2\.9\d*|3\.0*) of 3, at delta 1e-05", out)


@pytest.mark.slow
def test_init_plan_reaches_high_accuracy(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "init")
    out = ran(capfd, "simulate", "plan.toml", "--set", "simulation.baselines=false")
    result = re.search(r"test_accuracy +([0-9.]+)", out)
    assert result is not None and float(result[1]) > 0.95


def test_explain_lists_disclosures(capfd: pytest.CaptureFixture[str]) -> None:
    default = ran(capfd, "explain", "-v", str(VALID_PLAN))
    assert "guarantee: no party sees a single update" in default and "one party's model update" not in default
    assert "clip: has no effect" in default and "1e+12" not in default

    Path("open.toml").write_text(VALID_PLAN.read_text() + '[[aggregation]]\nname = "mean"\n')
    text = ran(capfd, "explain", "-v", "open.toml")
    for sentence in ("one party's model update", "the server sees every party's update", "guarantee: none"):
        assert sentence in text

    gossip = ran(capfd, "list", "topologies")
    assert "ring" in gossip
    Path("align.toml").write_text('protocol = { name = "align" }')
    aligned = ran(capfd, "explain", "-v", "align.toml")
    assert "Blinded from host (size varies)" in aligned and "Withdraw from host (small)" in aligned


def test_consensus_rate_is_printed_before_first_round(capfd: pytest.CaptureFixture[str]) -> None:
    text = VALID_PLAN.read_text().replace("cohort = 4", "topology = { name = 'mixed_radix' }")
    Path("gossip.toml").write_text(text.replace("fedavg", "d_psgd"))
    sentence = "without training, 5 peers agree on the exact mean of their models after each round"
    assert sentence in ran(capfd, "explain", "-v", "gossip.toml")
    with pytest.raises(SystemExit):
        main(["simulate", "gossip.toml", "-v"])
    progress = capfd.readouterr().err
    assert 0 <= progress.index(sentence) < progress.index("round 1")
    ran(capfd, "simulate", "gossip.toml", "--set", "protocol.topology={name='hypercube'}", code=2)


def test_explain_shows_deadline_quorum_and_traffic(capfd: pytest.CaptureFixture[str]) -> None:
    text = ran(capfd, "explain", "-v", str(VALID_PLAN))
    assert "timeout: 600 s" in text
    assert "4 clients per round, quorum 3; below the quorum the run fails" in text
    assert "at least 0.2 kB of Masked" in text, "four times fifteen float32"
    assert "quorum = 0.66" in text, "defaults are shown too"
    output = json.loads(ran(capfd, "explain", str(VALID_PLAN), "--json"))
    assert output["settings"]["deadline"] == 600.0 and output["model_bytes"] == 60
    edges = VALID_PLAN.read_text().replace('"fedavg"', '"hierarchical"').replace("cohort = 4", "cohort = 2\nedges = 2")
    Path("edges.toml").write_text(edges)
    output = json.loads(ran(capfd, "explain", "edges.toml", "--json"))
    assert "2 clients and quorum 1 per aggregate; an aggregate below the quorum is dropped" in output["waits"]


def test_explain_without_server_or_data(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    text = VALID_PLAN.read_text()
    (tmp_path / "gossip.toml").write_text(text.replace('"fedavg"', '"d_psgd"').replace("cohort = 4\n", ""))
    output = ran(capfd, "explain", "-v", "gossip.toml")
    assert "from other peers" in output and "\nserver receives" not in output
    assert "has no aggregation" in output and "every receiver sees its messages unprotected" in output
    (tmp_path / "blind.toml").write_text(text[: text.index("[data]")])
    output = ran(capfd, "explain", "-v", "blind.toml")
    assert "1 x the model each" in output and "sizes are not known" in output


def test_report_regenerates_for_killed_run(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "run")
    before = Path("run/report.html").read_text()
    for name in ("report.html", "metrics.csv", "messages.json"):
        Path("run", name).unlink()
    status = json.loads(Path("run/status.json").read_text())
    Path("run/status.json").write_text(json.dumps({**status, "status": "running"}))
    assert json.loads(ran(capfd, "report", "run", "--json")) == {"report": "run/report.html"}
    assert Path("run/report.html").read_text() != before
    ran(capfd, "report", "nowhere", code=2)
    ran(capfd, "report", "run", "--plot", "result.svg")
    assert "Accuracy" in Path("result.svg").read_text()
    ran(capfd, "report", "run", "--plot", "nowhere/result.svg", code=2)
    Path("run/metrics.jsonl").write_text("")
    ran(capfd, "report", "run", "--plot", "other.svg", code=2)
    assert not Path("other.svg").exists()


def test_no_resume_hint_for_a_failure_that_would_repeat(capfd: pytest.CaptureFixture[str]) -> None:
    fatal = "simulation.faults={crashes=[{party='server', at=700.0}], drop=0.9}"
    settings = ["--set", "protocol.missed_quorum=skip", "--set", "protocol.rounds=5", "--set", fatal]
    out = ran(capfd, "simulate", str(VALID_PLAN), "--seed", "3", "--out", "a run", *settings, code=1)
    assert "--resume" not in out
    ran(capfd, "simulate", str(VALID_PLAN), "--seed", "3", "--resume", "a run", *settings, code=1)


@pytest.mark.parametrize("error", [OSError, ValueError])
def test_resume_hint_repeats_overrides(error, capfd, monkeypatch) -> None:
    def fail(folder, record):
        if record.round == 2:
            raise error

    with monkeypatch.context() as patched:
        patched.setattr("hansa.monitoring.run_folder.RunFolder.round", fail)
        options = ["--seed", "3", "--out", "a run", "--set", "protocol.missed_quorum=skip"]
        out = ran(capfd, "simulate", str(VALID_PLAN), *options, code=1)

    assert f"hansa simulate {VALID_PLAN} --resume 'a run' --seed 3 --set protocol.missed_quorum=skip" in out
    ran(capfd, *shlex.split(out.splitlines()[-1].partition(": hansa ")[2]))


def test_compare_shows_differing_settings(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "a")
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "b", "--set", "protocol.cohort=3")
    text = ran(capfd, "compare", "a", "b")
    assert "cohort" in text and "test_accuracy" in text
    assert "batch_size" not in text
    json.loads(ran(capfd, "compare", "a", "b", "--json"))


@pytest.mark.slow
def test_simulated_demo_beats_local_training(capfd: pytest.CaptureFixture[str]) -> None:
    events = [json.loads(line) for line in ran(capfd, "demo", "--simulate", "--json").splitlines()]
    final = events[-2]["metrics"]["test_accuracy"]
    alone = events[-1]["baselines"]["local only"]["accuracy"]
    central = events[-1]["baselines"]["central"]["accuracy"]
    assert alone + 0.1 < final <= central + 0.02
    assert events[-1]["gains"]["verdict"].startswith("Federation helps.")


@pytest.mark.slow
def test_forget_party_writes_unlearned_run(capfd: pytest.CaptureFixture[str]) -> None:
    ran(capfd, "simulate", str(VALID_PLAN), "--out", "run")
    result = json.loads(ran(capfd, "unlearn", "run", "client-2", "--json"))
    assert result["distance"] > 0
    assert set(result["attack"]) == {"before", "after"}
    assert json.loads(Path(result["folder"], "status.json").read_text())["status"] == "completed"
    Path("table.csv").write_text("a,y\n" + "".join(f"{i / 7},{i % 2}\n" for i in range(60)))
    Path("table.toml").write_text(VALID_PLAN.read_text().replace("sklearn:iris", "csv:table.csv?target=y"))
    ran(capfd, "simulate", "table.toml", "--out", "tables")
    assert "delete tables" in ran(capfd, "unlearn", "tables", "client-3", "--out", "other")
    ran(capfd, "unlearn", "nothing", "client-2", code=2)
    ran(capfd, "unlearn", "run", "client-2", "--out", "more", "--epochs", "1", code=2)


def test_pooled_files_print_hint(capfd: pytest.CaptureFixture[str]) -> None:
    for name in ("north", "south"):
        Path(f"{name}.csv").write_text("a,y\n" + "".join(f"{i / 7},{i % 2}\n" for i in range(40)))
    content = VALID_PLAN.read_text().replace("sklearn:iris", "csv:*.csv?target=y")
    Path("drawn.toml").write_text(content)
    Path("files.toml").write_text(
        re.sub(r"(parties = |partition = ).*\n", "", content).replace("cohort = 4", "cohort = 2")
    )
    for plan, output in (("drawn.toml", 1), ("files.toml", 0)):
        with pytest.raises(SystemExit):
            main(["simulate", plan, "--set", "protocol.rounds=1"])
        assert capfd.readouterr().err.count("each file is a party") == output


@pytest.mark.parametrize("page", ["README.md", "docs/start/first-model.md"])
def test_help_shows_every_command_of_the_main_job(page, capfd):
    text = (Path(__file__).parents[2] / page).read_text(encoding="utf-8")
    typed = set(re.findall(r"^\w*\$ hansa ([a-z][a-z-]*)", text, re.MULTILINE))
    shown = set(re.findall(r"^  ([a-z-]+)  ", ran(capfd, "--help"), re.MULTILINE))

    assert "submit" in typed
    assert typed <= shown


@pytest.mark.parametrize(
    ("command", "arguments"), [("init", "[PLAN]"), ("invite", "NAME..."), ("budget confirm", "DATA")]
)
def test_help_names_arguments_without_their_python_types(command, arguments, capfd):
    text = ran(capfd, *command.split(), "--help")
    assert text.startswith(f"Usage: hansa {command} [OPTIONS] {arguments}\n")
    assert f"Arguments:\n  {arguments}  " in text


def test_help_shows_the_main_commands(capfd):
    text = ran(capfd, "--help")
    names = re.findall(r"^  ([a-z]+)  ", text, re.MULTILINE)
    assert (
        " ".join(names)
        == "demo init simulate predict evaluate submit approve runs fetch hub invite node console doctor"
    )
    assert "hansa help --all" in text

    assert "\n  explain " in ran(capfd, "help", "--all")
    assert ran(capfd, "help") == ran(capfd, "-h") == text
    assert ran(capfd, "help", "audit", "verify") == ran(capfd, "audit", "verify", "--help")
    ran(capfd, "help", "simulat", code=2)


@pytest.mark.slow
def test_flags_choose_steps_and_details_but_keep_the_result(capfd):
    quiet, verbose, default = (ran(capfd, "simulate", str(VALID_PLAN), *flags) for flags in (["-q"], ["-v"], []))

    (result,) = (line for line in default.splitlines() if "AUC" in line and "accuracy" in line)
    assert result in quiet and result in verbose
    assert default.startswith("Simulating") and default.splitlines()[-1].startswith("Next: hansa ")
    assert quiet.startswith("Completed") and "Next" not in quiet
    assert " messages, " in verbose and " messages, " not in default


@pytest.mark.slow
def test_quiet_keeps_epsilon_and_warnings(capfd):
    assert ran(capfd, "init", "--private", "--quiet") == "Wrote plan.toml\n"
    assert "epsilon" in ran(capfd, "simulate", "plan.toml", "-q", "--set", "protocol.rounds=1")

    Path("plan.toml").write_text(Path("plan.toml").read_text().replace("epsilon = 3.0", "epsilon = 30.0"))
    warnings = json.loads(ran(capfd, "explain", "plan.toml", "--json"))["warnings"]
    text = ran(capfd, "explain", "plan.toml", "-q")
    assert warnings and all(warning in text for warning in warnings)
    assert "ε = 30" in text and "server receives" not in text


@pytest.mark.slow
def test_version_and_help(capfd: pytest.CaptureFixture[str]) -> None:
    assert ran(capfd, "--version").startswith("hansa 0.")
    lines = ran(capfd, "help", "--all").splitlines()
    assert max(map(len, lines)) <= 80
    # Each command is in exactly one panel, with the first sentence of its own help.
    commands = [(name, *output) for panel in PANELS.values() for name, output in panel.items()]
    assert len(commands) == len({name for name, *_ in commands})
    for name, _, sentence in commands:
        assert ran(capfd, name, "--help").splitlines()[2].strip() == sentence
        assert any(line.startswith(f"  {name} ") and line.endswith(f" {sentence}") for line in lines), name
    assert [line[:-1] for line in lines if line.endswith(":") and not line.startswith(" ")] == ["Options", *PANELS]


@pytest.mark.parametrize(
    ("protocol", "sentence"),
    [("fedsgd", "single full-batch step reveals"), ("fednova", "reveals its effective number")],
)
def test_explain_shows_protocol_specific_leakage(
    protocol: str, sentence: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("plan.toml").write_text(VALID_PLAN.read_text().replace('"fedavg"', f'"{protocol}"'))
    text = ran(capfd, "explain", "-v", "plan.toml")
    assert sentence in text
    assert "Semi-honest parties" in text
    assert "Progress from server (" in text


@pytest.mark.slow
def test_mechanism_audit_fails_without_noise(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    stages = '[[aggregation]]\nname = "{}"\n{}\n'.format
    noised = stages("clip", "clip_norm = 1.0") + stages("mean", 'weights = "uniform"')
    noised += stages("gaussian", "noise_multiplier = 2.0")
    Path("noised.toml").write_text(VALID_PLAN.read_text() + noised)
    result = json.loads(ran(capfd, "privacy-audit", "mechanism", "noised.toml", "--json"))
    assert 0 <= result["epsilon"] <= result["claimed"] < 1 and result["delta"] == 0.1
    assert result["verdict"] == "passed"
    weak = json.loads(ran(capfd, "privacy-audit", "mechanism", "noised.toml", "--draws", "10", "--json", code=1))
    assert weak["verdict"] == "inconclusive" and "draws" in weak["remedy"]
    monkeypatch.setattr("hansa._noise.draw_steps", lambda stream, first, count: np.zeros(count))
    assert ran(capfd, "privacy-audit", "mechanism", "noised.toml", code=1) == ""


def test_leak_audit_fails_on_reconstruction(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    fast = partial(audit_leak, inversions={"first dense layer": invert_first_layer})
    monkeypatch.setattr("hansa.auditing.gradient_leakage.audit_leak", fast)
    digits = VALID_PLAN.read_text().replace("sklearn:iris", "sklearn:digits").replace('"fedavg"', '"fedsgd"')
    Path("open.toml").write_text(digits.replace("parties = 5", "parties = 600") + '[[aggregation]]\nname = "mean"\n')
    result = json.loads(
        ran(capfd, "privacy-audit", "gradient-inversion", "open.toml", "--out", "seen.png", "--json", code=1)
    )
    assert 0 < result["recovered"] <= result["examples"] and result["together"] == 1
    assert Path("seen.png").read_bytes().startswith(b"\x89PNG")
    hidden = digits + '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "secure_sum"\n'
    Path("hidden.toml").write_text(hidden)
    assert "0 examples recovered" in ran(capfd, "privacy-audit", "gradient-inversion", "hidden.toml")


def test_property_audit_prints_auc(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "hansa.auditing.property_inference.audit_property", lambda plan, data: PropertyLeak(2, 0.75, 0.5, 16, 40)
    )
    assert json.loads(ran(capfd, "privacy-audit", "property", str(VALID_PLAN), "--json"))["view"] == 0.75
    assert "AUC 75%" in ran(capfd, "privacy-audit", "property", str(VALID_PLAN))


@pytest.mark.slow
def test_attack_audit_prints_row_per_attack(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    few = {"mpaf": MPAF(scale=1e30), "backdoor": Backdoor()}
    monkeypatch.setattr("hansa.auditing.robustness.select_attacks", lambda plan, data: few)
    protocol = '{ name = "fedavg", rounds = 1, cohort = 5, quorum = 1.0 }'
    data = '{ source = "sklearn:iris", parties = 5, partition = "iid" }'
    plan = f'protocol = {protocol}\nlearner = "softmax"\ndata = {data}\naggregation = [{{ name = "median" }}]\n'
    Path("rule.toml").write_text(plan)
    scores, backdoors, _, omitted = ran(capfd, "robustness-audit", "rule.toml").split("\n\n")
    head, line, *rows = scores.splitlines()
    assert [cell.strip() for cell in head.split("|")[1:-1]] == ["accuracy", "mean", "the plan's", "harms the mean"]
    assert len(line) == len(head)
    assert [row.split()[1] for row in rows] == ["none", *few] and "no model" in rows[1]
    backdoor_header, _, backdoor_row = backdoors.splitlines()
    assert "clean" in backdoor_header and len(backdoor_row) == len(backdoor_header)
    assert "left out" in omitted

    result = json.loads(ran(capfd, "robustness-audit", "rule.toml", "--json"))
    assert [outcome["attack"] for outcome in result] == ["none", *few] and result[1]["scores"]["mean"] is None


@pytest.mark.slow
def test_membership_audit_prints_tpr(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hansa.auditing.membership_inference.audit_membership", partial(audit_membership, runs=4))
    result = json.loads(ran(capfd, "privacy-audit", "membership", str(VALID_PLAN), "--json"))
    assert all(0 <= rates["0.01"] <= rates["0.1"] <= 1 for rates in result["true_positive_rates"].values())
    assert "likelihood ratio: TPR" in ran(capfd, "privacy-audit", "membership", str(VALID_PLAN))


def test_predict_sends_an_applicants_values(capfd, monkeypatch):
    def served(home, run, ids, rows):
        assert (ids, rows) == (["eve"], [{"income": "2,5", "note": "a=b"}])
        return RowAnswer(1, Tensor(np.array([np.nan])), "no row", missing_at=[["shop"]])

    monkeypatch.setattr(predictions, "predict", served)
    command = ("predict", "ab12", "--home", "bank", "--id", "eve", "--value", "income=2,5", "--value")
    assert json.loads(ran(capfd, *command, "note=a=b", "--json", code=1))["missing_at"] == {"eve": ["shop"]}
    for wrong in (("note",), ("income=3",), ("note=", "--id", "ada")):
        ran(capfd, *command, *wrong, code=2)


def test_predict_shows_a_silent_hosts_shortfall_beside_the_reasons(capfd, monkeypatch):
    risk, points, shortfall = (Tensor(np.array([value])) for value in (0.25, 512.0, 23.44))
    answer = ScorecardAnswer(1, risk, points=points, reasons=[["debt", "age"]], shortfalls={"bureau": shortfall})
    monkeypatch.setattr(predictions, "predict", lambda *_: answer)

    command = ("predict", "ab12", "--home", "bank", "--id", "ada")
    assert ran(capfd, *command) == "ada: 0.25, 512 points, reasons: debt; age, shortfall at bureau: 23.4\n"
    assert json.loads(ran(capfd, *command, "--json"))["scores"]["ada"]["shortfalls"] == {"bureau": 23.44}


def test_predict_queries_service(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    def served(home: Path, run: str, ids: list[str]) -> PredictionAnswer:
        assert (home, run) == (Path("bank"), "ab12")
        scores = {"ada": 0.25, "bob": 0.5}
        problem = "" if scores.keys() >= {*ids} else "1 of 2 ids has no row that all parties share: 'eve'"
        return PredictionAnswer(1, Tensor(np.array([scores.get(row, np.nan) for row in ids])), problem)

    monkeypatch.setattr(predictions, "predict", served)
    command = ("predict", "ab12", "--home", "bank", "--id", "ada", "--id")
    assert ran(capfd, *command, "bob") == "ada: 0.25\nbob: 0.5\n"
    assert ran(capfd, *command, "eve", code=1) == "ada: 0.25\n"
    result = json.loads(ran(capfd, *command, "eve", "--json", code=1))
    assert result["predictions"] == {"ada": 0.25, "eve": None} and "'eve'" in result["problem"]
    for wrong in (("predict", "ab12"), (*command, "bob", "table.csv"), (*command, "bob", "--out", "x.csv")):
        ran(capfd, *wrong, code=2)
