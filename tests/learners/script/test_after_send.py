"""After ``send``, a loop over ``rounds`` has the global model, and trains as if it had not."""

import re
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa as hs
from tests.learners.script.scripts import PARTIES, TEMPLATE, simulate

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

SCRIPT = TEMPLATE.format(body="") + "    print('AFTER', task.round, model['w'][0])\n"
# Each round moves halfway to 2.5, which is the weighted mean of the sites' targets.
GLOBAL_MODELS = {1: 1.25, 2: 1.875, 3: 2.1875}


def read_models(folder, party):
    """Return the model that a site has seen after sending, by round."""
    log = (folder / f"run/logs/party-{party}.log").read_text()
    return {int(round): float(value) for round, value in re.findall(r"^AFTER (\d+) (\S+)", log, re.MULTILINE)}


@pytest.mark.parametrize("evaluation", [{}, {"parties_every": 1}, {"parties": 0}])
def test_each_round_ends_with_its_global_model(tmp_path, evaluation):
    protocol = hs.FedAvg(rounds=3, cohort=2, evaluation=hs.Evaluation(**evaluation))

    # What the script does to that model must reach neither the evaluation nor the next round.
    run = simulate(tmp_path, source=SCRIPT + "    model['w'] += 100\n", protocol=protocol).raise_if_failed()

    for party in PARTIES:
        assert read_models(tmp_path, party) == pytest.approx(GLOBAL_MODELS)
    assert run.params["w"][0] == pytest.approx(GLOBAL_MODELS[3])
    assert run.metrics.get("party_loss", 0) < 2
    assert "scripts: finished at a, b" in run.summary()


@pytest.mark.parametrize("parties_every", [0, 1])
def test_suspended_script_ends_its_round_with_a_global_model(tmp_path, parties_every):
    parties = {name: {"target": target} for name, target in zip("abcd", [1, 3, 7, 17], strict=True)}
    protocol = hs.FedAvg(rounds=3, cohort=2, evaluation=hs.Evaluation(parties_every=parties_every))
    simulate(tmp_path, source=SCRIPT, parties=parties, protocol=protocol).raise_if_failed()

    seen = {party: read_models(tmp_path, party) for party in parties}
    model = 0.0
    expected = {}
    for round in (1, 2, 3):
        targets = [parties[party]["target"] for party in parties if round in seen[party]]
        assert len(targets) == 2
        model += (np.average(targets, weights=targets) - model) / 2
        expected[round] = model

    for models in seen.values():
        for round, value in models.items():
            assert any(value == pytest.approx(expected[later]) for later in range(round, 4))
    assert "suspending" in "".join(log.read_text() for log in tmp_path.glob("run/logs/*.log"))


def test_suspended_script_never_gets_the_personal_layer_of_another_site(tmp_path):
    source = """
        import sys
        import numpy as np
        from hansa import client
        model = {"w": np.zeros(1), "head": np.zeros(1)}
        for task in client.rounds(model, evaluate=lambda: (1, {"loss": 0.0})):
            model["head"][0] = float(sys.argv[1])
            client.send(model, examples=1)
            print("AFTER", task.round, model["head"][0])
    """
    parties = {name: {"target": target} for target, name in enumerate("abc", 1)}
    learner = hs.learners.Script(program="p", roles={"head": "local"})
    protocol = hs.FedAvg(rounds=3, cohort=2, evaluation=hs.Evaluation(parties_every=1))
    simulate(tmp_path, source=source, parties=parties, learner=learner, protocol=protocol).raise_if_failed()

    heads = [(value, parties[party]["target"]) for party in parties for value in read_models(tmp_path, party).values()]
    assert len(heads) >= 6  # a site that has not trained yet also does so before an evaluation
    assert all(seen == own for seen, own in heads)


def test_script_that_dies_after_sending_costs_no_round(tmp_path):
    protocol = hs.FedAvg(rounds=3, cohort=2)
    run = simulate(tmp_path, source=SCRIPT + "    os._exit(1)\n", protocol=protocol, retries=0).raise_if_failed()

    assert run.params["w"][0] == pytest.approx(GLOBAL_MODELS[3])
    assert not run.failures


def test_script_that_lives_for_one_round_keeps_its_own_model_and_is_told(tmp_path):
    simulate(tmp_path, source=SCRIPT, protocol=hs.FedAvg(rounds=1, cohort=2), lifetime="round").raise_if_failed()

    assert read_models(tmp_path, "a") == {1: 0.5}
    assert "still this site's own" in (tmp_path / "run/logs/party-a.log").read_text()


def test_resumed_run_continues_with_the_global_models(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    programs = {"p": {"command": ["python", "train.py", "{target}"], "folder": tmp_path}}
    for rounds in (2, 3):
        plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=2), hs.learners.Script(program="p"))
        run = hs.simulate(plan, hs.data.local(PARTIES), programs=programs, folder=tmp_path / "run", resume=rounds == 3)
        run.raise_if_failed()

    assert read_models(tmp_path, "a") == pytest.approx(GLOBAL_MODELS)
    saved = load_file(tmp_path / "run/logs/party-a.output/federated.safetensors")
    assert saved["w"][0] == pytest.approx(GLOBAL_MODELS[3])
