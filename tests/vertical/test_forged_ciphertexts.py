"""Every holder of an Okamoto-Uchiyama key stops, without an answer, when a mock host makes a plaintext overflow."""

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa import vertical
from hansa.core.tensor import Tensor
from hansa.crypto.he.additive import OUT_OF_RANGE
from hansa.crypto.he.modular_arithmetic import to_bytes
from hansa.crypto.he.schemes import public_key
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import tampered
from hansa.vertical.linear.he_gradients import EncryptedGLM

pytestmark = pytest.mark.slow

SCHEME = "okamoto-uchiyama"
TOY = {"scheme": SCHEME, "security_level": "toy"}
KEY_MESSAGES = (
    "Derivatives",
    "EncryptedLabels",
    "EncryptedColumns",
    "CoordinatorKey",
    "EncryptedNumbers",
    "EncryptedRepresentations",
)


def make_data():
    ids = np.arange(300)
    x = np.random.default_rng(0).normal(size=(300, 4))
    labels = (x.sum(axis=1) > 0).astype(int)
    return {"guest": hs.data.arrays(x[:, :2], labels, ids=ids), "host": hs.data.arrays(x[:, 2:], None, ids=ids)}


class MockHost:
    """Multiplies the plaintexts of one message far past the secret prime, and records what its receiver sends next."""

    def __init__(self, kind, field):
        self.kind = kind
        self.field = field
        self.keys = {}
        self.key_holder = None
        self.answers = set()

    def __call__(self, sender, to, message):
        kind = type(message).__name__
        if kind in KEY_MESSAGES:
            numbers = message.numbers if kind == "CoordinatorKey" else message.key
            self.keys[sender] = public_key(SCHEME, tuple(numbers), "toy")
        if (sender, to) == (self.key_holder, "host"):
            self.answers.add(kind)
        if (sender, kind) != ("host", self.kind):
            return message

        self.key_holder = to
        honest = getattr(message, self.field).array
        forged = self.keys[to].scale(honest, [3**400] * len(honest))
        return structs.replace(message, **{self.field: Tensor(forged)})


@pytest.mark.parametrize(
    ("protocol", "kind", "field"),
    [
        (vertical.SecureBoost(**TOY), "BinSums", "values"),
        (vertical.InformationValue(**TOY), "LabelSums", "values"),
        (vertical.JointCorrelation(**TOY), "MaskedProducts", "values"),
        (vertical.FeatureSelection(**TOY), "LabelSums", "values"),
        (vertical.VerticalRegression(family="linear", **TOY), "MaskedGradient", "values"),
        (vertical.MPCRegression(encryption="toy"), "ProductNumbers", "weights"),
        (vertical.MPCRegression(encryption="toy"), "ProductNumbers", "residuals"),
        (vertical.TransferLearning(**TOY), "HiddenSums", "values"),
    ],
)
def test_key_holder_stops_at_an_overflow(protocol, kind, field):
    host = MockHost(kind, field)
    run = try_simulate(hs.Plan(tampered(protocol, host)), make_data())

    errors = {failure.party: str(failure.error) for failure in run.failures}
    assert run.error is not None
    assert OUT_OF_RANGE in errors.get(host.key_holder, str(run.error))
    assert host.answers <= {"ProductNumbers"}  # both parties send theirs before they decrypt


def test_masked_gradient_leaves_room_to_notice_an_overflow():
    public = public_key(SCHEME, tuple(map(to_bytes, (2**3071 + 1, 2, 4))), "128-bit")  # only its size matters
    widths = []
    with pytest.raises(ConfigError, match="plaintext overflow"):
        for parties in range(2, 100):
            glm = EncryptedGLM(
                numbers=public.numbers, scheme=SCHEME, level="128-bit", family="poisson", parties=parties
            )
            widths.append(8 * glm.width)

    assert max(widths) < public.plaintext_bits - 32
