"""A plan that names no aggregation gets a secure sum, whose result is the weighted mean."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure import plaintext_sum
from hansa.errors import NonFinite, QuorumNotReached
from hansa.plan.plan import parse
from hansa.testing import LeastSquares

SIZES = (5, 40, 400, 9)
QUIET = hs.Evaluation(every=0, parties=0)


def make_sites(scale, sizes=SIZES):
    """Return sites whose one feature is 1, so that a step of rate 1 takes each model to its site's mean target."""
    targets = [scale * np.random.default_rng(size).normal(size, 1.0, size) for size in sizes]
    parties = {f"site-{index}": hs.data.arrays(np.ones((len(y), 1)), y) for index, y in enumerate(targets)}
    return hs.data.from_parties(parties, test=0.0), np.concatenate(targets).mean()


def make_plan(**settings):
    return hs.Plan(hs.FedSGD(rounds=1, evaluation=QUIET, **settings), LeastSquares(hs.SGD(1.0)))


@pytest.mark.parametrize("scale", [1e-5, 1.0, 1e5])
@pytest.mark.parametrize("sizes", [SIZES, SIZES[:2]])
def test_model_is_the_pooled_mean_at_any_scale(scale, sizes):
    data, expected = make_sites(scale, sizes)

    emulated = hs.simulate(make_plan(), data)
    real = hs.simulate(make_plan(), data, emulate_secure_sums=False)

    assert emulated.secure_sum_emulation == "direct"
    assert "Masked" in real.traffic and "Contribution" not in real.traffic
    assert emulated.params.equals(real.params)
    assert real.params.flat == pytest.approx([expected], rel=1e-4)


def test_update_beyond_the_range_fails_instead_of_being_clipped():
    data, _ = make_sites(1e7)

    with pytest.raises(QuorumNotReached, match="too large for the secure sum") as raised:
        hs.simulate(make_plan(), data)

    assert {type(failure.error) for failure in raised.value.run.failures} == {NonFinite}


def test_large_round_is_added_as_it_arrives(monkeypatch):
    data, _ = make_sites(1.0)
    waiting = hs.simulate(make_plan(), data)

    summed_counts = []
    sum_codes = plaintext_sum._sum_codes

    def count_messages(stage, steps, messages, *rest):
        summed_counts.append(len(messages))
        return sum_codes(stage, steps, messages, *rest)

    monkeypatch.setattr(plaintext_sum, "_MAX_WAITING_VALUES", 0)
    monkeypatch.setattr(plaintext_sum, "_sum_codes", count_messages)
    streamed = hs.simulate(make_plan(), data)

    assert streamed.params.equals(waiting.params)
    assert sum(summed_counts) == len(SIZES) and max(summed_counts) < len(SIZES)


@pytest.mark.parametrize(
    ("text", "is_secure"),
    [
        ('protocol = "fedavg"\nlearner = "softmax"', True),
        ('protocol = "scaffold"\nlearner = "mlp"', True),
        ('protocol = "boosting"\nlearner = "boosted_trees"', True),
        ('protocol = "fedavg"\nlearner = "softmax"\nprivacy.epsilon = 3', True),
        ('protocol = { name = "analysis", query = { name = "statistics", columns = ["age"] } }', True),
        ('protocol = "fedavg"\nlearner = "softmax"\naggregation = [{ name = "mean" }]', False),
        ('protocol = { name = "fedavg", cohort = 1 }\nlearner = "softmax"', False),
        ('protocol = "fedbuff"\nlearner = "softmax"', False),
        ('protocol = "ifca"\nlearner = "softmax"', False),
    ],
)
def test_file_and_python_get_the_same_aggregation(text, is_secure):
    from_file, _ = parse(text, {})
    parts = {name: part for name, part in from_file.written_parts.items() if name in text}
    in_python = hs.Plan(**parts)

    assert from_file.for_parties(5).aggregation.is_secure == is_secure
    assert in_python.for_parties(5).digest == from_file.for_parties(5).digest
    assert parse(in_python.to_toml(), {})[0].digest == in_python.digest


def test_variant_of_a_plan_gets_its_own_default_unless_one_was_named():
    plan = hs.Plan(hs.FedAvg(), hs.learners.Softmax())

    buffered = replace(plan, protocol=hs.FedBuff())
    assert not buffered.aggregation.is_secure
    assert replace(buffered, protocol=hs.FedProx()).aggregation.is_secure

    named = replace(plan, aggregation=hs.mean())
    assert not replace(named, protocol=hs.FedProx()).aggregation.is_secure
    assert not plan.for_parties(1).aggregation.is_secure
