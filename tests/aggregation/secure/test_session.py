"""A sum that needs every party takes one round trip, and none of its masks hides two inputs."""

from contextlib import suppress
from hashlib import sha256
from itertools import combinations, count

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.aggregation.secure import session
from hansa.aggregation.secure.integer_sum import Integers
from hansa.aggregation.secure.messages import Keys, Masked, RenewKeys, SessionKey, SessionRoster
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Tensor
from hansa.crypto.secagg.thresholds import NO_RENEWAL
from hansa.simulation import Crash, FaultPlan, replay
from hansa.simulation.engine.party import SimulatedParty
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws, regression
from tests.aggregation.secure.scripted_parties import MODEL, MaskingParty, is_unmasked

NAMES = ["a", "b", "c", "d"]
DATA = regression((6, 9, 7))
PLAN = hs.Plan(hs.FedAvg(rounds=4, cohort=3), LeastSquares(), hs.clip(1.0) | hs.secure_sum())
DELAYS = FaultPlan(delay=(0.1, 1.0))


class Client(MaskingParty):
    """One program, with secrets of its own. Its input is 0, so that it sends its bare mask."""

    keeps_session_keys = True
    numbers = count()

    def __init__(self, name, cache, round, names=NAMES, **changes):
        self.cache, self.number = cache, next(self.numbers)
        context = RoundContext(round, bytes(32), MODEL, 60.0, quorum=len(names), cohort=len(names))
        context = structs.replace(context, **changes)
        zeros = Integers(np.zeros(4))
        with suppress(StopIteration):  # in a sum without renewal, the program ends with its first message
            super().__init__(name, names, lambda me: hs.secure_sum().contribute(me, "server", context, zeros, {}))

    def secret(self, label, round):
        return sha256(f"{self.number}/{label}".encode()).digest()


def ask(caches, round, **changes):
    return [Client(name, cache, round, **changes) for name, cache in caches.items()]


def make_roster(clients):
    round = clients[0].sent[0].round
    adverts = [each.sent[-1] if type(each.sent[-1]) is SessionKey else each.reply(RenewKeys(round)) for each in clients]
    columns = [[getattr(advert, field) for advert in adverts] for field in ("key", "is_repeat", "signature")]
    return SessionRoster(round, [client.name for client in clients], *columns, is_renewal=False)


def exchange_keys(clients):
    roster = make_roster(clients)
    for client in clients:
        assert client.reply(roster) is not None
    return clients


def get_masks(clients):
    return [client.sent[-1].vector.array for client in clients]


@pytest.fixture
def caches():
    caches = {name: {} for name in NAMES}
    exchange_keys(ask(caches, 1))
    return caches


def test_only_the_sum_of_all_members_is_unmasked(caches):
    masks = get_masks(ask(caches, 2))
    assert is_unmasked(masks)
    assert not any(is_unmasked(subset) for size in (1, 2, 3) for subset in combinations(masks, size))


@pytest.mark.parametrize(
    "change",
    [
        {"round": 3},
        {"agreement": b"retry"},
        {"params": Params.of({"w": np.ones(1)})},
        {"told": {"x": Tensor(np.ones(1))}},
    ],
    ids=["number", "attempt", "model", "request"],
)
def test_masks_are_bound_to_the_context(caches, change):
    _, *others = ask(caches, 2)
    deceived = Client("a", caches["a"], **{"round": 2} | change)
    assert not is_unmasked(get_masks([deceived, *others]))


def test_no_mask_repeats_after_a_retry_a_crash_or_a_change_of_members(caches):
    sums = [ask(caches, 2), ask(caches, 3)]
    sums.append(exchange_keys(ask(caches, 2)))  # a retry
    sums.append(exchange_keys(ask(caches, 2)))

    caches["b"].clear()  # a crash
    sums.append(exchange_keys(ask(caches, 4)))
    sums.append(ask(caches, 5))

    del caches["d"]
    fewer = ask(caches, 6, names=NAMES[:3])
    assert {type(client.sent[0]) for client in fewer} == {SessionKey}
    sums.append(exchange_keys(fewer))

    assert all(is_unmasked(get_masks(clients)) for clients in sums)
    sent = [message for clients in sums for client in clients for message in client.sent]
    masks = [message.vector.array.tobytes() for message in sent if hasattr(message, "vector")]
    assert len(set(masks)) == len(masks) == 30


def test_sum_without_renewal_masks_once_and_not_for_a_sum_with_one(caches):
    told = {NO_RENEWAL: Tensor(np.ones(1))}
    clients = ask(caches, 2, told=told)
    assert is_unmasked(get_masks(clients))

    _, *others = ask(caches, 2)
    assert not is_unmasked(get_masks([clients[0], *others]))
    assert [type(message) for message in Client("a", caches["a"], 2, told=told).sent] == [SessionKey]


def test_sum_that_may_lack_a_member_has_keys_of_its_own(caches):
    assert type(Client("a", caches["a"], 2, quorum=3).sent[0]) is Keys


def test_renewal_cannot_drop_a_member(caches):
    clients = ask(caches, 2)
    assert clients[0].reply(make_roster(clients[:3])) is None


@pytest.mark.parametrize("hides_repeat", [False, True])
def test_renewal_cannot_replace_the_input_of_a_member(caches, hides_repeat):
    clients = ask(caches, 2)
    roster = make_roster([*clients[:3], Client("d", caches["d"], 2)])
    if hides_repeat:
        roster = structs.replace(roster, repeats=[False] * 4)
    assert clients[0].reply(roster) is None


def simulate(**options):
    return try_simulate(PLAN, DATA, progress=False, **options)


def test_model_equals_that_of_the_five_phases(monkeypatch):
    run = simulate().raise_if_failed()
    assert [run.traffic[kind.__name__].messages for kind in (SessionKey, Masked)] == [3, 12]

    monkeypatch.setattr(SimulatedParty, "keeps_session_keys", False)
    former = simulate().raise_if_failed()
    assert former.traffic["Opened"].messages == 12 and "SessionKey" not in former.traffic
    assert run.params.equals(former.params)


def test_declared_messages_of_secagg_cover_a_session():
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3, evaluation=hs.Evaluation(parties=0)), PLAN.learner, PLAN.aggregation)
    to_client = {hs.horizontal.TrainTask, *plan.aggregation.answers}
    laws.discloses_only(plan, DATA, {"server": {Keys, Masked}, "client": to_client})
    with pytest.raises(AssertionError, match="server received"):
        laws.discloses_only(plan, DATA, {"server": {Keys}, "client": to_client})


def test_round_fails_if_a_mask_remains(monkeypatch):
    agree = session._agree_on_keys
    monkeypatch.setattr(session, "_agree_on_keys", lambda *arguments: agree(*arguments)[:1])
    assert "the masks do not cancel" in simulate().cause


@pytest.mark.slow
@pytest.mark.parametrize("emulates", [False, True])
def test_keys_are_renewed_after_a_simulated_crash(emulates):
    faults = FaultPlan(crashes=(Crash("client-1", at=5.5, restart=0.1),), delay=(1.0, 1.0))
    run = simulate(faults=faults, emulate_secure_sums=emulates, record=() if emulates else ("client-1",))
    assert run.raise_if_failed().traffic["RenewKeys"].messages == 2
    np.testing.assert_allclose(run.params.flat, simulate().params.flat, atol=1e-6)

    if not emulates:
        assert [type(message) for _, message in replay(run, DATA, "client-1")].count(SessionKey) == 2


@pytest.mark.slow
@pytest.mark.parametrize("faults", [FaultPlan(), DELAYS], ids=["instant", "delayed"])
def test_resumed_simulation_keeps_its_keys(faults):
    laws.resumes_identically(PLAN, DATA, faults=faults)
