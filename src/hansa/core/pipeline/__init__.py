"""Aggregation pipelines: the stages between a party's update and the aggregate.

Three kinds of stages compose with ``|``. A :class:`ClientStage` transforms a party's value before it is sent, an
:class:`~hansa.core.protocol.Aggregation` sends and combines values, a :class:`ServerStage` transforms the aggregate::

    ClientStage[A, B]   | ClientStage[B, C]  -> ClientStage[A, C]
    ClientStage[A, B]   | Aggregation[B, C]  -> Aggregation[A, C]
    Aggregation[A, B]   | ServerStage[B, C]  -> Aggregation[A, C]

The type arguments are the classes of :mod:`hansa.core.update`, so a type checker rejects mismatched stages. For plan
files, :func:`hansa.core.pipeline_typing.compose` checks the same type arguments at run time.
"""

from hansa.core.pipeline.composition import Pipeline as Pipeline
from hansa.core.pipeline.composition import adds_aggregate_noise as adds_aggregate_noise
from hansa.core.pipeline.composition import needs_secret_cohorts as needs_secret_cohorts
from hansa.core.pipeline.composition import stages as stages
from hansa.core.pipeline.context import Draws as Draws
from hansa.core.pipeline.context import Expected as Expected
from hansa.core.pipeline.context import StageContext as StageContext
from hansa.core.pipeline.context import get_stage_state as get_stage_state
from hansa.core.pipeline.context import prefix_stage_state as prefix_stage_state
from hansa.core.pipeline.stage import Adaptive as Adaptive
from hansa.core.pipeline.stage import ClientStage as ClientStage
from hansa.core.pipeline.stage import Codec as Codec
from hansa.core.pipeline.stage import Packing as Packing
from hansa.core.pipeline.stage import Projection as Projection
from hansa.core.pipeline.stage import ServerStage as ServerStage
from hansa.core.pipeline.stage import Stage as Stage

__all__ = [
    "Adaptive",
    "ClientStage",
    "Codec",
    "Draws",
    "Expected",
    "Packing",
    "Pipeline",
    "Projection",
    "ServerStage",
    "Stage",
    "StageContext",
    "adds_aggregate_noise",
    "get_stage_state",
    "needs_secret_cohorts",
    "prefix_stage_state",
    "stages",
]
