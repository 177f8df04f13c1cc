"""A driver's initial and final model."""

from __future__ import annotations

from hansa.core.learner import get_full_model
from hansa.core.params import Params
from hansa.core.party import get_initial_model
from hansa.driver.calls.arguments import require_finite
from hansa.driver.coordinator import Coordinator, finish
from hansa.errors import ConfigError
from hansa.horizontal.engine.finishing import finish_scripts
from hansa.horizontal.engine.layer_names import declare_groups, list_stage_groups


async def initial_model(coordinator: Coordinator) -> Params:
    """Return the model from which FedAvg would start under the same plan."""
    me = coordinator.me
    limits = coordinator.limits
    if not (limits.rounds or limits.evaluations):
        raise ConfigError("the driver asks for a model, but the plan only has queries; add rounds and a [learner]")

    model = get_initial_model(me, limits.learner, me.rng("init"), me.data.test)
    return declare_groups(limits.learner, model, me.data.test, list(list_stage_groups(limits.aggregation)))


async def return_model(coordinator: Coordinator, model: Params | None) -> None:
    """Finish the run with the model that the driver's function returned."""
    if model is not None:
        require_finite(model)
        limits = coordinator.limits
        await finish_scripts(limits.learner, coordinator.me, coordinator.state.rounds, model, limits.deadline)
        model = get_full_model(limits.learner, model, coordinator.me.data.test)
    await finish(coordinator, model)
