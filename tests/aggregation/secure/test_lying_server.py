"""A lying server with all tolerated accomplices tries every roster, dealer list and survivor list on the real programs.

Only the arithmetic on vectors and shares is stubbed. The announced quorum is the lowest, which accepts the most.
``HANSA_TEST_EXHAUSTIVE=1`` adds larger cohorts.
"""

import os
import types
from hashlib import sha256
from itertools import combinations

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure import messages, rlwe_sum, secagg, two_server, verifiable
from hansa.aggregation.secure.groups import split_names
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.crypto.secagg.pairwise_masks import DealtShares
from hansa.errors import IdentityError, RunError, SealError

pytestmark = pytest.mark.slow

MODEL = Params.of({"w": np.zeros(1)})
LARGE = bool(os.environ.get("HANSA_TEST_EXHAUSTIVE"))
COHORTS = [(3, 0.2), (4, 0.2), (5, 0.2), (5, 0.4), *[(6, 0.2), (6, 1 / 3)] * LARGE]
STUBS = {
    "deal_shares": DealtShares({}, {}, b""),
    "decrypt_shares": {},
    "_mask_input": (None, b""),
    "encrypt_input": (None, {}),
    "add": np.zeros(1),
    "commit_and_prove": (b"", b""),
    "_sum_masks": two_server.EncodedInput(np.zeros(1, np.uint64), np.zeros(1, np.uint32)),
}


def sign(name, label, data):
    return sha256(f"{name}/{label}".encode() + data).digest()


class ScriptedParty:
    """Runs one program, one received message at a time."""

    saved, agreement = None, b""

    def __init__(self, name, names, program):
        self.name, self.roster, self.sent, self.arguments = name, {"client": names}, [], {}
        self.program = program(self)
        self.program.send(None)

    def reply(self, *received):
        """Deliver the messages; return the reply to the last one, or None if the program rejects one."""
        for message in received:
            count = len(self.sent)
            try:
                self.program.send(("server", message))
            except (RunError, SealError):
                return None
            except StopIteration:
                pass
            assert len(self.sent) == count + 1
        return self.sent[-1]

    @types.coroutine
    def recv(self, kinds, **options):
        return (yield)

    async def send(self, to, message):
        self.sent.append(message)

    async def sign(self, label, data):
        self.signed = label, data
        return sign(self.name, label, data)

    def verify(self, name, label, data, signature):
        if signature != sign(name, label, data):
            raise IdentityError("invalid signature")

    async def compute(self, function, *arguments):
        self.arguments[function.__name__] = arguments
        return STUBS[function.__name__]

    async def save(self, state):
        self.saved = state

    def secret(self, label, round):
        return sha256(f"{self.name}/{label}".encode()).digest()

    def now(self):
        return 0.0


class Round:
    """The clients of one round, of which ``corrupt`` work for the server."""

    def __init__(self, stage, cohort, fraction=None):
        self.stage, self.names = stage, [f"c{number}" for number in range(cohort)]
        self.context = RoundContext(1, bytes(32), MODEL, 60.0, cohort=cohort)
        self.corrupt = {*self.names[: max(1, int((fraction or 0) * cohort))]}
        self.keys = {name: self.start(name).sent[0] for name in self.names}

    def start(self, name):
        value = Bounded(Update(Tensor(np.zeros(1)), 1.0, {}), 1.0)
        return ScriptedParty(name, self.names, lambda me: self.stage.contribute(me, "server", self.context, value, {}))

    def list_keys(self, kind, roster, *columns):
        return kind(1, [*roster], *([getattr(self.keys[name], column) for name in roster] for column in columns))

    def find_accepting(self, names, *received):
        """Return the honest clients among ``names`` that accept all of these messages."""
        return [name for name in names if name not in self.corrupt and self.start(name).reply(*received)]

    def count_needed(self, signers, *received):
        """Return how many honest ``signers`` must join all accomplices for a client to reveal its shares."""
        for count in range(len(signers) + 1):
            for name in signers:
                client = self.start(name)
                client.reply(*received)
                signatures = {signer: sign(signer, *client.signed) for signer in (*self.corrupt, *signers[:count])}
                if client.reply(messages.Witnesses(1, signatures)):
                    return count
        return None


def list_subsets(names):
    return [[*subset] for size in range(1, len(names) + 1) for subset in combinations(names, size)]


def check_one_view(views):
    """Check that no two views, as (signers, needed), are both confirmed: an honest client signs only one."""
    for (signers_a, needed_a), (signers_b, needed_b) in combinations(views, 2):
        assert needed_a + needed_b > len({*signers_a, *signers_b})


def check_secagg(round, min_honest):
    """Return the rosters in which a sum is revealed, after checking that each reveals one sum and nothing else."""
    completed = []
    for roster in list_subsets(round.names):
        keys = round.list_keys(messages.KeyRoster, roster, "masking", "sealing", "signature")
        if not (members := round.find_accepting(roster, keys)):
            continue
        client = round.start(members[0])
        client.reply(keys)
        assert client.arguments["deal_shares"][0].threshold > len(round.corrupt & {*roster})
        masked_with, views = [], []
        for dealers in list_subsets(roster):
            delivery = messages.Delivery(1, dealers, {}, {})
            masking = round.find_accepting(members, keys, delivery)
            masked_with += [(name, {*dealers} - round.corrupt) for name in masking]
            for survivors in list_subsets(roster) if masking else ():
                received = keys, delivery, messages.Survivors(1, survivors)
                signers = round.find_accepting(masking, *received)
                if (needed := round.count_needed(signers, *received)) is not None:
                    assert len(signers) >= max(2, min_honest) and {*signers} == {*survivors} - round.corrupt
                    views.append((signers, needed))
        check_one_view(views)
        # A survivor that was sent other dealers must still share a mask with an honest survivor that signs.
        for signers, needed in views:
            assert all(len({*signers} - peers) < needed for name, peers in masked_with if name in signers)
        completed += [roster] * bool(views)
    return completed


@pytest.mark.parametrize(("cohort", "fraction"), COHORTS)
def test_secure_sum(cohort, fraction):
    round = Round(secagg.SecureSum(fraction), cohort, fraction)
    assert round.names in check_secagg(round, round.stage.count_honest(round.context))


@pytest.mark.parametrize(("cohort", "least", "fraction", "accomplices"), [(9, 3, 0.2, 1), *[(12, 3, 0.5, 2)] * LARGE])
def test_secure_groups(cohort, least, fraction, accomplices):
    n_groups = 3
    stage = hs.secure_groups(hs.trimmed_mean(1), n_groups, least=least, corrupt=fraction)
    round = Round(stage, cohort)
    groups = [sorted(group, key=round.names.index) for group in split_names(tuple(round.names), n_groups)]
    round.corrupt = {name for group in groups for name in group[:accomplices]}
    rosters = check_secagg(round, stage.count_honest(round.context))
    assert all(group in rosters for group in groups)
    assert all(len(roster) >= least and any({*roster} <= {*group} for group in groups) for roster in rosters)


@pytest.mark.parametrize("key_holders", [None, 3, *[4] * LARGE])
@pytest.mark.parametrize(("cohort", "fraction"), COHORTS)
def test_encrypted_sum(cohort, fraction, key_holders):
    round, n_views = Round(hs.encrypted_sum(fraction, key_holders), cohort, fraction), 0
    min_honest = max(2, round.stage.count_honest(round.context))
    for roster in list_subsets(round.names):
        # The server orders the roster, and thereby chooses the key holders.
        for holders in combinations(roster, min(len(roster), key_holders or cohort)):
            ordered = [*holders, *(name for name in roster if name not in holders)]
            keys = round.list_keys(rlwe_sum.KeyList, ordered, "sealing", "signature")
            if not (members := round.find_accepting(roster, keys)):
                continue
            client = round.start(members[0])
            client.reply(keys)
            assert client.arguments["encrypt_input"][1].threshold > len(round.corrupt & {*holders})
            views = []
            for survivors in list_subsets(roster):
                received = keys, rlwe_sum.KeyShares(1, dict.fromkeys(survivors, b""))
                signers = round.find_accepting(holders, *received)
                if (needed := round.count_needed(signers, *received)) is not None:
                    assert len({*survivors} - round.corrupt) >= min_honest
                    views.append((signers, needed))
            check_one_view(views)
            n_views += len(views)
    assert n_views


@pytest.mark.parametrize(("cohort", "fraction"), COHORTS)
def test_two_server_sum(cohort, fraction):
    round, answered = Round(hs.two_server_sum(fraction), cohort, fraction), []
    binding, min_honest = round.context.binding(), max(2, round.stage.count_honest(round.context))
    for survivors in list_subsets(round.names):
        keys = {name: round.keys[name].masking for name in survivors}
        for quorum in range(cohort + 1):  # accomplices sign whichever the server claims
            signatures = {name: round.keys[name].signature for name in survivors} | {
                name: sign(name, two_server._KEYS_LABEL, two_server._client_statement(binding, quorum, keys[name]))
                for name in round.corrupt & {*survivors}
            }
            second = ScriptedParty(two_server.SECOND, round.names, lambda me: round.stage.add_masks("client", me))
            query = two_server.MaskQuery(1, binding, quorum, cohort, 1, 1, keys, signatures)
            if second.reply(two_server.Opening(1, 60.0), query):
                assert second.program.cr_frame is None  # it answers no second query with this key
                answered.append(len({*survivors} - round.corrupt))
    assert min(filter(None, answered)) >= min_honest


@pytest.mark.parametrize(("cohort", "fraction"), [(3, 0.2), (5, 0.2), (10, 0.2)])
def test_verifiable_sum(cohort, fraction):
    round = Round(verifiable.VerifiableSum(), cohort, fraction)
    accepted = [
        roster
        for roster in list_subsets(round.names)
        if round.find_accepting(
            roster[-1:], round.list_keys(messages.KeyRoster, roster, "masking", "sealing", "signature")
        )
    ]
    assert min(len({*roster} - round.corrupt) for roster in accepted) == 2
