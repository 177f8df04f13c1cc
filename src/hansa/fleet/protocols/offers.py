"""How a fleet's server gives its models to the hub, which keeps them and decides on their release."""

from __future__ import annotations

import math
from typing import Final

import msgspec
import numpy as np

from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.party.intake import DeviceScore, FinalModel, ModelOffer, ReleaseDecision, RoundModel
from hansa.core.protocol import OBSERVER, OWNER
from hansa.core.tensor import Array, Tensor
from hansa.device.graph_files import GraphFiles
from hansa.device.report import get_statistics_weight
from hansa.device.statistics import Mean
from hansa.device.task import Blob, Model, Work
from hansa.fleet.protocols.estimates import estimate_statistics
from hansa.fleet.protocols.local_training import describe_training
from hansa.fleet.protocols.messages import RECOVERY_SECONDS
from hansa.fleet.protocols.rounds import ServedModel, serialize_parameters

_CLAMPED_SHARE: Final = 0.9
"""A mean loss above this share of ``max_loss`` consists mostly of clamped values, and so cannot rank models."""


def describe_model(
    population: str, learner: Learner, files: GraphFiles | None, params: Params, round: int
) -> ServedModel:
    """Return the model after a round as devices get it."""
    graphs = None if files is None else files.describe()
    described = Model(
        population=population,
        round=round,
        parameters=Blob.of(serialize_parameters(params)),
        graphs=graphs,
        training=describe_training(learner, params.layout, round + 1),
        protocol=1 if graphs is None else graphs.protocol,
    )
    return ServedModel(described, params, files)


def estimate_score(work: Work, total: Array, n_reports: int, noise: float) -> DeviceScore | None:
    """Return the score of a task's model; None if the devices measure nothing.

    Args:
        work: the task's work, whose statistics are the loss and then, for a classifier, the accuracy.
        total, n_reports: the noised sum of the reports, and their number.
        noise: the standard deviation of the noise on each element of the sum.
    """
    if not work.statistics:
        return None

    estimates = estimate_statistics(work, total, noise)
    loss = estimates[0]
    ranking = estimates[-1]
    assert work.model is not None
    assert isinstance(work.statistics[0], Mean)

    # A device whose outputs are not finite has no loss, but may have an accuracy. So the loss counts the devices.
    is_known = loss.value is not None
    if loss.value is not None and ranking is loss:
        is_known = loss.value < _CLAMPED_SHARE * work.statistics[0].high

    return DeviceScore(
        round=work.model.round,
        metric=ranking.name,
        value=ranking.value if is_known else None,
        standard_error=float(ranking.standard_error or 0.0),
        reports=n_reports,
        devices=loss.devices,
        devices_error=float(math.sqrt(2) * noise / get_statistics_weight(work)),
    )


def make_release(served: ServedModel) -> ModelOffer:
    """Return the offer of a model that the hub releases unchecked."""
    return ModelOffer(msgspec.json.encode(served.model), _list_blobs(served), is_released=True)


async def release_model(me: Party, served: ServedModel) -> None:
    """Have the hub release a model unchecked. A simulation has no graphs, and neither a hub nor apps."""
    if served.graphs is not None:
        await me.send(OBSERVER, make_release(served))


async def offer_model(me: Party, served: ServedModel, score: DeviceScore | None) -> None:
    """Give the hub a round's model to keep, with what the devices have measured in that round."""
    if served.graphs is not None:
        await me.send(OBSERVER, RoundModel(msgspec.json.encode(served.model), _list_blobs(served), score))


async def request_release(me: Party, served: ServedModel, *, needs_comparison: bool) -> bool:
    """Ask the hub to release a run's final model, and return whether it has."""
    if served.graphs is None:
        return True

    await me.send(OBSERVER, FinalModel(msgspec.json.encode(served.model), _list_blobs(served), needs_comparison))
    _, decision = await me.recv(ReleaseDecision, within=RECOVERY_SECONDS, sender=OWNER)
    return decision.is_released


def _list_blobs(served: ServedModel) -> list[Tensor]:
    assert served.graphs is not None
    contents = (serialize_parameters(served.params), *served.graphs.contents)
    return [Tensor(np.frombuffer(content, np.uint8)) for content in contents]
