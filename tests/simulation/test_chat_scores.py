"""A rehearsal scores a language model's answers as plain ``peft`` does, beside those of its base and its baselines."""

import json
from dataclasses import replace

import pytest
from msgspec.structs import astuple

import hansa as hs
from hansa.core.chat_scores import ChatScores
from hansa.simulation.parties import assign_for_plan
from hansa.simulation.plan_data import load_data
from tests.learners.help_desks import TEAMS, list_records, score_with_peft, speed_up_baselines, write_desks, write_plan

pytest.importorskip("peft")

from hansa.learners.torch.chat_scoring import ChatSample
from hansa.simulation.baselines import chats

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("desks")
    write_desks(folder)
    return folder


def list_held_out(plan):
    (data,) = assign_for_plan(plan, load_data(plan)).values()
    return [record for site in range(len(data)) for record in list_records(data.shard(site).test)]


def test_base_and_federated_model_are_scored_without_baselines(folder, tmp_path):
    run = hs.simulate(write_plan(folder), folder=tmp_path / "run")

    held_out = list_held_out(run.plan)
    base, federated = map(astuple, run.chat_scores.models.values())
    assert list(run.chat_scores.models) == ["base", "federated"] and run.chat_scores.chats == len(held_out)
    assert base == pytest.approx(score_with_peft(folder, None, held_out))
    assert federated == pytest.approx(score_with_peft(folder, run.save_pretrained(tmp_path / "adapter"), held_out))
    assert federated[0] > base[0] + 0.5

    stored = json.loads((run.folder / "status.json").read_text())["chat_scores"]
    assert stored["models"]["federated"]["token_overlap"] == federated[1]
    for text in (run.summary(), (run.folder / "report.html").read_text()):
        assert f"{len(held_out)} held-out chats" in text and f"{base[1]:.1%}" in text
        assert "token accuracy" in text.replace("_", " ") and "guess from its name" not in text
    assert {"test_token_accuracy", "party_token_accuracy"} <= run.metrics.keys()
    assert run.metrics.keys().isdisjoint({"test_accuracy", "party_accuracy"})


def test_private_model_is_compared_on_its_own_held_out_chats(folder, tmp_path, monkeypatch):
    trained = []
    fit_many = hs.learners.Torch.fit_many

    def record_training(learner, params, datas, *arguments):
        trained.extend((learner, data) for data in datas)
        return fit_many(learner, params, datas, *arguments)

    monkeypatch.setattr(hs.learners.Torch, "fit_many", record_training)
    monkeypatch.setattr(chats, "without_dp", speed_up_baselines)
    run = hs.simulate(write_plan(folder, is_private=True), baselines=True)

    models = run.chat_scores.models
    assert list(models) == ["base", *(f"{site} alone" for site in TEAMS), "federated without DP", "federated with DP"]
    held_out = list_held_out(run.plan)
    expected = score_with_peft(folder, run.save_pretrained(tmp_path / "adapter"), held_out)
    assert astuple(models["federated with DP"]) == pytest.approx(expected)

    # The sites train in the run, in the run without DP, and alone, and never on a held-out person.
    assert len(trained) == 3 * 10 * len(TEAMS)
    plain = [learner for learner, _ in trained if learner.dp_sgd is None]
    assert len(plain) == 2 * 10 * len(TEAMS) and not any(each.optimizer == run.plan.learner.optimizer for each in plain)
    people = {record["customer"] for _, data in trained for record in list_records(data)}
    assert people.isdisjoint(record["customer"] for record in held_out)

    assert "there are too few people" in run.summary() and "no model was evaluated" not in run.summary()


def test_failure_to_answer_does_not_lose_the_run(folder, monkeypatch):
    def fail(*_, **__):
        raise RuntimeError("no cache")

    monkeypatch.setattr(hs.learners.Torch, "generate", fail)
    run = hs.simulate(write_plan(folder, rounds=1))

    assert run.status == "completed" and "'base' has no scores: RuntimeError: no cache" in run.summary()


def test_base_is_the_original_one_if_its_weights_are_exchanged(folder):
    plan = hs.Plan.load(write_plan(folder, rounds=2))
    model = replace(plan.learner.model, freeze_a=False, exchange_base_weights=True)

    run = hs.simulate(replace(plan, learner=replace(plan.learner, model=model)))

    expected = score_with_peft(folder, None, list_held_out(plan))
    assert astuple(run.chat_scores.models["base"]) == pytest.approx(expected)


def test_own_language_model_reports_token_accuracy_and_writes_no_answers(folder):
    from transformers import AutoModelForCausalLM

    plan = hs.Plan.load(write_plan(folder, rounds=1))
    learner = hs.learners.Torch(model=AutoModelForCausalLM.from_pretrained(folder / "base"), steps=1)

    run = hs.simulate(replace(plan, learner=learner))

    assert "test_token_accuracy" in run.metrics and "test_accuracy" not in run.metrics and run.chat_scores is None


@pytest.mark.parametrize(
    ("wrong", "people", "expected"),
    [(20, 40, True), (8, 40, False), (20, 2, False), (0, 40, False)],
    ids=["half of the lead", "a fifth of the lead", "one person", "no loss"],
)
def test_private_model_learns_less_only_by_a_large_and_clear_margin(wrong, people, expected):
    from types import SimpleNamespace

    right = ChatScores(1.0, 1.0, 1.0)
    near_miss = ChatScores(0.0, 0.9, 1.0)
    sample = ChatSample([SimpleNamespace(person=chat * people // 40) for chat in range(40)], [], 40)

    private = [near_miss] * wrong + [right] * (40 - wrong)
    assert chats.learns_less(sample, base=[ChatScores(0, 0, 0)] * 40, plain=[right] * 40, private=private) == expected


def test_no_number_of_people_is_named_if_the_run_has_that_many(folder, monkeypatch):
    monkeypatch.setattr(chats, "estimate_people_needed", lambda *_: 1500)
    plan = hs.Plan.load(write_plan(folder, is_private=True))

    assert "train on 900 people, and at epsilon 0.5 it takes about 1,500" in chats.explain_shortfall(plan, [300] * 3)
    assert chats.explain_shortfall(plan, [600] * 3).endswith("needs more than the 1,800 people that the sites train on")
