"""Baselines that each client evaluates locally, to show whether federation or personalization pays off.

The label prior correction follows Saerens, Latinne and Decaestecker, "Adjusting the Outputs of a Classifier to New a
Priori Probabilities", Neural Computation 14, 2002.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Literal, final, get_args

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Feature, Requirements
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork, SupportsPredict, uses_dp_sgd
from hansa.core.model.scaling import fill_gaps
from hansa.core.params import Params
from hansa.core.party import Party, get_initial_model
from hansa.core.rng import Key
from hansa.core.site import uses_site
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.logit_adjustment import find_output_bias, shift_logits, to_output_offsets
from hansa.horizontal.engine.scoring import EvaluateTask
from hansa.learners.alone import grow_alone, init_like, train_alone
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.metrics import WITHHELD, Metric, direction, own_metrics, split_count, values

Baseline = Literal["global", "finetuned", "prior", "local", "knn_per"]
DEFAULT_BASELINES: Final[tuple[Baseline, ...]] = ("global", "finetuned", "prior", "local")
_LABELS: Final = {"global": "common", "finetuned": "tuned", "knn_per": "neighbours"}
"""The labels in metrics and random keys of the baselines that do not go by their names there."""
_WARM_START: Final = "hansa warm start"
"""The entry of an evaluation task's ``shared`` that holds the run's initial model."""
_ADDITIVE_START: Final = "hansa additive start"
"""An empty entry of the same, which says that the run's trees have begun with an additive model."""
_ADDITIVE_BENDS: Final = "hansa additive bends"
"""Another empty entry, which says that this model has bends."""
_PRIOR_STRENGTHS: Final = (1.0, 10.0, 100.0)
"""Candidate strengths of the uniform prior that smooths a client's label counts, in pseudo-examples."""


@final
@dataclass(frozen=True)
class PersonalizationBaselines(RecordsSettings):
    """The baseline models that each client evaluates alongside the protocol's model.

    - ``global``: the global model.
    - ``finetuned``: the global model, briefly fine-tuned on the client's data.
    - ``prior``: the global model with its logits shifted by the log of the client's label prior, assuming that classes
      are balanced globally.
    - ``local``: a model trained on the client's data only, from scratch or from the run's warm start.
    - ``knn_per``: the global model with kNN-Per (:mod:`~hansa.horizontal.engine.knn_per`); off by default.

    Boosted trees have only ``global`` and ``local``, whose trees grow for at most as many rounds as the run's have.

    Their metrics are ``party_common_accuracy`` and so on. ``party_helped`` is the fraction of clients for which the
    protocol's model beats the global model; ``party_tuned_helped`` and so on give the same for each baseline.

    >>> PersonalizationBaselines(("global", "finetuned"), finetune_lr_scale=0.1).finetune_epochs
    1

    Args:
        models: any of ``"global"``, ``"finetuned"``, ``"prior"``, ``"local"`` and ``"knn_per"``; by default the first four.
            Their metrics start with ``common_``, ``tuned_``, ``prior_``, ``local_`` and ``neighbours_``.
        finetune_epochs: epochs of fine-tuning for ``finetuned``.
        finetune_lr_scale: a multiplier on the learner's learning rate for fine-tuning, which can hurt at the full rate.
        local_epochs: epochs of training for ``local``.
        early_stopping: whether ``local`` trains as the baselines of a simulation do: for as many rounds as validation rows
            suggest, within ``local_epochs``. Under DP-SGD, or with the user's own training code, it trains for ``local_epochs``.

    Raises:
        ConfigError: a value is out of its range.
    """

    models: tuple[Baseline, ...] = DEFAULT_BASELINES
    finetune_epochs: int = 1
    finetune_lr_scale: float = 0.2
    local_epochs: int = 30
    early_stopping: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name in list_baselines(self):
            validation.choice("PersonalizationBaselines.models", name, get_args(Baseline))

        validation.count("PersonalizationBaselines.finetune_epochs", self.finetune_epochs)
        validation.positive("PersonalizationBaselines.finetune_lr_scale", self.finetune_lr_scale)
        validation.count("PersonalizationBaselines.local_epochs", self.local_epochs)

    def requirements(self) -> Requirements:
        """Return what the chosen baselines need of the learner and the data."""
        models = list_baselines(self)
        features = set()
        if "finetuned" in models or "local" in models:
            features.add(Feature.EPOCHS)
        if "finetuned" in models and self.finetune_lr_scale != 1:
            features.add(Feature.LR_SCALE)

        deferred_features = set()
        removable = "'finetuned' and 'local'"
        if "knn_per" in models:
            removable = "'finetuned', 'local' and 'knn_per'" if features else "'knn_per'"
            deferred_features.add(Feature.REPRESENTATIONS)

        needs_arrays = ""
        if "prior" in models:
            needs_arrays = "compares with the baseline 'prior', which reads individual examples"
        elif "knn_per" in models:
            needs_arrays = "compares with the baseline 'knn_per', which reads individual examples"

        return Requirements(
            features=features,
            deferred_features=deferred_features,
            needs_arrays=needs_arrays,
            without_predict="skips the baseline 'prior'" if "prior" in models else "",
            remedy=f"remove {removable} from its models",
            name="PersonalizationBaselines",
        )

    @property
    def baselines(self) -> tuple[str, ...]:
        """The models by the prefixes of their metrics."""
        return tuple(map(get_label, list_baselines(self)))

    @property
    def finetuning(self) -> LocalWork | None:
        """The local training that gives the model ``finetuned``; None if that is not evaluated."""
        if "finetuned" not in list_baselines(self):
            return None
        return LocalWork(epochs=self.finetune_epochs, lr_scale=self.finetune_lr_scale)

    def check(self, partial: bool) -> None:
        """Reject baselines that need a complete global model if it has personal layers or statistics (``partial``).

        Raises:
            ConfigError: such a baseline is requested.
        """
        unsupported = [name for name in list_baselines(self) if name != "local"]
        if partial and unsupported:
            raise ConfigError(
                f"PersonalizationBaselines: there is no complete global model, so {unsupported[0]!r} cannot be evaluated;"
                " use models = ['local'], and compare with a run of FedAvg"
            )


def restrict_to_trees(comparison: PersonalizationBaselines) -> PersonalizationBaselines:
    """Return the comparison for boosted trees, whose default is the global and the local model.

    Raises:
        ConfigError: it asks for a model or has a setting that trees lack.
    """
    if comparison.models == DEFAULT_BASELINES:
        comparison = replace(comparison, models=("global", "local"))

    for name in list_baselines(comparison):
        if name not in ("global", "local"):
            raise ConfigError(f"evaluation.compare: trees have no model {name!r}; use models = ['global', 'local']")

    if comparison != PersonalizationBaselines(comparison.models, early_stopping=comparison.early_stopping):
        raise ConfigError(
            "evaluation.compare: trees grow in rounds; remove local_epochs, finetune_epochs and finetune_lr_scale"
        )
    return comparison


def list_baselines(comparison: PersonalizationBaselines | None) -> tuple[Baseline, ...]:
    """Return the chosen baselines."""
    return () if comparison is None else comparison.models


def get_label(name: Baseline) -> str:
    """Return a baseline's label in metrics and random keys."""
    return _LABELS.get(name, name)


def share_warm_start(comparison: PersonalizationBaselines | None, learner: Learner, me: Party) -> dict[str, Tensor]:
    """Return what the server adds to an evaluation task, so that the local models get the run's warm start too."""
    if "local" not in list_baselines(comparison) or me.inputs.keys().isdisjoint(("model", "layers")):
        return {}
    return {_WARM_START: get_initial_model(me, learner, me.rng("init"), fill_gaps(me.data.test)).tensor}


def share_additive_start(comparison: PersonalizationBaselines | None, *, has_bends: bool = False) -> dict[str, Tensor]:
    """Return what the server adds to an evaluation task, so that local trees begin with an additive model too."""
    if "local" not in list_baselines(comparison):
        return {}

    entries = [_ADDITIVE_START, _ADDITIVE_BENDS] if has_bends else [_ADDITIVE_START]
    return dict.fromkeys(entries, Tensor(np.zeros(0)))


async def evaluate_baselines(
    comparison: PersonalizationBaselines, learner: Learner, me: Party, task: EvaluateTask
) -> dict[str, float]:
    """Return each baseline's metrics on the client's test set, prefixed with the baseline's name."""
    metrics: dict[str, float] = {}
    for name in list_baselines(comparison):
        if name == "prior" and not isinstance(learner, SupportsPredict):  # the user was warned before round 1
            continue

        if name == "knn_per":
            from hansa.horizontal.engine.knn_per import evaluate_knn_per

            measured = await me.compute(evaluate_knn_per, learner, task.params, me.data.train, me.data.test)
            count = len(me.data.test)
        else:
            model = await _build_baseline(name, comparison, learner, me, task)
            scores = await me.compute(learner.evaluate, model, me.data.test)
            measured, count = split_count(scores, me.data.test)

        # A baseline is reported without its sufficient statistics, but they show what its metrics rest on.
        released, _ = check_metrics(
            me.data.output_checker, measured, me.data.test, count, declared=own_metrics(learner)
        )
        metrics |= {
            metric if metric == WITHHELD else f"{get_label(name)}_{metric}": value
            for metric, value in values(released).items()
        }

    return metrics


async def _build_baseline(
    name: Baseline, comparison: PersonalizationBaselines, learner: Learner, me: Party, task: EvaluateTask
) -> Params:
    """Return the model of a baseline other than ``knn_per``."""
    round, params = task.round, task.params
    if name == "global":
        return params
    if name == "prior":
        return await _apply_label_prior(learner, me, round, params)

    if name == "finetuned":
        assert comparison.finetuning is not None
        work = comparison.finetuning
        start = params
    else:
        work = LocalWork(epochs=comparison.local_epochs, lr_scale=1.0)
        warm_start = task.shared.get(_WARM_START)
        start = _init_local_model(learner, me, params) if warm_start is None else params.replaced(warm_start.array)

        key = me.rng(get_label(name), round)
        starts_additive = _ADDITIVE_START in task.shared
        additive_bends = _ADDITIVE_BENDS in task.shared

        # Validation reads training rows without noise, and the user's own code may keep state between its rounds.
        if comparison.early_stopping and not uses_dp_sgd(learner) and not uses_site(learner):
            return await me.compute(
                _train_local,
                learner,
                start,
                me.data.train,
                key,
                round,
                comparison.local_epochs,
                starts_additive,
                additive_bends,
            )
        if isinstance(learner, GrowsTrees):
            grow = partial(grow_alone, additive_bends=additive_bends)
            return await me.compute(grow, learner, start, me.data.train, key, round, starts_additive)

    update: Update = await me.compute(learner.fit, start, me.data.train, work, me.rng(get_label(name), round))
    return start + update.delta.array


def _train_local(
    learner: Learner,
    start: Params,
    train: Examples,
    key: Key,
    rounds: int,
    max_epochs: int,
    starts_additive: bool,
    additive_bends: bool,
) -> Params:
    return train_alone(
        learner,
        start,
        train,
        key,
        rounds,
        max_epochs=max_epochs,
        starts_additive=starts_additive,
        additive_bends=additive_bends,
    ).params


def compute_win_rates(
    parties: Mapping[str, Mapping[str, float]], metric_defs: Mapping[str, Metric]
) -> dict[str, float]:
    """Return each model's win rate over the global model across clients, by the first metric other than the loss.

    >>> scores = {"a": {"accuracy": 0.9, "common_accuracy": 0.8}, "b": {"accuracy": 0.7, "common_accuracy": 0.7}}
    >>> compute_win_rates(scores, {})
    {'party_helped': 0.5}
    """
    reference = f"{get_label('global')}_"
    with_baseline = [scores for scores in parties.values() if any(name.startswith(reference) for name in scores)]
    if not with_baseline:
        return {}

    metrics = [name.removeprefix(reference) for name in with_baseline[0] if name.startswith(reference)]
    candidates = sorted((name for name in metrics if direction(name, metric_defs)), key=lambda name: name == "loss")
    if not candidates:
        return {}

    metric = candidates[0]
    sign = -1.0 if direction(metric, metric_defs) == "smaller" else 1.0

    prefixes = [f"{get_label(name)}_" for name in get_args(Baseline) if name != "global"]
    fractions: dict[str, float] = {}
    for prefix in ("", *prefixes):
        key = f"{prefix}{metric}"
        comparable = [scores for scores in with_baseline if key in scores and reference + metric in scores]
        wins = [sign * scores[key] > sign * scores[reference + metric] for scores in comparable]
        if wins:
            fractions[f"party_{prefix}helped"] = float(np.mean(wins))

    return fractions


async def _apply_label_prior(learner: Learner, me: Party, round: int, params: Params) -> Params:
    """Return the model with the client's log label prior added to its output biases.

    The client counts labels on one half of its training data and selects the smoothing strength on the other. Applying
    no correction is a candidate too, because a few examples per class do not determine a prior.

    Raises:
        ConfigError: the model has no per-class output bias.
    """
    train = me.data.train.drop_zero_weights()
    classes, end = find_output_bias(learner, params, train, "PersonalizationBaselines: 'prior'")

    order = me.rng("prior", round).permutation(len(train))
    middle = len(order) // 2
    fit_half = train.subset(order[:middle])
    validation_half = train.subset(order[middle:])

    # The strength 0 stands for no correction.
    losses = {0.0: float((await me.compute(learner.evaluate, params, validation_half))["loss"])}
    for weight in _PRIOR_STRENGTHS:
        shifted = shift_logits(params, estimate_log_prior(fit_half, classes, weight), end=end)
        losses[weight] = float((await me.compute(learner.evaluate, shifted, validation_half))["loss"])

    best = min(losses, key=lambda weight: losses[weight])
    if best:
        return shift_logits(params, estimate_log_prior(train, classes, best), end=end)
    return params


def estimate_log_prior(examples: Examples, classes: int, weight: float) -> Array:
    """Return ``log(classes * prior)``, with the label prior smoothed by ``weight`` uniform pseudo-examples."""
    size = max(classes, 2)
    counts = np.bincount(examples.y, examples.normalized_weights(), size) + weight / size
    return to_output_offsets(np.log(counts * size / counts.sum()), classes)


def _init_local_model(learner: Learner, me: Party, params: Params) -> Params:
    """Initialize a new model with as many classes as ``params``, which the client's own labels may not all contain.

    Raises:
        ConfigError: the learner initializes a model with a different layout.
    """
    fresh = init_like(learner, params, me.data.train, me.rng("local-init"))
    if fresh is None:
        raise ConfigError(
            "PersonalizationBaselines: the learner cannot initialize a model with the global model's layout;"
            " remove 'local' from models"
        )

    return fresh
