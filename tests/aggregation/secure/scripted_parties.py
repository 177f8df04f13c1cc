"""Parties of a secure sum that a test drives message by message, in the place of the server."""

import types
from hashlib import sha256

import numpy as np

from hansa.aggregation.secure import messages, two_server
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.crypto.secagg.pairwise_masks import DealtShares
from hansa.errors import IdentityError, RunError, SealError

MODEL = Params.of({"w": np.zeros(1)})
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
            except RunError, SealError:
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


class MaskingParty(ScriptedParty):
    """A scripted client that really computes its masks."""

    async def compute(self, function, *arguments):
        return function(*arguments)


def is_unmasked(vectors):
    return not np.sum(vectors, axis=0, dtype=vectors[0].dtype).any()
