"""The model of a fleet's server."""

from __future__ import annotations

from typing import NamedTuple

from hansa.aggregation.buffers import require_constant_buffers
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.party import HasParams, Party
from hansa.device.graph_files import INPUT_NAME, GraphFiles


class ServerModel(NamedTuple):
    """The learner with which the server builds and evaluates the model, and its graphs, which a simulation lacks."""

    learner: Learner
    graphs: GraphFiles | None


def prepare_model(me: Party, learner: Learner) -> ServerModel:
    """Return the server's learner and graphs."""
    graph_input = me.inputs.get(INPUT_NAME)
    if not isinstance(graph_input, HasParams):
        return ServerModel(learner, None)
    return ServerModel(learner, GraphFiles.from_tensors(graph_input.params.tensors()))


def inspect_model(me: Party, model: ServerModel, params: Params) -> bool:
    """Check that devices can train the model, and return whether it is a classifier.

    Raises:
        ConfigError: training changes its running statistics, which no clipping bounds.
    """
    if model.graphs is not None:  # the export has checked it
        return model.graphs.interface.is_classifier

    if params.layout.buffers:
        require_constant_buffers(me, model.learner, params, local=())
    return "accuracy" in model.learner.evaluate(params, me.data.test.make_placeholder())
