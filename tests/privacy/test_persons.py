"""With a ``person`` column, each mechanism bounds the contribution of a person as it otherwise does that of a row."""

from dataclasses import replace

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Attrition, Histogram, RecordLevelDP, Statistics
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.deployment.guard.policy import Policy, check_privacy
from hansa.deployment.guard.policy.budget_checks import require_bounded_persons
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError, PolicyRefused
from hansa.privacy.dp_sgd import DPSGDConfig, PrivateSteps
from hansa.privacy.statement import statement

PERSONS = np.concatenate([np.ones(40, int), np.arange(2, 21)])  # 20 people, of whom the first has 40 rows
NO_NOISE = RecordLevelDP(1e14)
TRAINING = """
protocol = { name = "fedavg", rounds = 1, cohort = 1 }
learner = { name = "linear" }
privacy = { unit = "example", epsilon = 1.0, delta = 1e-6 }
"""


def test_a_batch_has_each_person_at_the_accounted_rate_with_one_random_row():
    data = Examples(np.zeros((59, 1)), persons=PERSONS)
    steps = PrivateSteps(DPSGDConfig(1.0), data.public_size, batch_size=5, steps=1).for_data(data)
    batches = [steps.batch(bytes(32), step, rows=59) for step in range(1500)]

    assert steps.release.probability == 0.25
    assert all(len(set(PERSONS[batch])) == len(batch) for batch in batches)
    rows = np.concatenate(batches)
    np.testing.assert_allclose(np.bincount(PERSONS[rows])[1:] / 1500, 0.25, atol=0.04)
    assert len(set(rows)) == 59


def make_module():
    import torch

    return torch.nn.Linear(1, 1)


def train(model, batches, context):
    import torch

    optimizer, batches = context.make_private(model, torch.optim.SGD(model.parameters(), lr=1.0), batches)
    for x, y in batches:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x).ravel(), y.ravel()).backward()
        optimizer.step()


def make_learner(name):
    settings = {"optimizer": hs.learners.SGD(1.0), "batch_size": 20, "dp_sgd": DPSGDConfig(1e-6)}
    if name == "linear":
        return hs.learners.Linear(**settings)
    if name == "torch":
        return hs.learners.Torch(model=make_module, loss="mse", **settings)
    return hs.learners.TorchLoop(
        model=make_module, train=train, dp_sgd=hs.learners.OpacusConfig(sample_rate=1.0, noise_multiplier=1e-6)
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["linear", "torch", "loop"])
def test_a_person_moves_a_step_by_one_clipped_gradient(name):
    learner = make_learner(name)
    updates = []
    for target in (1000, -1000):
        y = np.where(PERSONS == 1, target, 0).astype(np.float32)
        data = Examples(np.ones((59, 1), np.float32), y, persons=PERSONS)
        updates.append(learner.fit(learner.init(Key.root(0), data), data, LocalWork(), Key.of_secret(bytes(32))))

    assert np.linalg.norm(updates[0].delta.array - updates[1].delta.array) == pytest.approx(2 / 20, rel=1e-3)
    assert (updates[0].weight, updates[0].scalars["steps"]) == (20, 1)


def load_visits(folder, rows):
    file = folder / f"{len(rows)}.csv"
    file.write_text("\n".join(["mrn,dose,ill", *(",".join(map(str, row)) for row in rows)]))
    return hs.data.load(f"csv:{file}?target=ill&person=mrn").partition(hs.data.IID(), parties=1, test=0.0)


@pytest.mark.slow
def test_a_private_query_averages_the_rows_of_each_person(tmp_path):
    import pandas as pd

    rng = np.random.default_rng(0)
    rows = np.column_stack([rng.integers(1, 80, 200), rng.integers(0, 100, 200), rng.integers(0, 2, 200)])
    visits = pd.DataFrame(rows, columns=["mrn", "dose", "ill"])
    doses = visits[visits.ill == 1].groupby("mrn").dose

    def ask(query):
        plan = hs.Plan(Analysis(query=query, record_level_dp=NO_NOISE), cohort={"ill": "ill = 1"})
        return hs.simulate(plan, load_visits(tmp_path, rows)).results["server"]

    answer = ask(Statistics(columns=("dose",), low=(0,), high=(100,)))
    assert answer["mean"]["dose"] == pytest.approx(doses.mean().mean(), rel=1e-4)
    assert "each person counts once" in str(answer)

    low_doses = doses.agg(lambda values: (values < 50).mean()).sum()
    counts = ask(Histogram(column="dose", edges=(49.5,))).columns["count"]
    assert counts == pytest.approx([low_doses, doses.ngroups - low_doses], abs=0.01)
    assert ask(Attrition()).columns["total"] == pytest.approx([visits.mrn.nunique(), doses.ngroups], abs=0.01)


@pytest.mark.slow
def test_repeated_visits_change_neither_private_trees_nor_the_epsilon_of_dp_sgd(tmp_path):
    rows = [(person, person, int(person % 5 < person // 20)) for person in range(1, 100)]
    tables = [load_visits(tmp_path, rows + rows[-1:] * repeats) for repeats in (0, 39)]

    protocol = hs.horizontal.FederatedGBDT(
        rounds=1, record_level_dp=NO_NOISE, ranges=((0, 100),), reveal_histograms=True
    )
    learner = hs.learners.BoostedTrees(max_depth=1, max_bins=8)
    models = [hs.simulate(hs.Plan(protocol, learner), table).params for table in tables]
    np.testing.assert_allclose(*(learner.predict(model, np.array([[5.0], [95.0]])) for model in models), atol=1e-4)

    private = hs.learners.Softmax(dp_sgd=DPSGDConfig(3.0))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), private, preparation={"missing": "error"})
    assert [hs.simulate(plan, table).provenance.sizes for table in tables] == [(99,), (99,)]


def test_refusal_of_a_table_that_was_loaded_without_the_plans_codebook_has_a_remedy_that_works(tmp_path):
    data = load_visits(tmp_path, [(person, person, person % 2) for person in range(1, 100)])
    private = hs.learners.Softmax(dp_sgd=DPSGDConfig(3.0))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), private, codebook={"dose": {"range": [0, 100]}})
    with pytest.raises(ConfigError, match=r"pass the same codebook to hs\.data\.load"):
        hs.simulate(plan, data)

    table = hs.data.load(f"csv:{tmp_path / '99.csv'}?target=ill&person=mrn", codebook=plan.codebook)
    assert hs.simulate(plan, table.partition(hs.data.IID(), parties=1, test=0.0)).status == "completed"


@pytest.mark.slow
def test_a_budget_refuses_what_its_epsilon_would_not_cover():
    policy = Policy(profile="private", max_epsilon={"*": 1.5})

    plan, _ = hs.plan.parse(TRAINING, {})
    require_bounded_persons(policy, summary_of(plan), statement(plan), "visits")
    own_learner = msgspec.structs.replace(summary_of(plan), learner="lab:Own")
    with pytest.raises(PolicyRefused, match="max_epsilon"):
        require_bounded_persons(policy, own_learner, statement(plan), "visits")

    # Replacing a site costs about twice as much as adding it.
    stages = 'aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "mean", weights = "uniform" }, { name = "gaussian", noise_multiplier = 4.5 }]'
    by_site, _ = hs.plan.parse(TRAINING.replace('"example"', '"client"') + stages, {})
    check_privacy(replace(policy, profile=""), summary_of(by_site.for_parties(1)), "visits")
    with pytest.raises(PolicyRefused, match="max_"):
        check_privacy(policy, summary_of(by_site.for_parties(1)), "visits")


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        'name = "quantiles", columns = ["dose"], low = [0], high = [10]',
        'name = "frequent_values", column = "dose"',
        'name = "quality", columns = ["dose"]',
        'name = "kmeans", columns = ["dose"], clusters = 2, low = [0], high = [10], clipped = true',
    ],
)
def test_repeated_visits_change_no_private_answer(tmp_path, query):
    plan, _ = hs.plan.parse(
        f'protocol = {{ name = "analysis", record_level_dp.epsilon = 10.0, query = {{ {query} }} }}', {}
    )
    rows = [(person, person % 3, person % 2) for person in range(1, 900)]
    once, often = (hs.simulate(plan, load_visits(tmp_path, rows + rows[-1:] * n)).results["server"] for n in (0, 399))

    assert np.isfinite(once.values).any()
    np.testing.assert_allclose(once.values, often.values, atol=1e-4)
