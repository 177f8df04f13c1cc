"""The host of transfer learning ends with an ordinary, calibrated model of its raw table."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.export import export
from hansa.simulation.simulate import try_simulate
from tests.vertical.transfer_learning.cases import plan

pytestmark = pytest.mark.slow

GUEST, HOST, NEW = slice(0, 1500), slice(1400, 1700), slice(1700, None)


def make_people(classes=("stays", "leaves"), base_logit=0.0):
    rng = np.random.default_rng(0)
    age, income, bill = rng.normal(size=(3, 6000))
    bill += 0.7 * income
    region = rng.choice(["north", "south", "west"], 6000)
    risks = [np.zeros(6000), base_logit + age + bill + (region == "west"), income - age]
    labels = (np.column_stack(risks[: len(classes)]) + rng.gumbel(size=(6000, len(classes)))).argmax(axis=1)
    return pd.DataFrame(
        {
            "customer": [f"C{number}" for number in range(6000)],
            "age": 45 + 10 * age,
            "region": region,
            "income": income,
            "bill": 1e6 + bill,
            "outcome": np.array(classes)[labels],
        }
    )


def train(folder, guest, host, host_options="", **settings):
    guest[["customer", "age", "region", "income", "outcome"]].to_csv(folder / "bank.csv", index=False)
    host_columns = ["customer", "bill", "region", "age"] + (["outcome"] if "target" in host_options else [])
    host[host_columns].to_csv(folder / "shop.csv", index=False)

    data = {
        "guest": hs.data.load(f"csv:{folder}/bank.csv?ids=customer&target=outcome"),
        "host": hs.data.load(f"csv:{folder}/shop.csv?ids=customer{host_options}"),
    }
    return try_simulate(plan(**settings), data, folder=folder / "run", replace=True)


def measure_loss(run, people):
    """Return the log loss relative to that of the true class frequencies."""
    probabilities = pd.DataFrame(run.raise_if_failed().artifact().predict_proba(people))
    is_class = pd.get_dummies(people.outcome)[probabilities.columns].to_numpy()
    frequencies = is_class.mean(axis=0)
    return np.log(probabilities.to_numpy()[is_class]).mean() / (frequencies @ np.log(frequencies))


@pytest.mark.parametrize(
    "options", ["&missing=drop", "&missing=mean", "&missing=mean&standardize=global", "&missing=drop&drop_first=true"]
)
def test_model_file_gives_the_scores_of_the_result_table(tmp_path, options):
    people = make_people()
    people.loc[1450:1460, "bill"] = np.nan
    run = train(tmp_path, people[GUEST], people[HOST], options).raise_if_failed()

    result = pd.read_csv(tmp_path / "run" / "result-host.csv")
    assert result.id.tolist() == people[HOST].customer.iloc[result.row].tolist()

    saved = hs.read_run(tmp_path / "run")
    export(saved, tmp_path / "copy.safetensors")
    rows = people.set_index("customer").loc[result.id]
    for model in (run.artifact(), saved.artifact(), hs.read_model(tmp_path / "copy.safetensors")):
        positive_class = model.signature.classes[1]
        np.testing.assert_allclose(model.predict_proba(rows)[positive_class], result.probability, atol=1e-4)

    with pytest.raises(ConfigError, match="only the host"):
        saved.artifact(party="guest")


def test_three_classes(tmp_path):
    people = make_people(("stays", "leaves", "upgrades"))
    run = train(tmp_path, people[GUEST], people[HOST])

    # A host with 1,700 labels of its own shows what its columns allow.
    best = train(tmp_path, people[GUEST], people[:1700], "&target=outcome")
    assert measure_loss(run, people[NEW]) < measure_loss(best, people[NEW]) + 0.05 < 0.85
    assert list(run.results["host"].table())[2:] == ["probability_leaves", "probability_stays", "probability_upgrades"]


@pytest.mark.parametrize("label_epsilon", [None, 2.0])
def test_a_rare_class_keeps_its_frequency(tmp_path, label_epsilon):
    people = make_people(base_logit=-4.5)
    run = train(tmp_path, people[GUEST], people[HOST], label_epsilon=label_epsilon)

    rate = np.mean(people[NEW].outcome == "leaves")
    assert np.mean(run.artifact().predict_proba(people[NEW])["leaves"]) == pytest.approx(rate, abs=0.025)
    assert measure_loss(run, people[NEW]) < 0.95


def test_shared_columns_count_only_if_their_values_agree(tmp_path):
    people = make_people()
    small_overlap = people[1470:1700]
    shared = train(tmp_path, people[GUEST], small_overlap)
    assert shared.history[-1].note.startswith("4 of the 4 features")

    shuffled_ages = people.age.sample(frac=1, random_state=0).to_numpy()
    unrelated = train(tmp_path, people.assign(age=shuffled_ages)[GUEST], small_overlap)
    assert unrelated.history[-1].note.startswith("3 of the 4 features")
    assert measure_loss(shared, people[NEW]) < measure_loss(unrelated, people[NEW]) - 0.03


def test_own_labels_correct_the_guests(tmp_path):
    """The outcome is far rarer among the host's people, and the host lacks the guest's third class."""
    guest = make_people(("stays", "leaves", "upgrades"))
    people = make_people(base_logit=-3.0)
    run = train(tmp_path, guest[GUEST], people[HOST], "&target=outcome").raise_if_failed()

    probabilities = run.artifact().predict_proba(people[NEW])
    assert np.mean(probabilities["leaves"]) == pytest.approx(np.mean(people[NEW].outcome == "leaves"), abs=0.04)
    assert np.mean(probabilities["upgrades"]) < 0.02


def test_a_class_that_the_guest_lacks_is_named(tmp_path):
    run = train(tmp_path, make_people()[GUEST], make_people(("stays", "left"))[HOST], "&target=outcome")
    assert "has the class 'left'" in f"{run.error} {[failure.error for failure in run.failures]}"
