"""A script's arguments, and what happens after its loop."""

import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa as hs
from hansa.errors import ConfigError
from hansa.learners import Script
from hansa.privacy import PrivacyBudget
from tests.learners.script.scripts import PARTIES, simulate, zeros

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

LOOP = """
import os, signal, sys
import numpy as np
from hansa import client
model = {"w": np.zeros(2), "steps": np.zeros(1, int)}
for task in client.rounds(model):
    model["w"] += float(sys.argv[1])
    client.send(model, examples=1)
"""
SAVE = "np.save(os.environ['HANSA_OUTPUT'] + '/final', model['w'])"


def drive(fed):
    return fed.train(fed.initial_model()).model


@pytest.mark.parametrize(
    ("protocol", "lifetime"),
    [
        (hs.FedAvg(rounds=1, cohort=2), "round"),
        (hs.Driven(main=drive, rounds=1), "run"),
        (hs.Cyclic(rounds=2), "run"),
        (hs.FedBuff(rounds=2, buffer_size=2, concurrency=2), "run"),
    ],
)
def test_script_ends_with_the_final_model(tmp_path, protocol, lifetime):
    run = simulate(tmp_path, source=LOOP + SAVE, protocol=protocol, lifetime=lifetime)
    for party in PARTIES:
        assert np.load(tmp_path / f"run/logs/party-{party}.output/final.npy").tolist() == run.params["w"].tolist()
        saved = load_file(tmp_path / f"run/logs/party-{party}.output/federated.safetensors")
        assert saved["w"].tolist() == run.params["w"].tolist()
    assert ("scripts: finished at a, b" in run.summary()) != isinstance(protocol, hs.Driven)


@pytest.mark.parametrize(
    ("code", "limit", "summary", "logged"),
    [
        ("raise OSError('disk full')", 0, "failed after the loop at a", "disk full"),
        ("signal.pause()", 0.2, "stopped after the loop at a", "finish_timeout"),
    ],
)
def test_run_reports_how_the_script_ended(tmp_path, code, limit, summary, logged):
    run = simulate(tmp_path, source=LOOP + code, parties={"a": {"target": 1}}, finish_timeout=limit)
    assert run.status == "completed"
    assert summary in run.summary()
    assert logged in (tmp_path / "run/logs/party-a.log").read_text()


def test_under_a_privacy_budget_the_script_gets_the_model_and_reports_nothing(tmp_path):
    (tmp_path / "train.py").write_text(LOOP + SAVE + "\nsys.exit(1)")
    learner = Script(program="p", initial=zeros)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner, privacy=PrivacyBudget(epsilon=3, unit="client"))
    programs = {"p": {"command": ["python", "train.py", "{target}"], "folder": tmp_path}}

    run = hs.simulate(plan, hs.data.local(PARTIES), programs=programs, folder=tmp_path / "run")
    assert np.load(tmp_path / "run/logs/party-a.output/final.npy").tolist() == run.params["w"].tolist()
    assert "failed" not in run.summary()


def test_run_continues_from_the_model_file_of_an_earlier_one(tmp_path):
    learner = Script(program="p", initial=lambda: {"w": np.zeros(2), "steps": np.zeros(1, int)})
    simulate(tmp_path, source=LOOP, learner=Script(program="p"))

    (tmp_path / "next").mkdir()
    run = simulate(
        tmp_path / "next", source=LOOP, learner=learner, inputs={"model": tmp_path / "run/model.safetensors"}
    )
    assert run.params["w"].tolist() == [8, 8]


def test_bundle_takes_arguments_and_keeps_its_working_directory(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(LOOP + "open('arguments', 'w').write(' '.join(sys.argv[2:]))")

    def run(*args):
        plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Script(program="train.py", args=args), code=tmp_path / "code")
        return hs.simulate(plan, hs.data.local(PARTIES), folder=tmp_path / f"run-{len(args)}")

    assert run("{target}", "--name={party}-{{epoch}}", '{"a": {"b": 1}}').params["w"].tolist() == [2, 2]
    kept = {file.name: file for file in (tmp_path / "run-3/logs/party-b.output").iterdir()}
    assert kept.keys() == {"arguments", "federated.safetensors"}
    assert kept["arguments"].read_text() == '--name=b-{epoch} {"a": {"b": 1}}'

    with pytest.raises(ConfigError, match=r"Script\.args .*\{out\}"):
        run("{out}")


def test_installed_program_takes_no_arguments():
    with pytest.raises(ConfigError, match=r"Script\.args"):
        hs.Plan(hs.FedAvg(rounds=1, cohort=1), Script(program="p", args=["--lr", "1"]))


def test_command_keeps_unknown_braces_and_the_option_named_output(tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr("hansa.simulation.sites._log.warning", lambda text, *values: warnings.append(text % values))

    (tmp_path / "train.py").write_text(LOOP + "open('arguments', 'w').write(' '.join(sys.argv[2:]))")
    command = ["{python}", "train.py", "1", "ckpt-{epoch}", "{{step}}", "{output}"]
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), Script(program="p", initial=lambda: {"w": np.zeros(2)}))

    data = hs.data.local({"a": {"output": "mine"}})
    hs.simulate(plan, data, programs={"p": {"command": command, "folder": tmp_path}})

    assert (tmp_path / "arguments").read_text() == "ckpt-{epoch} {{step}} mine"
    assert "at a, the program 'p' gets {epoch} literally" in warnings[0]


def test_read_only_tensor_need_not_be_sent(tmp_path):
    source = """
        from hansa import client
        while task := client.receive():
            client.send({"w": task.params["w"] + task.params["step"]}, examples=1)
    """
    learner = Script(program="p", initial=lambda: {**zeros(), "step": np.ones(1)}, read_only=["step"])
    assert simulate(tmp_path, source=source, learner=learner).params.flat.tolist() == [2, 2, 1]
