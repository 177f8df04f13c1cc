"""The passes of MPC regression over the training rows, and where each gets its correlated randomness.

A *pass* trains one model on all training rows once. An *epoch* has one pass for each model: a single one, or one per
class in one-vs-rest classification. Passes are numbered from 1 through the whole run, so with three classes, epoch 2
consists of the passes 4, 5 and 6. The modules that compute a pass know only one model, and therefore call it an epoch:
``EpochParams`` and ``EpochRandomness`` describe one pass.

The *owners* are the parties with columns: the guest, which has the labels, and the hosts. To multiply secret shares,
they consume *correlated randomness*: masks and Beaver triples, which serve for one pass only. It has two sources:

- A *dealer*, which is a party without data, sends it when the guest asks; see :func:`run_dealer`.
- If the plan sets ``encryption``, two owners generate it with homomorphic encryption; see :func:`_generate_randomness`.

A *gate* is a further operation on shares that logistic regression needs, such as the sigmoid. Gates get their
randomness separately, in :mod:`hansa.vertical.linear.gates`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, Protocol

import numpy as np

from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.crypto.he.additive import Level
from hansa.crypto.mpc.beaver import sum_shares
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.design import (
    Response,
    split_batches,
)
from hansa.vertical.linear.gates import Gates, GateTask, deal_gate
from hansa.vertical.linear.he_beaver_triples import TripleCiphertexts, TripleGenerator
from hansa.vertical.linear.mpc_epoch import (
    WEIGHT_BITS,
    Corrections,
    EpochParams,
    EpochRandomness,
)
from hansa.vertical.linear.mpc_exchange import Exchange, list_owners
from hansa.vertical.linear.mpc_features import FixedPointFeatures
from hansa.vertical.linear.mpc_messages import DealerTask, DealtNumbers, EncryptedNumbers, ProductNumbers, SharedNumbers
from hansa.vertical.linear.mpc_sgd import SharedSGD

SCHEME: Final = "okamoto-uchiyama"
"""The scheme for triple generation. Only a key's owner sees what it decrypts, so the faster scheme is safe here."""


class PassSettings(Protocol):
    """The settings of :class:`~hansa.vertical.MPCRegression` that determine its passes."""

    @property
    def family(self) -> Literal["linear", "logistic", "poisson"]: ...
    @property
    def classes(self) -> int: ...
    @property
    def epochs(self) -> int: ...
    @property
    def batch_size(self) -> int: ...
    @property
    def l1(self) -> float: ...
    @property
    def l2(self) -> float: ...
    @property
    def encryption(self) -> Level | None: ...
    @property
    def deadline(self) -> float: ...


@dataclass
class Session:
    """One party's passes over the training rows. Each pass calls :meth:`prepare`, and then :meth:`run`.

    Args:
        rows: the number of rows in a pass.
        response: the guest's targets; None at a host.
        is_weighted: whether the guest has row weights, which all parties know.
        gates: the gates that logistic regression and the ridge penalty use.
        whitened_penalty: the lambda of :mod:`hansa.vertical.linear.mpc_ridge`; 0 if the passes apply the penalty.
        unused_randomness: without a dealer, the correlated randomness that was generated ahead for the next passes.
        randomness_id: with a dealer, the id of the current pass's randomness, which the parties' messages carry.
    """

    protocol: PassSettings
    me: Party
    rows: int
    response: Response | None
    is_weighted: bool
    gates: Gates
    whitened_penalty: float = 0.0
    unused_randomness: list[EpochRandomness] = field(default_factory=list)
    randomness_id: bytes = b""

    @property
    def other_owners(self) -> list[str]:
        return [name for name in list_owners(self.me) if name != self.me.name]

    @property
    def exchange(self) -> Exchange:
        return Exchange(self.me, self.protocol.deadline, self.randomness_id)

    async def prepare(
        self,
        pass_number: int,
        columns: list[int],
        rate: float,
        *,
        accumulates: bool,
        encode: Callable[[int], FixedPointFeatures],
    ) -> tuple[EpochParams, EpochRandomness]:
        """Return the parameters and the correlated randomness of a pass.

        Args:
            pass_number: the number of the pass, from 1.
            columns: each party's number of columns, the guest first.
            rate: the learning rate.
            accumulates: whether the pass sums the gradients of its batches into one full-batch step.
            encode: returns this party's features with some number of fractional bits.
        """
        task = DealerTask(pass_number, self.rows, columns, rate, accumulates, self.is_weighted)
        params = _make_pass_params(self.protocol, list_owners(self.me), task)

        if self.protocol.encryption is None:
            return params, await self._receive_from_dealer(task, params)

        if not self.unused_randomness:
            features = encode(params.feature_bits)
            self.unused_randomness = await _generate_randomness(self.protocol, self.me, params, features)
        return params, self.unused_randomness.pop(0)

    async def _receive_from_dealer(self, task: DealerTask, params: EpochParams) -> EpochRandomness:
        """Return this party's randomness for a pass. The guest requests it for all owners."""
        me = self.me
        is_guest = self.response is not None
        if is_guest:
            await me.send(me.roster["dealer"][0], task)

        _, dealt = await expect(me, DealtNumbers, me.roster["dealer"], self.protocol.deadline, task.round)
        self.randomness_id = dealt.deal

        # To save traffic, the dealer sends a seed, and the corrections that make the owners' expanded seeds consistent.
        corrections = Corrections(*(tensor.array for tensor in dealt.corrections))
        return params.numbers(me.name, dealt.seed, corrections)

    async def run(self, sgd: SharedSGD, params: EpochParams) -> None:
        """Run one pass."""
        row_weights = None if self.response is None else self.response.weights
        await self.exchange.run_epoch(sgd, params, self.other_owners, row_weights, self.gates.sigmoid)

    async def open(self, kind: type[SharedNumbers], shares: Array, columns: Sequence[int], round: int) -> Array:
        """Reveal to each party its own columns of a shared array, and return this party's as a flat array of floats."""
        blocks = split_by_party(shares, columns)
        outgoing = {name: block.flatten() for name, block in zip(list_owners(self.me), blocks, strict=True)}
        local = outgoing.pop(self.me.name)
        received = await self.exchange.all_to_all(kind, outgoing, dict.fromkeys(outgoing, local.shape), round)

        # The shares add up to a signed fixed-point number.
        values: Array = sum_shares([local, *received.values()]).view(np.int64) / 2.0**WEIGHT_BITS
        return values


def _make_pass_params(protocol: PassSettings, owners: Sequence[str], task: DealerTask) -> EpochParams:
    """Return the parameters of a pass over the rows."""
    batches = split_batches(task.rows, protocol.batch_size, columns=0)
    return EpochParams(
        columns=dict(zip(owners, task.columns, strict=True)),
        ends=tuple(batch.stop for batch in batches),
        family=protocol.family,
        rate=task.rate,
        epoch=task.round,
        l1=protocol.l1,
        l2=protocol.l2,
        accumulates=task.accumulates,
        is_weighted=task.is_weighted,
    )


def _count_models(protocol: PassSettings) -> int:
    """Return the number of one-vs-rest models."""
    return 1 if protocol.classes == 2 else protocol.classes


def count_passes(protocol: PassSettings) -> int:
    """Return the number of training passes: one-vs-rest models take turns in each epoch."""
    return protocol.epochs * _count_models(protocol)


async def run_dealer(protocol: PassSettings, me: Party) -> None:
    """Run the dealer: send every party its correlated randomness for one pass or one gate."""
    _, task = await me.recv((DealerTask, GateTask), within=None)
    if isinstance(task, GateTask):
        await deal_gate(me, task)
        return

    owners = list_owners(me)
    seeds = {name: me.secret("seed", task.round, index) for index, name in enumerate(owners)}
    corrections_by_party = await me.compute(_make_pass_params(protocol, owners, task).deal, seeds)

    randomness_id = me.secret("name", task.round)
    for name, corrections in corrections_by_party.items():
        await me.send(
            name, DealtNumbers(task.round, randomness_id, seeds[name], [Tensor(part) for part in corrections])
        )


def split_by_party(shares: Array, columns: Sequence[int]) -> list[Array]:
    """Split the last axis into one block for each party, given each party's number of columns."""
    return np.split(shares, np.cumsum(columns)[:-1], axis=-1)


async def _generate_randomness(
    protocol: PassSettings, me: Party, params: EpochParams, features: FixedPointFeatures
) -> list[EpochRandomness]:
    """Generate randomness with the other owner, for this pass and as many later ones as fit in a plaintext."""
    assert protocol.encryption is not None
    (peer,) = (name for name in params.columns if name != me.name)
    first_pass = params.epoch
    max_passes = TripleGenerator.epochs_per_plaintext(SCHEME, protocol.encryption)
    last_pass = _find_last_pass(protocol, first_pass, max_passes)

    generator = TripleGenerator(
        descents=tuple(replace(params, epoch=number) for number in range(first_pass, last_pass + 1)),
        name=me.name,
        secret=me.secret("numbers", first_pass),
        key=me.secret("key"),
        scheme=SCHEME,
        level=protocol.encryption,
        matrix=features.matrix,
        factors=features.factors,
    )

    # Both parties send their encrypted masks.
    public_key, masks = await me.compute(generator.request)
    await me.send(peer, EncryptedNumbers(first_pass, public_key, *(Tensor(part) for part in masks)))
    _, peer_masks = await expect(me, EncryptedNumbers, [peer], protocol.deadline, first_pass)

    # Each multiplies the other's masks by its own features, and returns the products.
    products = await me.compute(generator.respond, peer_masks.key, _read_ciphertexts(peer_masks))
    await me.send(peer, ProductNumbers(first_pass, *(Tensor(part) for part in products)))
    _, peer_products = await expect(me, ProductNumbers, [peer], protocol.deadline, first_pass)

    return await me.compute(generator.numbers, _read_ciphertexts(peer_products))


def _find_last_pass(protocol: PassSettings, first_pass: int, max_passes: int) -> int:
    """Return the last pass whose randomness is generated together with that of ``first_pass``."""
    models = _count_models(protocol)
    last_pass = min(first_pass + max_passes - 1, count_passes(protocol))

    # Parties can checkpoint only after an epoch that leaves no randomness unused, so end with one if possible.
    end_of_epoch = last_pass - last_pass % models
    return end_of_epoch if end_of_epoch >= first_pass else last_pass


def _read_ciphertexts(message: EncryptedNumbers | ProductNumbers) -> TripleCiphertexts:
    """Return the ciphertexts in a message of the triple generation."""
    return TripleCiphertexts(message.weights.array, message.residuals.array, message.cuts.array)
