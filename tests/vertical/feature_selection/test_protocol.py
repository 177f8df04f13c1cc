"""Feature selection across three parties matches the joined table, and later runs use the selected features."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.boosting.binning import Bins
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.vertical import (
    PSI,
    JointPrediction,
    Predictions,
    RegressionPart,
    SelectedColumns,
    Split,
    VerticalRegression,
)
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.feature_selection import correlation as joint_correlation
from hansa.vertical.feature_selection import information_value
from hansa.vertical.feature_selection.protocol import Kept
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from hansa.vertical.psi.shared_split import SplitRows
from tests.vertical.feature_selection.cases import PARTIES, ROWS, X, Y, data, plan


def selected_columns(run: hs.Run) -> list[int]:
    """Return the selected columns, as indices into the joined table."""
    selected = []
    for name, columns in PARTIES.items():
        result = run.raise_if_failed().results[name]
        assert isinstance(result, SelectedColumns)
        selected += [columns.start + index for index in result.places.array.tolist()]
    return selected


def pooled(x: Array, min_information_value: float, max_vif: float) -> list[int]:
    """Return the selection on the joined table, with VIFs from least squares."""
    codes = Bins.of(x, 9).codes(x)
    sums = np.array(
        [[[Y[c == b].sum(), (1 - Y[c == b]).sum(), (c == b).sum()] for b in range(9)] for c in codes], float
    )
    values = plan().protocol.value().evidence(sums, np.zeros(len(codes), bool)).values.array
    selected = [index for index, value in enumerate(values) if value >= min_information_value]
    while True:
        inflation = []
        for index in selected:
            others = np.stack([*(x[:, other] for other in selected if other != index), np.ones(ROWS)], axis=1)
            residual = x[:, index] - others @ np.linalg.lstsq(others, x[:, index], rcond=None)[0]
            inflation.append(x[:, index].var() / residual.var())
        if max(inflation) <= max_vif:
            return selected
        selected.pop(int(np.argmax(inflation)))


@pytest.mark.slow
def test_selection_matches_the_joined_table() -> None:
    run = hs.simulate(plan(align=PSI(split=Split(test=0.0))), data())
    assert selected_columns(run) == pooled(X, 0.25, 5.0) and len(selected_columns(run)) == 3
    assert len(selected_columns(hs.simulate(plan(min_information_value=9.0), data()))) == 3  # one per party
    assert selected_columns(hs.simulate(plan(min_information_value=1e-4, max_vif=1e9), data())) == list(range(6))


@pytest.mark.slow
def test_training_and_inference_use_the_selected_features() -> None:
    x = X.copy()
    x[::7, 5] = np.nan  # missing values get a weight of evidence too
    selection = hs.simulate(plan(woe_encode=True), data(x))
    config = VerticalRegression(epochs=8, optimizer=hs.SGD(1.0), scheme="okamoto-uchiyama", security_level="toy")
    model = try_simulate(hs.Plan(config, inputs={"columns": "run:a"}), data(x), inputs={"columns": selection})
    parts = [model.raise_if_failed().results[name] for name in PARTIES]
    assert [part.center.shape[0] for part in parts if isinstance(part, RegressionPart)] == [1, 1, 1]
    assert model.metrics["test_roc_auc"] > 0.9
    inference = hs.Plan(JointPrediction(), inputs={"model": "run:b"})
    predictions = hs.simulate(inference, data(x, None), inputs={"model": model}).results["guest"]
    assert isinstance(predictions, Predictions)
    assert ((predictions.values.array > 0.5) == Y[predictions.rows.array]).mean() > 0.85
    twice = hs.Plan(JointPrediction(), inputs={"model": "run:b", "columns": "run:a"})
    error = try_simulate(twice, data(x, None), inputs={"model": model, "columns": selection}).error
    assert "[inputs] columns is for training only" in str(error)


def test_discloses_only_declared_messages() -> None:
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SavedStates}
    products: set[type[Message]] = {joint_correlation.MaskedProducts}
    evidence: set[type[Message]] = {information_value.EncryptedLabels, information_value.Evidence}
    received: dict[str, set[type[Message]]] = {
        "guest": {*psi_messages, *products, information_value.LabelSums, joint_correlation.HostProducts, SameRows},
        "host": {
            *psi_messages, *products, *evidence, intersection.Common, joint_correlation.EncryptedColumns,
            joint_correlation.Inflation, Kept, RowCounts, SplitRows,
        },
    }  # fmt: skip
    run = laws.discloses_only(plan(), data(), received, record=("phone",))
    # Without woe_encode=True a host learns only one number per feature.
    (message,) = run.view("phone").of(information_value.Evidence)
    assert isinstance(message, information_value.Evidence) and message.weights.array.size == 0


@pytest.mark.slow
def test_restart_network_and_failure_conformance() -> None:
    laws.survives_state_loss(plan(), data())
    laws.runs_over_a_network(plan(woe_encode=True), data())
    laws.never_deadlocks(plan(), data(), examples=10)


def test_invalid_input_is_rejected() -> None:
    for settings in ({"max_vif": 1.0}, {"min_information_value": 0.0}, {"min_bin_share": 0.0}):
        with pytest.raises(ConfigError, match=r"above 0|above 1|positive"):
            plan(**settings)
