"""The messages of earlier releases whose tags were retired. They are read from stored data and never sent."""

from __future__ import annotations

import msgspec

from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.tensor import Tensor


class EvaluateTaskV1(Message, frozen=True):
    """The request to evaluate a model."""

    tag = "hansa.evaluate-task/1"
    discloses = "the current model, to every party that is asked to evaluate it"

    round: int
    params: Params


class EdgeTaskV1(Message, frozen=True):
    """One round of the search for the bin edges of boosted trees, up to release 0.2.0."""

    tag = "hansa.edge-task/1"
    discloses = "intervals that contain the quantiles of the features and of regression targets"

    round: int
    seconds: float
    quorum: int
    parties: int
    told: dict[str, Tensor]
    low: Tensor
    high: Tensor
    outputs: int
    scale: tuple[float, float] | None = None


class TreeTaskV1(Message, frozen=True):
    """The request to grow trees on local data, up to release 0.2.0."""

    tag = "hansa.tree-task/1"
    discloses = "the trees that each party grew on its own rows: bin edges and leaf values"

    round: int
    number: int
    grown: Params
    whole: bool = False


class TrainTaskV1(Message, frozen=True):
    """The invitation to a round."""

    tag = "hansa.train-task/1"
    discloses = "the current model and the algorithm's shared vectors, to every party of the cohort"

    round: int
    params: Params
    shared: dict[str, Tensor] = {}
    counted: int = 0


class BodyV1(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A frame, inline or as a file of the spool."""

    tag: str
    size: int
    inline: bytes | None = None
    blob: str = ""


class KeptV1(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of a party's program."""

    party: str
    body: BodyV1


class KeptListV1(Message, frozen=True):
    """The results that a node keeps of one run."""

    tag = "hansa.control.kept-list/1"
    discloses = "the models that this node made, to its owner"

    results: tuple[KeptV1, ...]


class TranslatorV1(Message, frozen=True):
    """The vector that mapped the host's representations to scores in transfer learning, up to release 0.4.0."""

    tag = "hansa.transfer.translator/1"
    discloses = "the label-weighted mean of the guest's representations, to the host"

    values: Tensor
