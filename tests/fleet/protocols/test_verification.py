"""Fleets that verify each report's norm, in simulation, with the stand-in and with real proofs."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.tensor import Tensor
from hansa.crypto.zk.field32 import MODULUS
from hansa.crypto.zk.pine import Pine
from hansa.device import report
from hansa.device.task import Task
from hansa.fleet.protocols import messages, verification
from hansa.fleet.protocols.settings import FleetTerms
from hansa.plan import parse
from hansa.testing import laws
from hansa.testing.interception import tampered
from tests.fleet.protocols.simulated_fleet import LEARNER, make_devices, make_fleet, simulate

pytestmark = pytest.mark.slow


def change_words(change):
    def tamper(sender, to, message):
        if isinstance(message, messages.DeviceReport) and sender == "phone-0":
            words = message.masked.array.copy()
            change(words)
            return replace(message, masked=Tensor(words))
        return message

    return tamper


def lose_report(sender, to, message):
    return None if isinstance(message, messages.DeviceReport) and sender == "phone-0" else message


def run(tamper=lambda sender, to, message: message, **settings):
    fleet = make_fleet(**{"rounds": 2, "quorum": 0.75, "verify_norms": True, **settings})
    return simulate(hs.Plan(tampered(fleet, tamper), LEARNER), make_devices(4))


def test_the_model_is_that_of_unverified_reports_up_to_rounding():
    verified = run(differential_privacy=False)
    plain = run(differential_privacy=False, verify_norms=False)
    np.testing.assert_allclose(verified.params.flat, plain.params.flat, atol=2e-3)


def test_the_noise_is_that_of_unverified_reports_up_to_the_margin():
    np.testing.assert_allclose(run().params.flat, run(verify_norms=False).params.flat, rtol=5e-3, atol=5e-3)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda words: words[:18].byteswap(inplace=True), "invalid_proof"),
        (lambda words: np.bitwise_xor.at(words, 3, 1), "invalid_proof"),
        (lambda words: np.bitwise_xor.at(words, -100, 1), "invalid_proof"),
        (lambda words: words.put(0, MODULUS), "invalid_proof"),
        (lambda words: np.bitwise_xor.at(words, -1, 1), "undecryptable"),
    ],
    ids=["byte order", "a bit of the vector", "a bit of the proof", "not in the field", "the public share"],
)
def test_a_garbled_report_is_left_out_and_counted_with_or_without_real_proofs(change, cause, monkeypatch):
    simulated = run(change_words(change))
    monkeypatch.setattr(verification, "SimulatedPine", Pine)
    real = run(change_words(change))

    assert simulated.metrics[f"reports_rejected_{cause}"] == real.metrics[f"reports_rejected_{cause}"] == 1
    assert simulated.params.equals(real.params)
    np.testing.assert_allclose(real.params.flat, run(lose_report).params.flat, atol=1e-6)


@pytest.mark.parametrize("pine", [verification.SimulatedPine, Pine])
@pytest.mark.parametrize("factor", [3, -25, 35, 2**16])
def test_a_report_that_is_too_long_is_rejected(pine, factor, monkeypatch):
    encode = report.encode_vector
    factors = iter([factor, 1, 1, 1])
    monkeypatch.setattr(report, "encode_vector", lambda *given: encode(*given).view(np.int32) * next(factors))
    monkeypatch.setattr(verification, "SimulatedPine", pine)

    metrics = run(rounds=1).metrics
    assert (metrics["reports_rejected_invalid_proof"], metrics["contributors"]) == (1, 3)


def test_each_round_has_its_own_key_and_no_device_gets_it():
    keys = []
    downloads = []

    def record(sender, to, message):
        if isinstance(message, messages.KeyedPublication):
            keys.append(message.verify_key)
        if to.startswith("phone"):
            downloads.append(message)
        return message

    run(record)
    assert len(set(keys)) == 2 and {len(key) for key in keys} == {32}
    assert {type(message) for message in downloads} == {messages.DeviceTask}
    for message in downloads:
        task = msgspec.json.decode(message.task, type=Task)
        assert task.protocol == 2 and not {task.report_key, *message.signatures.values()} & set(keys)


@pytest.mark.parametrize("cohort", [2, 1_000_000, 1_140_200, 5_000_000])
def test_the_field_has_room_for_the_cohort_and_its_noise(cohort):
    plan = hs.Plan(make_fleet(cohort=cohort, verify_norms=True), LEARNER)
    terms = FleetTerms.of(plan.protocol, plan.aggregation)
    scale = report.get_scale(terms.summands)

    assert scale == 1883 if cohort <= 1_000_000 else scale < 1883
    assert (cohort + 50 * terms.noise_multiplier) * scale <= MODULUS // 2


def test_it_recovers_from_crashes():
    plan = hs.Plan(make_fleet(rounds=2), LEARNER)
    laws.survives_replay(plan, make_devices(8))


@pytest.mark.parametrize(
    "protocol", ['name = "fleet"\nrounds = 1', 'name = "fleet_statistics"\nmeans = { age = [0, 9] }']
)
@pytest.mark.parametrize(("setting", "expected"), [("", True), ("verify_norms = false", False)])
def test_plans_verify_norms_unless_they_say_otherwise(protocol, setting, expected):
    learner = "" if "statistics" in protocol else '[learner]\nname = "softmax"'
    plan, _ = parse(f'[protocol]\n{protocol}\npopulation = "phones"\ncohort = 4\n{setting}\n{learner}', {})
    assert plan.protocol.verify_norms is expected
