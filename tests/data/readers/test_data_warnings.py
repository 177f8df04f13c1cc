"""Tables that load, but probably not as their owner meant, give a warning."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs


def load_labels(frequent, rare, **options):
    return hs.data.load(pd.DataFrame({"x": 1.5, "y": [frequent, "other"] * 100 + [rare] * 2}), target="y", **options)


@pytest.mark.parametrize(
    ("frequent", "rare"),
    [("positive", "postive"), ("benign", "bengin"), ("default", "defaullt"), ("not churned", "not chorned")],
)
def test_misspelt_label_warns(frequent, rare):
    with pytest.warns(UserWarning, match=f"'{rare}'.*misspelling of '{frequent}'"):
        load_labels(frequent, rare)
    assert rare in load_labels(frequent, rare, task="classification").classes


@pytest.mark.parametrize(
    ("frequent", "rare"), [("typical", "atypical"), ("stage II", "stage III"), ("typeA", "typeB"), ("cat", "cut")]
)
def test_similar_classes_do_not_warn(frequent, rare):
    assert len(load_labels(frequent, rare).classes) == 3


def test_gradient_descent_on_an_unscaled_column_warns(recwarn):
    frame = pd.DataFrame({"yen": np.linspace(1e6, 2e6, 40), "y": [0, 1] * 20})
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax())
    hs.simulate(plan, hs.data.load(frame, target="y", standardize="party").partition(hs.data.IID(), parties=2))
    unscaled = hs.data.load(frame, target="y").partition(hs.data.IID(), parties=2)
    hs.simulate(plan, unscaled)
    assert not [warning for warning in recwarn if "yen" in str(warning.message)]

    declining = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax(), preparation={"standardize": "none"})
    with pytest.warns(UserWarning, match=r"'yen'.*codebook"):
        hs.simulate(declining, unscaled)
