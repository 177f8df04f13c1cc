"""A site's evaluation keeps every metric, whatever its name, and tells nothing of the few people who stand out."""

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.message import decode, encode
from hansa.decentralized.buffered_scores import BufferedScores
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, make_evaluation

NAMES = ["recall of C50: breast", "top:5", "a:b:c", "f1:macro", ":", "notice:pooled_only", "notice:left_out:hiv"]


@pytest.mark.parametrize("name", NAMES)
def test_metric_may_have_any_name(name):
    measured = {name: 0.25, "f1": 0.5, "f1:0": 20.0, "f1:1": 40.0}
    evaluation = decode(encode(make_evaluation(1, measured, 30)), SiteEvaluation)

    assert evaluation.metrics == {name: 0.25, "f1": 0.5}
    assert evaluation.sums == {"f1": [20.0, 40.0]}
    assert (evaluation.is_pooled_only, evaluation.outliers) == (False, "none")
    assert evaluation.flatten() == measured | {"examples": 30.0}


def test_buffered_scores_carry_the_same_evaluation():
    evaluation = replace(
        make_evaluation(3, {"f1": 0.5, "f1:0": 20.0, "examples:weight": 12.5, "metrics_withheld": 1.0}, 30),
        is_uncounted=True,
        is_pooled_only=True,
        cells=[(4, 7.0)],
        outliers="replaced",
    )
    assert BufferedScores.of(evaluation).to_evaluation() == evaluation


def test_outline_is_the_same_for_any_rows():
    small = replace(make_evaluation(1, {"f1": 0.5, "f1:0": 20.0}, 30), outliers="left out", cells=[(4, 7.0)])
    large = make_evaluation(1, {"f1": 0.9, "f1:0": 800.0}, 900)
    assert small.outline() == large.outline()


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_server_cannot_tell_which_site_has_one_patient_with_a_flag():
    rng = np.random.default_rng(0)
    tables = {}
    for site, infected in {"north": 1, "south": 40, "west": 30}.items():
        age = rng.normal(60, 10, 300).round()
        died = np.where(age - 65 > 8 * rng.logistic(size=300), "yes", "no")
        tables[site] = pd.DataFrame({"age": age, "hiv": 1 * (np.arange(300) < infected), "died": died})

    plan = hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax(), hs.secure_sum(), target="died")
    run = hs.simulate(plan, hs.data.load(tables), record=("server",), progress=False)
    received = {site: message for site, message in run.view("server").messages if isinstance(message, SiteEvaluation)}

    assert received["north"] == received["south"] == received["west"]
    assert run.traffic["SiteEvaluation"].messages == 3
    assert "left out fewer than 5 people" in " ".join(record.note for record in run.history)
