"""The example FedProto follows its formulas, sends only prototypes and counts, and beats local training."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")
import torch

import hansa as hs
from examples.third_party.hansa_extras.fedproto import FedProto
from examples.third_party.hansa_extras.networks import digits
from hansa.aggregation.contributions import ContributionWithExtras
from hansa.algorithms import LocalWork
from hansa.core.rng import Key
from hansa.data import FederatedData
from hansa.testing import laws

pytestmark = pytest.mark.slow

LEARNING_RATE = 0.3
LEARNER = hs.learners.Torch(model=digits, optimizer=hs.SGD(LEARNING_RATE), epochs=6)


def split(parties: int, seed: int = 0) -> FederatedData:
    return hs.data.load("sklearn:digits").partition(hs.data.LabelLimited(4), parties=parties, seed=seed, test=0.9)


def train_in_plain_pytorch(data: FederatedData, initial: Any, rounds: int, lam: float) -> tuple[list[Any], Any]:
    """Return the clients' models and the global prototypes, with one full-batch step per round."""
    models = [digits() for _ in data.names]
    for model in models:
        model.load_state_dict({name: torch.tensor(value) for name, value in initial.tensors().items()})

    prototypes = None
    for _ in range(rounds):
        features = []
        labels = []
        for index, model in enumerate(models):
            examples = data.shard(index).train
            x = torch.tensor(examples.x, dtype=torch.float32)
            y = torch.tensor(examples.y)

            loss = torch.nn.functional.cross_entropy(model(x), y)
            if prototypes is not None:
                loss = loss + lam * torch.nn.functional.mse_loss(model[:-1](x), prototypes[y])
            model.zero_grad()
            loss.backward()
            torch.optim.SGD(model.parameters(), lr=LEARNING_RATE).step()

            features.append(model[:-1](x).detach())
            labels.append(y)

        all_features = torch.cat(features)
        all_labels = torch.cat(labels)
        prototypes = torch.stack([all_features[all_labels == label].mean(dim=0) for label in range(10)])

    return models, prototypes


@pytest.mark.parametrize("name", ["mean", "secure_sum"])
def test_equals_plain_pytorch(name: str) -> None:
    data = split(parties=4)
    learner = hs.learners.Torch(model=digits, optimizer=hs.SGD(LEARNING_RATE), batch_size=1000)
    plan = hs.Plan(FedProto(rounds=3, cohort=4, lam=5.0), learner, hs.clip(1.0) | getattr(hs, name)())
    run = hs.simulate(plan, data)

    models, prototypes = train_in_plain_pytorch(data, run.params, rounds=3, lam=5.0)
    server: Any = run.states["server"]
    np.testing.assert_allclose(server.slots["prototypes"].array, prototypes.numpy(), atol=1e-5)

    # A client predicts with the prototypes that it received last, which are those of round 2.
    _, received = train_in_plain_pytorch(data, run.params, rounds=2, lam=5.0)
    for index, (party, model) in enumerate(zip(data.names, models, strict=True)):
        personal = run.personal(party)
        np.testing.assert_allclose(personal["0.weight"], model[0].weight.detach().numpy(), atol=1e-5)

        shard = data.shard(index)
        classes = np.unique(shard.train.y)
        features = model[:-1](torch.tensor(shard.test.x, dtype=torch.float32)).detach()
        nearest = classes[torch.cdist(features, received[classes]).argmin(dim=1).numpy()]
        assert np.mean(learner.predict(personal, shard.test.x).argmax(axis=1) == nearest) > 0.99


def test_sends_only_prototypes_and_counts() -> None:
    plan = hs.Plan(FedProto(rounds=2, cohort=3), LEARNER, hs.mean())
    run = hs.simulate(plan, split(parties=3), record=("server",))

    messages = [message for _, message in run.view("server").messages]
    kinds = {type(message).__name__ for message in messages}
    assert kinds == {"ContributionWithExtras", "SiteEvaluation", "SiteMoments"}  # the last is for the features' scaling
    for message in messages:
        if isinstance(message, ContributionWithExtras):
            assert message.delta is not None and message.delta.shape == (0,)
            assert message.extras.keys() == {"sums", "counts"}

    payload_bytes = 4 * (10 * 64 + 10)
    for kind in ("ContributionWithExtras", "ChangeTask"):
        assert run.traffic[kind].nbytes / run.traffic[kind].messages < payload_bytes + 400


def test_workers_and_resuming_do_not_change_the_result() -> None:
    data = split(parties=4)
    plan = hs.Plan(FedProto(rounds=3, cohort=3), LEARNER, hs.clip(1.0) | hs.secure_sum())
    run = laws.resumes_identically(plan, data)

    parallel = hs.simulate(plan, data, workers=2)
    assert parallel.metrics == run.metrics


@pytest.mark.grid(keep=["0"])
@pytest.mark.parametrize("seed", range(3))
def test_beats_local_training_with_the_same_number_of_epochs(seed: int) -> None:
    data = split(parties=10, seed=seed)
    run = hs.simulate(hs.Plan(FedProto(rounds=15, cohort=10), LEARNER), data, seed=seed)
    assert run.params is not None

    alone = []
    for index in range(len(data)):
        shard = data.shard(index)
        update = LEARNER.fit(run.params, shard.train, LocalWork(epochs=15 * 6), Key.root(seed))
        alone.append(LEARNER.evaluate(run.params + update.delta.array, shard.test)["accuracy"])

    assert run.metrics["party_accuracy_mean"] > np.mean(alone) + 0.01
