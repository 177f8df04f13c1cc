"""WAFFLE: server-side watermarking, by retraining the global model on a secret trigger set after each round.

**Experimental**: supported for compatibility, but not under further development.

The examples come from a :class:`~hansa.export.protection.TriggerSet`. Every intermediate model that a client keeps
carries the watermark, not only the final one.

*Threat model*: the plan tells the clients that the server retrains. They receive the retrained models, and no message
contains the trigger set. However, clients that know all updates of a round can isolate the retraining step and try to
infer the trigger set from it. The server learns nothing extra.

Source: Tekgul, Xia, Marchal and Asokan, "WAFFLE: Watermarking in Federated Learning", SRDS 2021.
"""

from __future__ import annotations

from hansa.core.learner import Learner, overfit
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm


async def embed_watermark(algorithm: Algorithm, learner: Learner, me: Party, params: Params, round: int) -> Params:
    """Return the round's model after training it to memorize the server's examples.

    Raises:
        ConfigError: the server has no examples, or the algorithm has personalized models or frozen layers.
    """
    if not len(me.data.train):
        raise ConfigError(
            "retrain: the server has no examples of its own; name a source of them: 'server' of the simulation,"
            " or 'train' of the hub's data"
        )
    if algorithm.personalizes(params.layout) or algorithm.frozen_layers(params.layout):
        raise ConfigError("retrain: not supported with personalized models or frozen layers; use FedAvg")
    return await me.compute(overfit, learner, params, me.data.train, me.rng("retrain", round))
