"""The churn example: thirty small companies gain on their own test rows, behind secure aggregation."""

from __future__ import annotations

import csv
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.examples.conftest import ExampleRun, run_python
from tests.examples.readme import EXAMPLES

pytestmark = pytest.mark.slow


def test_companies_get_most_of_the_gain_of_pooling(
    run_example: Callable[..., ExampleRun], real_data: Callable[[str], Path]
) -> None:
    pytest.importorskip("pandas")
    example = run_example("churn", real_data("telco-churn"))

    example.check_readme()
    example.check_quotes("plan.toml")

    (local,) = example.read_row("roc_auc")
    federated = example.read_row("Federated")[0]
    pooled = example.read_row("Pooled")[0]
    assert pooled > local + 0.02
    assert federated - local >= 0.8 * (pooled - local)

    # This company has a customer without a first bill, who must get a prediction too.
    table = example.run("-m", "hansa", "predict", "runs/churn", "data/company-04.csv", "--probabilities")
    customers = list(csv.DictReader(table.splitlines()))
    assert len(customers) == 235
    assert any(not customer["TotalCharges"].strip() for customer in customers)
    assert all(0 < float(customer["probability_Yes"]) < 1 for customer in customers)


def test_a_company_without_labels_gets_a_model_on_new_nodes(tmp_path: Path, real_data: Callable[[str], Path]) -> None:
    pytest.importorskip("pandas")
    output = run_python(tmp_path, EXAMPLES / "churn" / "transfer" / "run.py", real_data("telco-churn"))

    example = ExampleRun("churn", tmp_path, output)
    assert example.read_row("AUC")[0] > 0.8
    assert example.read_row("mean probability") == pytest.approx(example.read_row("share who leave"), abs=0.08)
