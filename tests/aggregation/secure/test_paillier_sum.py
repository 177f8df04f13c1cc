"""The Paillier scheme of encrypted_sum computes the mean, survives dropouts, and decrypts nothing but the sum."""

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation.secure import paillier_sum, rlwe_sum
from hansa.aggregation.secure.committee_round import KeyList, SealingKey
from hansa.aggregation.secure.messages import Witnessed, Witnesses
from hansa.aggregation.secure.paillier_sum import (
    DealtKey,
    DecryptionShare,
    PaillierCiphertexts,
    RandomizerCommitment,
    RandomizerCommitments,
    Randomizers,
    SignedSurvivors,
)
from hansa.aggregation.secure.secure_sum_base import EncodedInput
from hansa.core.durations import Workload
from hansa.core.message import encode
from hansa.core.pipeline import stages
from hansa.core.protocol import Excused
from hansa.core.tensor import Tensor
from hansa.crypto.he import threshold_paillier
from hansa.crypto.he.modular_arithmetic import read_integers
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import Fixed, TrainTask
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws, regression
from hansa.testing.interception import tampered
from tests.aggregation import secure_sums
from tests.aggregation.secure_sums import DATA, PLAIN, ROUNDING_ATOL, map_fields, tamper, train_model

PAILLIER = hs.clip(1.0) | hs.encrypted_sum(scheme="paillier")
"""Of five clients, client-0 deals, four must stay until they have signed the survivor list, and two decrypt."""
EVERYONE = ("server", *DATA.names)


@pytest.fixture(autouse=True)
def short_keys(monkeypatch):
    monkeypatch.setitem(threshold_paillier.MODULUS_BITS, "128-bit", 512)


@pytest.fixture
def primes(monkeypatch):
    """The factors of each key, as a dealer could keep them."""
    kept, derive = [], threshold_paillier.derive_primes
    monkeypatch.setattr(threshold_paillier, "derive_primes", lambda *given: kept.append(derive(*given)) or kept[-1])
    return kept


def plan(aggregation=PAILLIER, **settings):
    return secure_sums.plan(aggregation, **settings)


def run_tampered(change, aggregation=PAILLIER, rounds=1):
    protocol = tampered(plan(rounds=rounds).protocol, change)
    return try_simulate(hs.Plan(protocol, LeastSquares(), aggregation), DATA, record=EVERYONE)


def received(run, party, kind):
    """Return the last message of one kind that a party received from each sender."""
    return {sender: message for sender, message in run.view(party).messages if isinstance(message, kind)}


def assert_mean_of(run, names):
    expected = train_model(PLAIN, rounds=1, sampling=Fixed(tuple(names)))
    np.testing.assert_allclose(laws.outcome(run.raise_if_failed(), "server"), expected, rtol=0, atol=ROUNDING_ATOL)


def make_phe_key(p, q):
    import phe

    return phe.PaillierPrivateKey(phe.PaillierPublicKey(int(p * q)), int(p), int(q))


# ---- Correctness


@pytest.mark.slow
def test_equals_uniform_mean_and_what_phe_decrypts(monkeypatch, primes):
    monkeypatch.setitem(threshold_paillier.MODULUS_BITS, "128-bit", 3072)
    decrypted, decrypt = [], paillier_sum.decrypt_plaintexts
    monkeypatch.setattr(
        paillier_sum, "decrypt_plaintexts", lambda *given: decrypted.extend(decrypt(*given)) or decrypted
    )

    run = hs.simulate(plan(rounds=1), DATA, record=("server",))
    assert_mean_of(run, DATA.names)

    private = make_phe_key(*primes[0])
    n = private.public_key.n
    vectors = [read_integers(message.vector.array) for message in received(run, "server", PaillierCiphertexts).values()]
    sums = [sum(private.raw_decrypt(int(c)) for c in column) % n for column in zip(*vectors, strict=True)]
    assert n.bit_length() == 3072 and len(vectors) == 5 and sums == [plaintext % n for plaintext in decrypted]


@pytest.mark.parametrize(
    ("settings", "atol"),
    [({"key_holders": 3}, 1e-8), ({"bits": 16}, 3e-4), ({"bits": 24}, 1e-6), ({"max_colluding_fraction": 0.4}, 1e-8)],
    ids=str,
)
def test_equals_uniform_mean_and_loss(settings, atol):
    aggregation = hs.clip(1.0) | hs.encrypted_sum(scheme="paillier", **settings)
    run = laws.equals_oracle(plan(aggregation), DATA, train_model(PLAIN), atol=atol)
    assert run.metrics["train_loss"] == pytest.approx(
        hs.simulate(plan(PLAIN), DATA).metrics["train_loss"], abs=1e4 * atol
    )


def test_equals_weighted_mean():
    aggregation = hs.clip(1.0) | hs.encrypted_sum(scheme="paillier", weights="examples", max_weight=10)
    laws.equals_oracle(plan(aggregation), DATA, train_model(hs.clip(1.0) | hs.mean("examples")), atol=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("before", [hs.clip(1.0), hs.clip(1.0) | hs.skellam(0.5)], ids=["clipped", "distributed DP"])
def test_emulation_gives_the_same_model(before):
    encrypted = plan(before | hs.encrypted_sum(scheme="paillier"), quorum=1.0)
    real, emulated = (hs.simulate(encrypted, DATA, emulate_secure_sums=value) for value in (False, True))
    assert np.array_equal(real.params.flat, emulated.params.flat)
    assert "emulate_secure_sums gives the identical result" in real.summary()


@pytest.mark.slow
def test_twelve_clients_whose_names_sort_in_another_order():
    data = regression((4,) * 12, features=40)
    plain = laws.outcome(hs.simulate(plan(PLAIN, rounds=1, cohort=12), data), "server")
    laws.equals_oracle(plan(rounds=1, cohort=12), data, plain, atol=1e-7)


@pytest.mark.parametrize("bits", [16, 24, 32])
def test_slots_hold_the_extreme_sums_of_a_hundred_clients(bits):
    stage, parties, rng = hs.encrypted_sum(bits=bits), 100, np.random.default_rng(0)
    words = rng.choice(np.array([0, 1, 2**63 - 1, 2**63, 2**64 - 1], np.uint64), 50)
    largest = (2 ** (bits - 1) - 1) // parties
    codes = rng.choice(np.array([-largest, -1, 0, largest], np.int32), 200)

    sums = [
        parties * plaintext for plaintext in paillier_sum.pack_input(stage, EncodedInput(words, codes.view(np.uint32)))
    ]
    total = paillier_sum.unpack_sum(stage, sums, words.size, codes.size)
    assert max(map(abs, sums)) < 2**510
    assert np.array_equal(total.words, words * np.uint64(parties))
    assert np.array_equal(total.codes.view(np.int32), codes * parties)


# ---- Conformance


def test_views_hold_only_what_is_declared():
    server = {SealingKey, DealtKey, RandomizerCommitment, PaillierCiphertexts, Witnessed, DecryptionShare}
    client = {TrainTask, KeyList, DealtKey, RandomizerCommitments, SignedSurvivors, Witnesses, Randomizers, Excused}
    laws.discloses_only(plan(), DATA, {"server": server, "client": client})


def test_a_dealer_that_kept_the_key_receives_nothing_that_depends_on_the_updates():
    """With the same secrets and other data, the ciphertexts change, and the dealer's view does not."""
    runs = [hs.simulate(plan(rounds=1), regression(sizes, features=5), record=EVERYONE) for sizes in ([8] * 5, [9] * 5)]
    first, second = ([encode(message) for _, message in run.view("client-0").messages] for run in runs)
    assert first == second and received(runs[0], "client-0", Randomizers)

    first, second = (received(run, "server", PaillierCiphertexts) for run in runs)
    assert all(not np.array_equal(first[name].vector.array, second[name].vector.array) for name in DATA.names)


def test_each_round_has_a_new_key_and_only_two_holders_decrypt(primes):
    run = hs.simulate(plan(), DATA, record=("server",))
    assert len(set(primes)) == len(primes) == 2
    assert sum(isinstance(message, DecryptionShare) for _, message in run.view("server").messages) == 2 * 2


@pytest.mark.slow
@pytest.mark.parametrize("law", [laws.resumes_identically, laws.survives_state_loss, laws.survives_replay])
def test_survives_crashes(law):
    law(plan(), DATA)


@pytest.mark.slow
def test_no_schedule_deadlocks_or_gives_wrong_sum():
    def check(run):
        lists = [message for name in DATA.names for message in received(run, name, SignedSurvivors).values()]
        assert_mean_of(run, sorted(lists[0].signatures))

    laws.never_deadlocks(plan(rounds=1), DATA, right=check, within=25.0, record=tuple(DATA.names))


STEPS = (SealingKey, DealtKey, RandomizerCommitment, PaillierCiphertexts, Witnessed, DecryptionShare)


def run_with_dropouts(first_missing):
    """Run a round in which each listed client falls silent from the given message on."""

    def drop(sender, to, message):
        is_silent = sender in first_missing and type(message) in STEPS[STEPS.index(first_missing[sender]) :]
        return None if is_silent else message

    return run_tampered(drop)


@pytest.mark.slow(except_for=["RandomizerCommitment-client-0"])
@pytest.mark.parametrize("client", ["client-0", "client-1", "client-4"])
@pytest.mark.parametrize("step", STEPS)
def test_any_client_may_drop_out_at_any_step(client, step):
    is_summed = step in (Witnessed, DecryptionShare)
    assert_mean_of(run_with_dropouts({client: step}), [name for name in DATA.names if is_summed or name != client])


def test_two_dealers_in_turn_may_drop_out():
    run = run_with_dropouts({"client-0": DealtKey, "client-1": DealtKey})
    assert_mean_of(run, DATA.names[2:])
    assert list(received(run, "server", DealtKey)) == ["client-2"]


def test_all_but_two_holders_may_drop_out_during_decryption():
    assert_mean_of(run_with_dropouts(dict.fromkeys(DATA.names[:3], DecryptionShare)), DATA.names)


@pytest.mark.parametrize(
    ("step", "count"),
    [(DealtKey, 3), (RandomizerCommitment, 2), (PaillierCiphertexts, 2), (Witnessed, 2), (DecryptionShare, 4)],
)
def test_one_dropout_too_many_aborts_and_names_them(step, count):
    names = DATA.names[1 : 1 + count] if step is not DealtKey else DATA.names[:count]
    run = run_with_dropouts(dict.fromkeys(names, step))
    assert isinstance(run.error, QuorumNotReached) and ", ".join(names) in str(run.error)


# ---- The server's deviations that the clients detect


def substitute_key(message):
    key, _ = threshold_paillier.deal_key(bytes(32), 512, 2, 5)
    return replace(message, numbers=key.numbers)


def isolate_first_client(message):
    """Replace the others' randomizers by 1, so that the product is that of client-0 alone."""
    one = np.zeros_like(message.vectors["client-0"].array)
    one[:, 0] = 1
    return replace(
        message, vectors={**dict.fromkeys(message.vectors, Tensor(one)), "client-0": message.vectors["client-0"]}
    )


def reverse_roster(message):
    return KeyList(message.round, message.names[::-1], message.sealing[::-1], message.signatures[::-1])


def replace_entry(field, name):
    return lambda message: map_fields(message, **{field: lambda entries: {**entries, name: bytes(32)}})


def keep_entries(field, count):
    return lambda message: map_fields(message, **{field: lambda entries: dict(sorted(entries.items())[:count])})


SERVER_ATTACKS = {
    "its own public key": (DealtKey, substitute_key, "the dealer 'client-0' did not sign it"),
    "a dealer of its choice": (KeyList, reverse_roster, "'client-4' is not its first client by name"),
    "one client as the sum": (Randomizers, keep_entries("vectors", 1), "not those of the survivors"),
    "neutral summands": (Randomizers, isolate_first_client, "did not commit to these"),
    "a commitment of its own": (
        RandomizerCommitments,
        replace_entry("digests", "client-3"),
        "did not sign this key and",
    ),
    "the client's commitment replaced": (
        RandomizerCommitments,
        replace_entry("digests", "client-1"),
        "own was replaced",
    ),
    "a forged survivor": (SignedSurvivors, replace_entry("signatures", "client-3"), "'client-3' did not sign"),
    "too few survivors": (SignedSurvivors, keep_entries("signatures", 3), "list of survivors is refused"),
    "a second survivor list": (SignedSurvivors, keep_entries("signatures", 4), "consistency check failed"),
}


@pytest.mark.parametrize("attack", SERVER_ATTACKS)
def test_holder_decrypts_nothing_after_a_detectable_deviation(attack, monkeypatch):
    kind, change, reason = SERVER_ATTACKS[attack]
    monkeypatch.setattr(paillier_sum.Server, "_accept_ciphertexts", accept_any_ciphertexts)
    run = run_tampered(tamper(kind, change, to="client-1"))

    assert reason in str(next(failure.error for failure in run.failures if failure.party == "client-1"))
    assert "client-1" not in received(run, "server", DecryptionShare)


def accept_any_ciphertexts(server, sender, message):
    """Go on although the victim has signed other commitments than the rest."""
    server.ciphertexts[sender] = message
    server.randomizers[sender] = Tensor(server.key.extract_randomizers(message.vector.array))


# ---- Malicious clients


def flip_bit(message):
    return map_fields(message, vector=lambda vector: Tensor(vector.array ^ np.uint8(1)))


@pytest.mark.parametrize(
    ("sender", "kind", "change", "reason"),
    [
        ("client-0", DealtKey, substitute_key, "invalid signature"),
        ("client-0", DealtKey, keep_entries("shares", 2), "key share recipients"),
        ("client-1", RandomizerCommitment, lambda message: replace(message, digest=b""), "a commitment of 0 bytes"),
        (
            "client-1",
            PaillierCiphertexts,
            lambda m: replace(m, vector=Tensor(m.vector.array[::-1].copy())),
            "commitment",
        ),
        ("client-1", PaillierCiphertexts, lambda m: replace(m, vector=Tensor(m.vector.array * np.uint8(0))), "zero"),
        ("client-1", PaillierCiphertexts, lambda m: replace(m, vector=Tensor(m.vector.array[:1])), "of shape"),
    ],
)
def test_client_with_invalid_message_is_identified_and_left_out(sender, kind, change, reason):
    run = run_tampered(tamper(kind, change, sender=sender))
    assert_mean_of(run, [name for name in DATA.names if name != sender])
    assert f"{sender}: " in run.history[-1].note and reason in run.history[-1].note


@pytest.mark.parametrize("holder", ["client-0", "client-1"])
def test_holder_with_wrong_decryption_share_is_identified_and_replaced(holder):
    run = run_tampered(tamper(DecryptionShare, flip_bit, sender=holder))
    assert_mean_of(run, DATA.names)
    assert f"{holder}: a wrong decryption share" in run.history[-1].note


def test_holder_whose_key_share_was_changed_is_replaced():
    run = run_tampered(tamper(DealtKey, replace_entry("shares", "client-1"), to="client-1"))
    assert_mean_of(run, DATA.names)
    assert "the key share of 'client-0' cannot be opened" in run.history[-1].note


# ---- Selection and limits


@pytest.mark.parametrize(
    ("given", "settings", "scheme"),
    [
        ({}, {}, "paillier"),
        ({}, {"published_constructions_only": True}, "paillier"),
        ({"scheme": "rlwe"}, {}, "rlwe"),
    ],
)
def test_the_published_scheme_is_the_default(given, settings, scheme):
    aggregation = hs.clip(1.0) | hs.encrypted_sum(**given)
    selected = hs.Plan(hs.FedAvg(cohort=4), hs.learners.Softmax(), aggregation, **settings)
    assert stages(selected.aggregation)[-1].scheme == scheme
    assert all(used.published or used.supplementary for used in selected.constructions) == (scheme == "paillier")


@pytest.mark.parametrize("scheme", ["rlwe", "paillier"])
def test_statement_names_the_dealer_and_a_semi_honest_server_only_under_paillier(scheme):
    from hansa.privacy.statement import statement

    stated = statement(plan(hs.clip(1.0) | hs.encrypted_sum(scheme=scheme)))
    first_sentence, _, _ = dict(stated.protections)["encrypted_sum"].partition(". ")  # the approval page shows this one
    assert ("makes the key" in first_sentence) == (scheme == "paillier")
    assert any("dealer" in threat for threat in stated.threats) == (scheme == "paillier")

    threat = next(threat for threat in stated.threats if "key holders" in threat)
    assert ("semi-honest" in first_sentence) == ("semi-honest" in threat) == (scheme == "paillier")
    assert ("malicious" in threat) == ("equivocate" in threat) == (scheme != "paillier")


@pytest.mark.parametrize("scheme", ["paillier", "rlwe"])
def test_estimate_grows_with_rounds_and_parameters(scheme, monkeypatch):
    for module in (threshold_paillier, rlwe_sum):
        monkeypatch.setattr(module, "measure_seconds", lambda operation: 1.0)

    def estimate(rounds, parameters):
        return hs.encrypted_sum(scheme=scheme).estimate_seconds(Workload({}, rounds, 4, parameters))

    assert estimate(30, 10**6) == pytest.approx(30 * estimate(1, 10**6))
    assert estimate(1, 10**7) == pytest.approx(10 * estimate(1, 10**6), rel=0.01)


def test_round_that_is_too_short_for_the_model_is_rejected_with_a_sufficient_deadline(monkeypatch):
    monkeypatch.setitem(threshold_paillier.MODULUS_BITS, "128-bit", 3072)
    data = regression((4,) * 5, features=10_000)
    with pytest.raises(ConfigError, match=r"deadline to more than \d+ s") as caught:
        hs.simulate(plan(rounds=1), data)

    deadline = float(str(caught.value).split("more than ")[1].split()[0])
    hs.simulate(plan(rounds=1, deadline=deadline), data, emulate_secure_sums=True)
