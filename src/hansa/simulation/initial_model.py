"""A plan's untrained model as a file, for a server that must not build the model."""

from __future__ import annotations

from pathlib import Path

from hansa.artifacts import model_file
from hansa.core.capabilities import get_capabilities
from hansa.core.examples import Examples, LocalData
from hansa.core.initial_model import SupportsAddedLayers, SupportsGivenLayout
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.params import Params
from hansa.core.party import apply_inputs
from hansa.core.rng import Key
from hansa.data import FederatedData
from hansa.errors import ConfigError, ProgramFailed
from hansa.plan import Plan
from hansa.privacy.lineage import dump_untrained_lineage
from hansa.simulation.plan_data import load_data
from hansa.simulation.settings import Simulation
from hansa.simulation.sites import request_initial_model, set_launcher


def save_initial_model(plan: Plan, plan_file: Path | str, file: Path, *, settings: Simulation | None = None) -> Params:
    """Write the plan's untrained model to ``file``, and return it. ``settings`` has the program of a script."""
    params = _build_initial_model(plan, plan_file, settings or Simulation())
    lineage = "" if "model" in plan.inputs else dump_untrained_lineage()
    model_file.write(file, params, plan.learner, lineage=lineage, with_digest=False)
    return params


def save_bundle_model(plan: Plan, settings: Simulation, file: Path) -> None:
    """Write the model from which a simulation of a plan with a bundle would start, since a hub cannot build it.

    That is the plan's model file in the layout of its learner, or else a fresh model. A script without ``initial`` is
    launched to supply it.

    Raises:
        ConfigError, ProgramFailed: the model cannot be built.
    """
    learner = plan.learner
    data = None if plan.data is None else load_data(plan)
    example = LocalData.empty() if data is None else data.example
    set_launcher(plan, settings, data)
    params = learner.init(Key.root(plan.seed).child("server/init"), example)

    lineage = dump_untrained_lineage()
    if "model" in plan.files:
        path = plan.files["model"]
        params = apply_inputs("server", {"model": model_file.load_initial_model(path)}, learner, params)
        with path.open("rb") as model:
            lineage = model_file.read_lineage(model)
    elif not params.size:
        params = _launch_for_initial_model(plan, settings, data)

    model_file.write(file, params, lineage=lineage, with_digest=False)


def _launch_for_initial_model(plan: Plan, settings: Simulation, data: FederatedData | None) -> Params:
    """Return the initial model that a bundle's program builds on the submitter's machine.

    Raises:
        ProgramFailed: the program fails. Submitters may not expect it to run here, so the remedy says why it does.
    """
    try:
        return request_initial_model(plan, settings, data)
    except ProgramFailed as error:
        if data is None:
            first_remedy = 'give it sample data, with source = "site:" and sites.sample = { path = "..." } under [data]'
        else:
            first_remedy = "correct what it reports"

        remedy = (
            f"it was started on this machine to build the initial model; {first_remedy}; or name that model, as"
            ' initial = "module:Net" under [learner] or as model = "file:PATH" under [inputs]'
        )
        explained = ProgramFailed(error.what, remedy=remedy)
        for note in getattr(error, "__notes__", ()):
            explained.add_note(note)
        raise explained from error


def _build_initial_model(plan: Plan, plan_file: Path | str, settings: Simulation) -> Params:
    """Return the plan's untrained model, using its ``[data]`` table if it has one.

    Raises:
        ConfigError: the plan trains no model, or its learner needs examples that it does not name.
    """
    if "learner" not in plan.protocol.uses:
        raise ConfigError(f"{plan_file} trains no model")

    learner = plan.learner
    rng = Key.root(plan.seed).child("server/init")
    data = None if plan.data is None else load_data(plan)
    if data is None and get_capabilities(learner).lazy_data in ("unsupported", "fallback"):
        raise ConfigError(f"{type(learner).__name__} needs the shape of an example; add a [data] table to {plan_file}")

    example: Examples = LocalData.empty() if data is None else data.example
    set_launcher(plan, settings, data)
    if not (isinstance(learner, SupportsAddedLayers) and isinstance(learner, SupportsGivenLayout)):
        params = learner.init(rng, example)
        if params.size or not isinstance(learner, RunsScripts):
            return params
        return _launch_for_initial_model(plan, settings, data)

    party_examples = example
    if data is not None:
        party_examples = data.shard(0).train
        adapted = learner.init_at_party(rng, party_examples)
        if adapted is not None:
            return adapted

    params = learner.init(rng, example)
    if params.size:
        return params
    return learner.request_initial_model(party_examples)
