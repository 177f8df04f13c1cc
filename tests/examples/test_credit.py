"""The credit example on the real data, and its scorecard on made-up tables."""

import pytest

pytestmark = pytest.mark.slow


def test_bank_gains_as_much_as_by_pooling(run_example, real_data):
    example = run_example("credit", real_data("fate-vertical-and-horizontal"))

    example.check_readme()
    example.check_quotes("plan.toml")

    (alone,) = example.read_row("Bank alone")
    (federated,) = example.read_row("Federated")
    (pooled,) = example.read_row("Pooled (reference)")
    assert federated > alone + 0.03
    assert federated == pytest.approx(pooled, abs=0.002)


def test_scorecard_gives_reason_codes(run_example):
    example = run_example("credit", script="scorecard/run.py")

    assert "bureau: inquiries" in example.output


def test_partners_are_paid_on_new_nodes(run_example, real_data):
    example = run_example("credit", real_data("fate-vertical-and-horizontal"), script="payouts/run.py")

    assert example.read_row("bureau")[0] == pytest.approx(0.05, abs=0.01)
    assert example.read_row("telecom")[0] == pytest.approx(0.03, abs=0.01)
    assert "Verified" in example.output
