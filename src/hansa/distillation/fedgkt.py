"""FedGKT: group knowledge transfer between small client networks and a large server network.

A client's feature extractor (``body``) maps each example to a feature vector, and a small classifier (``head``) maps
that to logits. The server trains a large classifier on the features of all clients. In each round:

    server -> client   the server's logits for the client's examples
    client -> server   features, logits and labels, after training on CE + KD from the server's logits
    server             trains on CE + KD from the clients' logits

CE is the cross-entropy on the labels, and KD the distillation loss of :mod:`hansa.distillation.training`.

Clients therefore need no hardware for a large network, and no weights are sent.

Reference: He, Annavaram and Avestimehr, "Group Knowledge Transfer: Federated Learning of Large CNNs at the Edge", arXiv
2007.14513, 2020.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Feature, Requirements, check_components
from hansa.core.disclosure import OutputChecker
from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, get_initial_model
from hansa.core.patterns.phase import at_least, gather
from hansa.core.patterns.progress import add_notes
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    Numbered,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    Withdraw,
    sent_by,
)
from hansa.core.rng import Key
from hansa.core.round_notes import make_notes
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.distillation.training import Distillation, apply_round_schedule, compute_logits, train_chain
from hansa.errors import ConfigError, DataError, QuorumNotReached
from hansa.learners import MLP, Softmax
from hansa.learners.evaluation.metric_checks import check_metrics, note_withheld
from hansa.learners.metrics import own_metrics, values

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest clients, and a server that is trusted with the data. In each round it receives the label of every"
    " training and test example, and features from which much of the example can be reconstructed. No other client sees"
    " them. Use FedGKT only if the server may see the data and the clients have little compute.",
    reveals=(
        Leak(
            f"{THE_SERVER} can read every record's outcome, and reconstruct much of the record from its features",
            Harm.RECORDS,
        ),
    ),
)

_CLIENT_INIT_KEY: Final = Key.root(0).child("client network")
"""All clients start from one network. Otherwise their features would be unrelated, and one server model could not fit all."""


class ServerScores(Numbered, frozen=True):
    """The server's task for a round.

    Args:
        scores: the server model's logits for the client's training examples, shape (n, classes); None until the server
            has received their features.
    """

    tag = "hansa.gkt-scores/1"
    discloses = "the server model's logits for the receiver's own examples"

    scores: Tensor | None = None


class Features(Numbered, frozen=True):
    """The extracted features and labels of a client's training and test examples.

    Args:
        features: the training features, shape (n, width).
        scores: the logits of the client's classifier, shape (n, classes).
        labels: shape (n,).
        test_features, test_labels: the same for the test examples.
    """

    tag = "hansa.gkt-features/1"
    discloses = (
        "the label of each of a party's examples, and features from which much of the example can be reconstructed"
    )

    features: Tensor
    scores: Tensor
    labels: Tensor
    test_features: Tensor
    test_labels: Tensor


class LargeHead(Message, frozen=True):
    """The server's checkpoint after a round: its model, and its logits for each client's examples."""

    tag = "hansa.gkt-server/1"
    discloses = "nothing: it stays with the server"

    round: int
    params: Params
    scores: dict[str, Tensor] = {}


class SmallNetwork(Message, frozen=True):
    """A client's checkpoint after a round: its feature extractor and classifier."""

    tag = "hansa.gkt-party/1"
    discloses = "nothing: it stays with the party"

    round: int
    body: Params
    head: Params
    agreement: bytes = b""


@final
@dataclass(frozen=True, kw_only=True)
class FedGKT(Protocol):
    """FedGKT: clients train small networks and send features, on which the server trains a large one (He et al., 2020).

    The plan's learner is the server's model, with ``width`` inputs. Both sides minimize the loss on the labels plus a
    distillation loss on the other side's logits. ``Run.personal(party)`` returns a client's body and head.

    *Differences from the paper*: features are flat vectors instead of feature maps, and the server shuffles the features of
    all clients together. No models are averaged, so each client has the weight of its number of examples in the server's
    loss.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.IID(), parties=3)
    >>> plan = hs.Plan(FedGKT(rounds=3, distillation=Distillation(epochs=20, optimizer=hs.Adam(0.01))), hs.learners.MLP(hidden=(32,)))
    >>> hs.simulate(plan, data).raise_if_failed().metrics["test_accuracy"] > 0.8
    True

    Args:
        rounds: the number of rounds.
        distillation: the training settings of both sides in each round, which override those of all three learners.
        body: each client's feature extractor, with ``width`` outputs.
        head: each client's classifier on those features.
        width: the dimension of a feature vector.
        deadline: the round timeout in seconds, after which the round continues with the features received.
        quorum: the minimum fraction of clients that must send features, in (0, 1].
    """

    uses = frozenset({"learner"})

    rounds: int = 30
    distillation: Distillation = field(default_factory=Distillation)
    body: Learner = field(default_factory=lambda: MLP(hidden=(16,), loss="mse"))
    head: Learner = field(default_factory=Softmax)
    width: int = 8
    deadline: float = 600.0
    quorum: float = 0.5

    model_inputs: ClassVar[str] = "the features that each party's own body extracts"

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.count("FedGKT.rounds", self.rounds)
        validation.count("FedGKT.width", self.width)
        validation.positive("FedGKT.deadline", self.deadline)
        validation.in_unit("FedGKT.quorum", self.quorum, zero=False)

    def requirements(self) -> Requirements:
        settings = self.distillation
        return Requirements(
            features={Feature.SPLIT_TRAINING},
            overrides={"optimizer": settings.optimizer, "epochs": settings.epochs, "batch_size": settings.batch_size},
            rejects_dp_sgd="sends features and labels",
            rejects_layer_rates="trains with the optimizer of its distillation settings",
            further_learners={"body": self.body, "head": self.head},
            remedy="use Softmax, MLP, Torch or Jax",
            data_options=("split_by", "inputs.model", "inputs.layers"),
            needs_arrays="sends features and logits of individual examples",
        )

    def terms(self) -> Terms:
        return Terms(self.rounds, self.deadline, cohort=1, quorum=self.quorum)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(lowest_quorum=self.quorum, model_inputs=self.model_inputs)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        check_components(self, learner)  # a protocol that wraps this one may not pass its requirements on

        async def server(me: Party) -> Params:
            return await _run_server(self, learner, me)

        async def client(me: Party) -> None:
            await _run_client(self, me)

        return {
            "server": Role(
                server,
                sent_by("client", kinds=(Features, Withdraw)),
                starts=True,
                saves=LargeHead,
                saves_model=True,
                result=Params,
            ),
            "client": Role(
                client,
                {ServerScores: ("server",)},
                invitations=(ServerScores,),
                multi_party=True,
                owns_data=True,
                saves=SmallNetwork,
                personal=_get_personal_model,
            ),
        }


def _get_personal_model(global_model: Any, state: Any) -> Params:
    """Return a client's body and head as one model."""
    tensors = {}
    for part_name, part in (("body", state.body), ("head", state.head)):
        for name, tensor in part.tensors().items():
            tensors[f"{part_name}.{name}"] = tensor
    return Params.of(tensors)


def _make_feature_template(examples: Examples, width: int) -> Examples:
    """Return zero features with the labels of the whole dataset, from which a classifier gets its shape."""
    _, labels = examples.base
    return Examples(np.zeros((len(labels), width), np.float32), labels)


async def _run_server(protocol: FedGKT, learner: Learner, me: Party) -> Params:
    """Run the server's program."""
    template = _make_feature_template(me.data.test, protocol.width)
    state = me.saved
    if not isinstance(state, LargeHead):
        state = LargeHead(0, get_initial_model(me, learner, me.rng("init"), template))
        await me.save(state)

    classes = compute_logits(learner, state.params, template.x[:1]).shape[1]
    while state.round < protocol.rounds:
        round = state.round + 1
        for name in me.roster["client"]:
            await me.send(name, ServerScores(round, state.scores.get(name)))
        replies, refusals = await _gather_features(protocol, me, round, classes)

        key = me.rng("lessons", round)
        settings = apply_round_schedule(protocol.distillation, round)
        params, logits = await me.compute(_train_server, settings, learner, state.params, replies, key)
        test_metrics = await me.compute(_evaluate, learner, params, replies, me.data.output_checker)

        metrics = {"contributors": float(len(replies)), **test_metrics}
        await me.send(OBSERVER, note_withheld(add_notes(Progress(round, metrics), make_notes(refusals))))

        # A client that missed this round keeps the logits of its last one.
        state = LargeHead(round, params, {**state.scores, **logits})
        await me.save(state)

    return state.params


async def _gather_features(
    protocol: FedGKT, me: Party, round: int, classes: int
) -> tuple[dict[str, Features], Mapping[str, str]]:
    """Return the valid replies in roster order, and the reason for each client that withdrew or was rejected.

    Raises:
        QuorumNotReached: too few clients sent valid features in time.
    """
    parties = me.roster["client"]
    received: dict[str, Features] = {}

    def take(party: str, reply: Features) -> str | None:
        received[party] = reply
        return _validate_features(reply, protocol.width, classes)

    until = me.now() + protocol.deadline
    quorum = share_of(len(parties), protocol.quorum)
    arrived = await gather(me, Features, parties, round=round, until=until, take=take, has_quorum=at_least(quorum))
    if len(arrived.parties) < quorum:
        missing = {**dict.fromkeys(arrived.silent, "no answer in time"), **arrived.refused}
        raise QuorumNotReached(
            "too few parties sent features: " + "; ".join(f"{name}: {reason}" for name, reason in missing.items()),
            party=me.name,
            round=round,
            missing={**dict.fromkeys(arrived.silent, ""), **arrived.refused},
        )

    # ``received`` also holds the replies that were rejected.
    replies = {name: received[name] for name in parties if name in arrived.parties}
    return replies, arrived.refused


def _validate_features(reply: Features, width: int, classes: int) -> str | None:
    """Return the reason to reject a client's features, or None if they are valid."""
    rows = len(reply.labels.array)
    tests = len(reply.test_labels.array)
    if reply.features.shape != (rows, width) or reply.test_features.shape != (tests, width):
        return f"feature shape mismatch: expected one vector of width {width} per label"
    if reply.scores.shape != (rows, classes):
        return f"logit shape mismatch: expected {(rows, classes)}, got {reply.scores.shape}"
    if not all(tensor.finite() for tensor in (reply.features, reply.scores, reply.test_features)):
        return "its features or logits are not finite"

    for labels in (reply.labels.array, reply.test_labels.array):
        is_integer_vector = labels.ndim == 1 and labels.dtype.kind in "iu"
        if not is_integer_vector or ((labels < 0) | (labels >= classes)).any():
            return f"its labels are not integers in [0, {classes})"

    return None


def _train_server(
    settings: Distillation, learner: Learner, params: Params, replies: Mapping[str, Features], rng: Key
) -> tuple[Params, dict[str, Tensor]]:
    """Train the server's model for one round, and return it with its logits for each client's examples."""
    x = np.concatenate([reply.features.array for reply in replies.values()])
    client_logits = np.concatenate([reply.scores.array for reply in replies.values()])
    y = np.concatenate([reply.labels.array for reply in replies.values()])
    (params,) = train_chain(
        settings=settings, learners=[learner], models=[params], x=x, logits=client_logits, y=y, rng=rng
    )

    logits = {name: Tensor(compute_logits(learner, params, reply.features.array)) for name, reply in replies.items()}
    return params, logits


def _evaluate(
    learner: Learner, params: Params, replies: Mapping[str, Features], checker: OutputChecker | None
) -> dict[str, float]:
    """Evaluate the server's model on the features of the clients' test examples.

    The clients have entrusted these rows to the server, so it is the server's ``checker`` that judges the metrics.
    """
    x = np.concatenate([reply.test_features.array for reply in replies.values()])
    y = np.concatenate([reply.test_labels.array for reply in replies.values()])
    if not len(y):
        return {}

    test = Examples(x, y)
    released, _ = check_metrics(checker, learner.evaluate(params, test), test, len(test), declared=own_metrics(learner))
    return {f"test_{name}": value for name, value in values(released).items()}


async def _run_client(protocol: FedGKT, me: Party) -> None:
    """Run the client's program for one round."""
    server, task = await me.recv(ServerScores, within=None)
    saved = me.saved if isinstance(me.saved, SmallNetwork) else None
    if saved is not None and saved.agreement == me.agreement and task.round <= saved.round:
        return  # already answered this round or a later one

    try:
        train = me.data.train
        if saved is None:
            saved = await me.compute(_init_client, protocol, train, _CLIENT_INIT_KEY)

        logits = None if task.scores is None else task.scores.array
        learners = [protocol.body, protocol.head]
        models = [saved.body, saved.head]
        key = me.rng("lessons", task.round)
        settings = apply_round_schedule(protocol.distillation, task.round)
        body, head = await me.compute(train_chain, settings, learners, models, train.x, logits, train.y, key)
        await me.save(SmallNetwork(task.round, body, head, me.agreement))

        features = await me.compute(_build_features, protocol, body, head, train, me.data.test, task.round)
        await me.send(server, features)
    except Exception as error:
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise


def _init_client(protocol: FedGKT, train: Examples, rng: Key) -> SmallNetwork:
    """Initialize a client's network.

    Raises:
        DataError: the client has no training examples.
        ConfigError: the body's output width differs from the plan's.
    """
    if not len(train):
        raise DataError("a party without training examples has no features to send")

    # The body is a regression model, which takes its number of outputs from the targets' shape.
    template = Examples(train.x[:1], np.zeros((1, protocol.width), np.float32))
    body = protocol.body.init(rng.child("body"), template)
    features = _extract_features(protocol, body, train.x[:1])
    if features.shape != (1, protocol.width):
        raise ConfigError(
            f"FedGKT.body returns shape {features.shape[1:]} per example, but width is {protocol.width}; make them equal"
        )

    head = protocol.head.init(rng.child("head"), _make_feature_template(train, protocol.width))
    return SmallNetwork(0, body, head)


def _extract_features(protocol: FedGKT, body: Params, x: Array) -> Array:
    """Return the body's features of the examples ``x``, float32 of shape (n, width)."""
    assert isinstance(protocol.body, SupportsPredict)
    return protocol.body.predict(body, x).astype(np.float32)


def _build_features(
    protocol: FedGKT, body: Params, head: Params, train: Examples, test: Examples, round: int
) -> Features:
    """Build a client's message of features, logits and labels."""
    features = _extract_features(protocol, body, train.x)
    test_features = _extract_features(protocol, body, test.x) if len(test) else features[:0]
    logits = compute_logits(protocol.head, head, features)
    return Features(
        round=round,
        features=Tensor(features),
        scores=Tensor(logits),
        labels=Tensor(train.y),
        test_features=Tensor(test_features),
        test_labels=Tensor(test.y),
    )
