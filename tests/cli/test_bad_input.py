"""Invalid input exits with code 2 and a message on standard error, without a traceback or any training."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from hansa.cli import main

VALID_PLAN = """
name = "t"
seed = 1
[protocol]
name = "fedavg"
rounds = 2
cohort = 4
[learner]
name = "softmax"
batch_size = 10
[data]
source = "sklearn:iris"
parties = 5
partition = { name = "iid" }
"""

CSV = "age,site,ill\n50,a,0\n61,a,1\n47,b,0\n58,b,1\n"


def with_edit(old: str, new: str) -> Callable[[Path], list[str]]:
    """Return a setup function that writes a plan with one error."""

    def write(folder: Path) -> list[str]:
        assert old in VALID_PLAN
        (folder / "plan.toml").write_text(VALID_PLAN.replace(old, new))
        return ["simulate", "plan.toml"]

    return write


def with_csv(query: str, text: str = CSV, parties: str = "2") -> Callable[[Path], list[str]]:
    """Return a setup function that writes a CSV file and a plan that reads it."""

    def write(folder: Path) -> list[str]:
        (folder / "t.csv").write_text(text)
        plan = VALID_PLAN.replace("sklearn:iris", f"csv:t.csv{query}").replace("parties = 5", f"parties = {parties}")
        (folder / "plan.toml").write_text(plan.replace("cohort = 4", "cohort = 1"))
        return ["simulate", "plan.toml"]

    return write


def with_arguments(*arguments: str) -> Callable[[Path], list[str]]:
    """Return a setup function that writes a valid plan and returns ``arguments``."""

    def write(folder: Path) -> list[str]:
        (folder / "plan.toml").write_text(VALID_PLAN)
        return list(arguments)

    return write


CASES = {
    "no such plan": (with_arguments("simulate", "nope.toml"), "nope.toml: cannot be read"),
    "not TOML": (with_edit("[protocol]", "[protocol"), "is not TOML"),
    "unknown table": (with_edit("[protocol]", "[protocoll]"), "did you mean 'protocol'?"),
    "missing table": (with_edit('[learner]\nname = "softmax"\nbatch_size = 10', ""), "needs a [learner] table"),
    "unknown protocol": (
        with_edit('"fedavg"', '"fedavgg"'),
        "line 5: [protocol.name] no protocol is named 'fedavgg'; did you",
    ),
    "unknown learner": (with_edit('"softmax"', '"sofmax"'), "did you mean 'softmax'?"),
    "unknown setting": (
        with_edit("rounds = 2", "rounds = 2\nround = 3"),
        "line 7: [protocol.round] 'fedavg' has no setting",
    ),
    "missing setting": (
        with_edit("fedavg", "hierarchical"),
        "line 4: [protocol] 'hierarchical' needs the setting 'edges'",
    ),
    "wrong type": (with_edit("rounds = 2", 'rounds = "two"'), "line 6: [protocol.rounds] expected 'int', got 'str'"),
    "no rounds": (with_edit("rounds = 2", "rounds = 0"), "rounds must be at least 1, not 0"),
    "negative cohort": (with_edit("cohort = 4", "cohort = -4"), "cohort must be at least 1, not -4"),
    "cohort over population": (
        with_edit("cohort = 4", "cohort = 6"),
        "the cohort of 6 is larger than the population of 5",
    ),
    "bad batch": (with_edit("batch_size = 10", "batch_size = 0"), "batch_size"),
    "bad quorum": (with_edit("rounds = 2", "rounds = 2\nquorum = 1.5"), "quorum"),
    "bad deadline": (with_edit("rounds = 2", "rounds = 2\ndeadline = -1.0"), "deadline"),
    "unknown source": (with_edit("sklearn:iris", "skleran:iris"), "did you mean 'sklearn'?"),
    "unknown set": (with_edit("sklearn:iris", "sklearn:iriss"), "did you mean 'iris'?"),
    "unknown partitioner": (with_edit('"iid"', '"dirichle"'), "did you mean 'dirichlet'?"),
    "partition needs alpha": (with_edit('"iid"', '"dirichlet"'), "needs the setting 'alpha'"),
    "bad alpha": (with_edit('"iid"', '"dirichlet", alpha = 0.0'), "alpha"),
    "bad test fraction": (with_edit("parties = 5", "parties = 5\ntest = 1.0"), "test"),
    "no parties": (with_edit("parties = 5", "parties = 0"), "part"),
    "more parties than rows": (with_edit("parties = 5", "parties = 1000"), "1000"),
    "clip after mean": (
        with_edit("[data]", '[[aggregation]]\nname = "mean"\n[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[data]'),
        "'clip' cannot follow 'mean'",
    ),
    "no aggregator": (
        with_edit("[data]", '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[data]'),
        "no stage aggregates",
    ),
    "bad bound": (
        with_edit("[data]", '[[aggregation]]\nname = "clip"\nclip_norm = 0.0\n[[aggregation]]\nname = "mean"\n[data]'),
        "clip_norm",
    ),
    "missing csv": (with_edit("sklearn:iris", "csv:nope.csv?target=ill"), "nope.csv"),
    "wrong column": (with_csv("?target=il&drop=site"), "did you mean 'ill'?"),
    "text where a number is": (with_csv("?target=ill&drop=site&missing=error", CSV.replace("61", "NaN")), "age"),
    "missing value": (with_csv("?target=ill&drop=site&missing=error", CSV.replace("61", "")), "age"),
    "label out of range": (with_edit("batch_size = 10", "batch_size = 10\nclasses = 2"), "label"),
    "shape mismatch": (
        with_edit('name = "softmax"', 'name = "torch"\nmodel = "tests.cli.models:TooWide"'),
        "TooWide",
    ),
    "no such model": (with_edit('name = "softmax"', 'name = "torch"\nmodel = "tests.cli.models:Nope"'), "Nope"),
    "bad fault": (with_edit("[data]", "[simulation]\nfaults = { drop = 2.0 }\n[data]"), "probability"),
    "unknown simulation setting": (with_edit("[data]", "[simulation]\nworker = 2\n[data]"), "did you mean 'workers'?"),
    "bad --set": (with_arguments("simulate", "plan.toml", "--set", "rounds"), "invalid --set"),
    "--set of an unknown": (
        with_arguments("simulate", "plan.toml", "--set", "protocol.ronds=3"),
        "did you mean 'rounds'?",
    ),
    "bad workers": (with_arguments("simulate", "plan.toml", "--workers", "-1"), "workers must be"),
    "unknown option": (with_arguments("simulate", "plan.toml", "--wrkers", "1"), "No such option"),
    "unknown command": (with_arguments("simulat"), "No such command"),
    "unknown group": (with_arguments("list", "protocol"), "did you mean 'protocols'?"),
    "unknown tracker": (
        with_arguments("simulate", "plan.toml", "--tracker", "tensorbord"),
        "did you mean 'tensorboard'?",
    ),
    "nothing to resume": (with_arguments("simulate", "plan.toml", "--resume", "nowhere"), "no checkpoint"),
    "out and resume": (with_arguments("simulate", "plan.toml", "--out", "a", "--resume", "b"), "mutually exclusive"),
    "init over a file": (with_arguments("init", "plan.toml"), "already exists"),
    "compare nothing": (with_arguments("compare", "nowhere", "nowhere2"), "nowhere"),
    "explain a wrong plan": (with_arguments("explain", "nope.toml"), "cannot be read"),
}


@pytest.mark.slow(except_for=["wrong type"])
@pytest.mark.parametrize("case", CASES)
def test_invalid_input_exits_2_with_message(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    arrange, expected = CASES[case]
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2]))
    if case in ("shape mismatch", "no such model"):
        pytest.importorskip("torch")
    arguments = arrange(tmp_path)
    with pytest.raises(SystemExit) as exit_info:
        main(arguments)
    out, err = capfd.readouterr()
    assert exit_info.value.code == 2, err
    assert expected in err
    assert "Traceback" not in err + out
    assert "round 1" not in err + out, "something was trained"
    assert not list(tmp_path.glob("runs/*/model.safetensors"))


def test_all_plan_errors_are_reported_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    wrong = (
        VALID_PLAN.replace('"fedavg"', '"fedavgg"').replace('"softmax"', '"sofmax"').replace("seed = 1", 'seed = "x"')
    )
    Path("plan.toml").write_text(wrong.replace('"iid"', '"idd"'))
    with pytest.raises(SystemExit):
        main(["simulate", "plan.toml"])
    lines = [line for line in capfd.readouterr().err.splitlines() if "line" in line]
    assert [line.split("line ")[1].split(":")[0] for line in lines] == ["3", "5", "9", "14"]


def test_unexpected_error_keeps_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a HansaError is reduced to its message."""
    monkeypatch.setattr("hansa.cli.local.explain.explanation", lambda plan, **_: 1 / 0)
    plan = Path(__file__).with_name("good.toml")
    with pytest.raises(ZeroDivisionError) as raised:
        main(["explain", str(plan)])
    assert "please report it" in raised.value.__notes__[0]
