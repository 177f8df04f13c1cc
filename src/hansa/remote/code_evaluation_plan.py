"""Builds the plan that evaluates the finished model of a script or a code bundle.

Only the user's code can read the sites' data and score such a model. The evaluation therefore runs that code again.
"""

from __future__ import annotations

from collections.abc import Sequence

from hansa.artifacts import model_file
from hansa.artifacts.saved_run import SavedRun
from hansa.config import registry
from hansa.config.plan_files import content_of
from hansa.core.initial_model import digest_weights
from hansa.errors import ConfigError
from hansa.horizontal.model_evaluation import ModelEvaluation
from hansa.plan import Plan
from hansa.remote.evaluation_plan import omit_dp_sgd


def make_code_evaluation_plan(run: SavedRun, sites: Sequence[str], *, best: bool) -> Plan:
    """Return the plan that evaluates a run's final or best model at ``sites``, with the code that trained it.

    Raises:
        ConfigError: the run has no such model, or its bundle is not trusted.
    """
    training = run.parse_plan()
    # A saved run attaches its bundle to the plan only if the user trusts it.
    if training.code and training.bundle is None:
        raise ConfigError(
            f"the sites need the code bundle of {run.folder.name} to score its model, and you would submit that code in"
            " your name; pass --trust-code"
        )

    model = run.folder / (model_file.BEST if best else model_file.FILE)
    if not model.is_file():
        raise ConfigError(f"{run.folder} has no {model.name}")

    name = training.name or run.folder.resolve().name
    # A single site has nobody among whom a secure sum could hide it.
    site = sites[0] if len(sites) == 1 else ""
    weights = digest_weights(model_file.load_initial_model(model).params)
    return Plan(
        ModelEvaluation(weights=weights, site=site),
        omit_dp_sgd(training.learner),
        registry.find("stages", "mean" if site else "secure_sum")(),
        name=f"{name}-evaluation",
        purpose=f"Measure how good the finished model of {name[:100]} is.",
        seed=training.seed,
        code=training.code,
        bundle=training.bundle,
        checkpoints=training.checkpoints,
        codebook=training.codebook,
        preparation=training.preparation,
        inputs={"model": content_of(model)},
        files={"model": model},
        is_resolved=True,
    )
