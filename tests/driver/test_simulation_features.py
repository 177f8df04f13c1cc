"""What a user can do with a simulation of FedAvg gives the same with a driver, or is rejected before the run."""

import numpy as np
import pytest

import hansa as hs
from hansa.attacks.poisoning import ALIE, LabelFlip, SignFlip
from hansa.auditing.robustness import audit_attacks
from hansa.errors import ConfigError, HansaError, ResumeError
from hansa.simulation.simulate import try_simulate
from hansa.unlearning import unlearn_party
from tests.generated import small_driver
from tests.generated.protocols.recipes import write_tables
from tests.generated.small_learners import build_learner, make_batch_norm_network, make_data

DATA = make_data()
LEARNER = build_learner("mlp")
FEDAVG = hs.FedAvg(rounds=3, cohort=4)


def make_plan(learner=LEARNER, rounds=3, main=small_driver.REFERENCE, **settings):
    return hs.Plan(hs.Driven(main=main, rounds=rounds, **settings), learner)


def simulate(plan, **options):
    return hs.simulate(plan, DATA, progress=False, **options)


def assert_same_model(actual, expected):
    np.testing.assert_allclose(actual.flat, expected.flat, atol=1e-5)


@pytest.mark.slow
def test_workers_and_baselines_give_what_fedavg_gives():
    expected = simulate(hs.Plan(FEDAVG, LEARNER), baselines=True)
    run = simulate(make_plan(), baselines=True, workers=2)

    assert_same_model(run.params, expected.params)
    assert run.baselines == expected.baselines != {}


@pytest.mark.parametrize(
    "attack",
    [SignFlip(parties=1), LabelFlip(parties=1, start_round=2), ALIE(parties=1, z=1.5, knowledge="all")],
    ids=lambda attack: type(attack).__name__,
)
@pytest.mark.slow
def test_attacker_trains_with_the_settings_of_the_driver(attack):
    expected = simulate(hs.Plan(FEDAVG, build_learner("mlp", epochs=3)), attacks=(attack,))
    run = simulate(make_plan(config={"epochs": 3}), attacks=(attack,))

    assert_same_model(run.params, expected.params)


@pytest.mark.slow
def test_run_continues_from_the_model_of_an_earlier_one(tmp_path):
    first = simulate(make_plan(), folder=tmp_path / "first")
    inputs = {"model": "run:first"}
    expected = simulate(hs.Plan(FEDAVG, LEARNER, inputs=inputs), inputs={"model": first})
    run = simulate(hs.Plan(first.plan.protocol, LEARNER, inputs=inputs), folder=tmp_path / "second")

    assert_same_model(run.params, expected.params)
    assert not run.params.equals(first.params)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"buffers": "local"}, {"roles": {"3.*": "local"}}, {"roles": {"0.*": "frozen", "3.*": "local"}}]
)
def test_local_tensors_give_the_personalized_models_of_fedavg(settings, tmp_path):
    learner = build_learner("torch", model=make_batch_norm_network, drop_last=True, **settings)
    write_tables(tmp_path)
    data = hs.data.load(f"csv:{tmp_path}/rows2.csv?target=y&drop=site").partition(hs.data.IID(), parties=4)
    new_rows = tmp_path / "new.csv"

    expected = hs.simulate(hs.Plan(FEDAVG, learner), data)
    run = hs.simulate(make_plan(learner), data, folder=tmp_path / "run")

    for party in data.names:
        # A driver's final model includes the frozen tensors, which FedAvg's state leaves to the learner.
        reference = expected.personal(party)
        for model in (run.personal(party), hs.read_run(run.folder).personal(party, learner)):
            for name in reference.layout.names:
                np.testing.assert_allclose(model[name], reference[name], atol=1e-5)
        assert run.predict(new_rows, party=party) == expected.predict(new_rows, party=party)

    with pytest.raises(HansaError, match="party"):  # the global model lacks the trained values of those tensors
        run.predict(new_rows)


@pytest.mark.parametrize("checkpoint_every", [1, 10])
def test_finished_run_resumes_to_its_result_but_is_not_extended(checkpoint_every, tmp_path):
    options = {"folder": tmp_path, "checkpoint_every": checkpoint_every}
    first = simulate(make_plan(), **options)

    with pytest.raises(ResumeError, match="cannot be extended"):
        simulate(make_plan(rounds=5), resume=True, **options)
    assert hs.read_run(tmp_path).params.equals(first.params)

    resumed = simulate(make_plan(), resume=True, **options)
    assert resumed.params.equals(first.params)
    assert [record.metrics for record in resumed.history] == [record.metrics for record in first.history]


def train_five_rounds(fed):
    model = fed.initial_model()
    fed.evaluate(model)
    for _ in range(5):
        model = fed.train(model).model

    fed.evaluate(model)
    return model


@pytest.mark.slow
def test_driver_that_ran_out_of_rounds_resumes_with_more(tmp_path):
    options = {"folder": tmp_path, "checkpoint_every": 1}
    failed = try_simulate(make_plan(main=train_five_rounds), DATA, **options)
    assert "raise [protocol] rounds" in failed.cause

    with pytest.raises(ResumeError, match="rounds"):
        simulate(make_plan(main=train_five_rounds, rounds=2), resume=True, **options)

    plan = make_plan(main=train_five_rounds, rounds=5)
    assert simulate(plan, resume=True, **options).metrics == simulate(plan).metrics


def test_report_of_queries_alone_claims_no_training(tmp_path):
    protocol = hs.Driven(main=small_driver.ask_query, queries={"target": hs.analytics.Statistics(("target",))})
    simulate(hs.Plan(protocol), folder=tmp_path)
    report = (tmp_path / "report.html").read_text(encoding="utf-8")

    assert "Federated run" in report and "Federated training" not in report


def test_unlearning_and_audits_are_rejected(tmp_path):
    run = simulate(make_plan(), folder=tmp_path / "first")

    with pytest.raises(ConfigError, match="driver"):
        unlearn_party(run.folder, "south", DATA, out=tmp_path / "second")
    with pytest.raises(ConfigError, match="driver"):
        next(audit_attacks(run.plan, DATA))


@pytest.mark.parametrize(
    ("options", "words"), [({"baselines": True}, "baselines"), ({"attacks": (SignFlip(parties=1),)}, "attack")]
)
def test_flower_app_rejects_what_needs_a_known_training(options, words):
    plan = hs.Plan(hs.driver.FlowerServer(app="project:server"), hs.learners.Flower(app="project:client"))

    with pytest.raises(ConfigError, match=words):
        hs.simulate(plan, make_data(task="options"), **options)
