"""Editions of a plan's defaults.

A better default would change what an existing plan means. So the defaults come in editions, each named after the release
that introduced it, and a plan selects one with ``defaults = "0.7"``. An edition is only a table of values. They are written
into the plan as it is read, so its text and digest show them, and no other code knows which edition they came from.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import is_dataclass, replace
from typing import Any, Final, NamedTuple

from hansa.config import registry, schema
from hansa.config.spellings import renames_of
from hansa.config.unstated import MARKED, UnstatedInt
from hansa.core.capabilities import get_learner_facts
from hansa.core.editions import LATEST_EDITION
from hansa.core.introspection import get_field_values
from hansa.core.learner import SupportsOutputScale, uses_dp_sgd
from hansa.core.pipeline import stages
from hansa.core.pipeline_typing import compose
from hansa.core.privacy.events import is_mechanism
from hansa.core.protocol import Protocol, get_protocol_facts
from hansa.core.terms import PartyShare
from hansa.errors import PlanError
from hansa.plan.checkpoints import add_implied
from hansa.plan.preparation import AUTO, may_read_table, prepares_examples, read_source_options
from hansa.plan.private_setup import explain_no_setup, lacks_entries
from hansa.plan.role_options import list_source_options


class SameAs(NamedTuple):
    """Stands for the value of another setting of the same component."""

    setting: str


class Default(NamedTuple):
    """Values for the settings of some components.

    Args:
        part: the plan's ``"protocol"``, ``"learner"`` or ``"privacy"``, or ``"aggregation"`` for each of its stages.
        names: the components that get them; empty for any that has the setting.
        values: the values as TOML would give them. A dotted key, such as ``evaluation.every``, is a nested setting, in
            which ``*`` stands for each entry of a table.
        is_private: whether they are only for plans with ``[privacy]``, or only for those without; None for both.
        when: a further condition on the plan's fields, as the earlier rows have left them.
        unless: another setting of the component. A plan that sets it gets none of the values.
    """

    part: str
    names: tuple[str, ...]
    values: Mapping[str, Any]
    is_private: bool | None = None
    when: Callable[[Mapping[str, Any]], bool] = bool
    unless: str = ""


class Edition(NamedTuple):
    """The defaults of a plan's ``[preparation]`` table, and of its components. Of two for one setting, the later applies.

    ``budgets`` has the ``[privacy]`` table of a plan that leaves its DP to the protocol, by the protocol's name.
    ``require_same_classes`` is the plan's setting of that name. ``compares_without_dp`` is whether ``hansa simulate``
    repeats a private job without DP. ``rehearses_sandbox`` is the plan's field of that name. ``pins_checkpoints`` is
    whether a pretrained base or tokenizer is pinned without being listed. ``horizontal_preparation`` adds to
    ``preparation`` in a plan whose sites train on the rows of tables. ``embed_whole`` is the setting of that name, for a
    plan with ``[embeddings]``.
    """

    preparation: Mapping[str, Any]
    components: tuple[Default, ...]
    budgets: Mapping[str, Mapping[str, Any]] = {}
    require_same_classes: bool = False
    compares_without_dp: bool = False
    pins_checkpoints: bool = False
    rehearses_sandbox: bool = False
    horizontal_preparation: Mapping[str, Any] = {}
    embed_whole: bool = False


def _reads_table(fields: Mapping[str, Any]) -> bool:
    """Return whether the plan names a table or one of its columns. Arrays and images keep their learner's defaults."""
    return bool(fields.get("data") or fields.get("target") or fields.get("targets")) and may_read_table(
        fields.get("data")
    )


def _is_evaluated(fields: Mapping[str, Any]) -> bool:
    """Return whether the sites report the learner's metrics. Fleets and vertical protocols have their own."""
    return "evaluation" in get_field_values(fields.get("protocol"))


def _evaluates_tables(fields: Mapping[str, Any]) -> bool:
    return _reads_table(fields) and _is_evaluated(fields)


def _averages_tables(fields: Mapping[str, Any]) -> bool:
    """Return whether the sites train on tables, under an algorithm that works with any local optimizer."""
    return _reads_table(fields) and schema.display_name(type(fields["protocol"])) in _WITH_ANY_OPTIMIZER


def _classifies_tables(fields: Mapping[str, Any]) -> bool:
    has_classes = fields["preparation"].get("task") == "classification" or bool(fields.get("targets"))
    return _reads_table(fields) and has_classes


def _protects_rows(fields: Mapping[str, Any]) -> bool:
    is_fedavg = schema.display_name(type(fields["protocol"])) in ("fedavg", "fedprox")
    return _reads_table(fields) and is_fedavg and fields["privacy"].unit == "example"


def _regresses_privately(fields: Mapping[str, Any]) -> bool:
    return _protects_rows(fields) and fields["preparation"].get("task") == "regression"


def _protects_devices(fields: Mapping[str, Any]) -> bool:
    return get_protocol_facts(fields["protocol"]).fleet.uses_dp


def _trains_once(fields: Mapping[str, Any]) -> bool:
    """Return whether a party's one local training is all that it gets, and no number of steps sets its length."""
    protocol = fields.get("protocol")
    has_one_training = isinstance(protocol, Protocol) and get_protocol_facts(protocol).trains_once
    return has_one_training and get_learner_facts(fields["learner"]).steps is None


def _has_few_parties(fields: Mapping[str, Any]) -> bool:
    """Return whether a budget leaves its unit open, and nothing suggests that each party is one person or device."""
    budget = fields["privacy"]
    terms = fields["protocol"].terms()
    if getattr(budget, "states_unit", True) or budget.population or terms.has_devices:
        return False

    parties = max(terms.cohort or 0, getattr(fields.get("data"), "population", 0) or 0)
    return parties < _MANY_PARTIES and not any(map(is_mechanism, stages(fields["aggregation"])))


def _samples_clients(fields: Mapping[str, Any]) -> bool:
    """Return whether a client-level budget covers cohorts that may be a sample of the roster."""
    protocol = fields["protocol"]
    terms = protocol.terms()
    cohort = get_protocol_facts(protocol).cohort
    is_everyone = isinstance(cohort, PartyShare) and cohort.fraction == 1
    is_sampled = terms.sampling in ("uniform", "turns", "poisson") and not is_everyone
    return fields["privacy"].unit == "client" and is_sampled and not (terms.has_devices or protocol.driver)


def _learns_codebook(fields: Mapping[str, Any]) -> bool:
    """Return whether a private plan leaves columns undescribed. One that lists no features must have no codebook at all."""
    noise = get_protocol_facts(fields["protocol"]).noise
    if explain_no_setup(fields) or (noise is not None and noise.with_setup_share is None):
        return False
    return lacks_entries(fields) if fields.get("features") else not fields.get("codebook")


def _evaluates_privately(fields: Mapping[str, Any]) -> bool:
    """Return whether a noised evaluation is possible, and can be worth its share of the budget."""
    protocol = fields["protocol"]
    facts = get_protocol_facts(protocol)
    if facts.can_evaluate_privately is None or facts.evaluation is None or not facts.evaluation.asks_parties:
        return False
    if "learner" not in fields or fields.get("code") or not facts.can_evaluate_privately(fields["learner"]):
        return False

    data = fields.get("data")
    if fields["preparation"].get("test", None if data is None else data.test) == 0:
        return False

    # The errors of a regression are bounded by its target's range.
    has_range = fields.get("codebook") or fields["privacy"].setup_share
    if get_learner_facts(fields["learner"]).loss == "mse" and not has_range:
        return False

    budget = fields["privacy"]
    if budget.unit == "example":
        return True

    # Noise that hides a whole client drowns the scores of a few. A plan with its own noise would pay with rounds.
    population = 0 if data is None else data.population
    parties = max(protocol.terms().cohort or 0, budget.population or 0, population or 0)
    return parties >= _MIN_EVALUATING_CLIENTS and not any(map(is_mechanism, stages(fields["aggregation"])))


def _adds_own_noise(fields: Mapping[str, Any]) -> bool:
    """Return whether the protocol has record-level noise, or will get it from the plan's budget."""
    noise = get_protocol_facts(fields["protocol"]).noise
    if noise is None:
        return False
    return noise.budget is not None or (noise.with_budget is not None and fields.get("privacy") is not None)


def _has_numeric_guest(fields: Mapping[str, Any]) -> bool:
    """Return whether a vertical plan states that its guest's target is a number."""
    data = fields.get("data")
    sources = {} if data is None else {"roles": data.roles, "options": data.options}
    guest_options = next(iter(list_source_options(sources, "guest").values()), {})
    task = fields["preparation"].get("task", guest_options.get("task"))
    return task in ("regression", "real")  # a source has the second, canonical spelling


def _has_no_l1(fields: Mapping[str, Any]) -> bool:
    return not fields["protocol"].l1


def _is_logistic(fields: Mapping[str, Any]) -> bool:
    return bool(fields["protocol"].family == "logistic")


def _splits_at_random(fields: Mapping[str, Any]) -> bool:
    """Return whether private trees draw their splits. A plan without ``tight_noise`` is meant for earlier releases."""
    protocol = fields["protocol"]
    return bool(protocol.tight_noise and not protocol.ranges)


def _can_pool_scores(fields: Mapping[str, Any]) -> bool:
    """Return whether the sites evaluate, without noise, a learner that has scores and whose metrics are left open."""
    evaluation = get_protocol_facts(fields["protocol"]).evaluation
    if evaluation is None or not (evaluation.asks_parties or evaluation.n_held_out):
        return False

    # A bundle's model runs in another process, which returns only its metrics.
    learner = fields.get("learner")
    if fields.get("code") or not isinstance(learner, SupportsOutputScale):
        return False

    has_noise = uses_dp_sgd(fields["learner"]) or any(map(is_mechanism, stages(fields["aggregation"])))
    return get_learner_facts(learner).metrics is None and not has_noise


def _counts_rows_for_bins(fields: Mapping[str, Any]) -> bool:
    """Return whether the server chooses the trees' bins from exact counts."""
    protocol = fields["protocol"]
    return schema.display_name(type(protocol)) == "boosting" and protocol.record_level_dp is None


def _can_propose_trees(fields: Mapping[str, Any]) -> bool:
    """Return whether a plan's trees would otherwise be grown from exact histograms, and can do without them."""
    protocol = fields["protocol"]
    if protocol.record_level_dp is not None or protocol.apart or protocol.reveal_histograms:
        return False

    # The plan gives its learner the Cox loss only later.
    has_survival_times = "event" in fields["preparation"] or "event" in read_source_options(fields.get("data"))
    can_propose = get_protocol_facts(protocol).can_propose_trees
    return not has_survival_times and can_propose is not None and can_propose(fields["learner"])


def _proposes_trees(fields: Mapping[str, Any]) -> bool:
    protocol = fields["protocol"]
    return schema.display_name(type(protocol)) == "boosting" and protocol.propose_trees


def _splits_aligned_rows(fields: Mapping[str, Any]) -> bool:
    """Return whether a vertical protocol fits something on a part of the shared rows."""
    name = schema.display_name(type(fields["protocol"]))
    return get_protocol_facts(fields["protocol"]).vertical.test_fraction is not None or name in _FITS_ON_TRAINING_ROWS


def _has_own_split(fields: Mapping[str, Any]) -> bool:
    return fields["protocol"].split is not None


def _has_validation_rows(fields: Mapping[str, Any]) -> bool:
    return bool(fields["protocol"].validation_fraction)


def _should_refit(fields: Mapping[str, Any]) -> bool:
    """Return whether the plan holds out the latest rows, and nothing prevents a second training that includes them."""
    data = fields.get("data")
    split_by = str(fields["preparation"].get("split_by", read_source_options(data).get("split_by", "")))
    if not split_by.startswith("time") or (data is not None and not data.test):
        return False

    explain_no_refit = get_protocol_facts(fields["protocol"]).explain_no_refit
    if explain_no_refit is None or fields.get("code") or "learner" not in fields:
        return False
    return not explain_no_refit(fields["learner"], fields["aggregation"])


def _splits_mlps(fields: Mapping[str, Any]) -> bool:
    """Return whether a split network has only built-in MLPs, and no weight decay. Other models may be pretrained."""
    protocol = fields["protocol"]
    are_mlps = all(schema.display_name(type(model)) == "mlp" for model in (protocol.bottom, protocol.top))
    return are_mlps and not protocol.optimizer.weight_decay


def _may_add_epochs(fields: Mapping[str, Any]) -> bool:
    """Return whether a split network stops early, and has no noise on its embeddings that more epochs would average out."""
    protocol = fields["protocol"]
    return bool(protocol.validation_fraction and not protocol.noise_multiplier)


def _anneal(name: str, learning_rate: float, weight_decay: float = 0.0) -> dict[str, Any]:
    """Return an optimizer whose rate decays over the default 30 rounds, so that the last ones average out the noise."""
    schedule = {"name": "cosine", "total": 30, "floor": 0.02}
    return {"name": name, "learning_rate": learning_rate, "weight_decay": weight_decay, "schedule": schedule}


_MANY_PARTIES: Final = 100
_MIN_EVALUATING_CLIENTS: Final = 500
_WITH_ANY_OPTIMIZER: Final = (
    *("fedavg", "fedprox", "fedavgm", "fedadagrad", "fedadam", "fedyogi", "fedexp", "fedsam", "fedlc", "moon", "fedex"),
    *("ditto", "perfedavg", "fedper", "fedrep", "lg_fedavg", "fedbabu", "ifca", "afl", "term"),
    *("fedbuff", "hierarchical", "cyclic", "cross_site", "federaser", "d_psgd", "push_sum", "gosgd", "choco"),
)
"""The algorithms whose formulas do not assume that the local optimizer is SGD."""
_FITS_ON_TRAINING_ROWS: Final = ("feature_selection", "information_value", "joint_correlation")
_GOSSIP: Final = ("d_psgd", "exact_diffusion", "d2", "push_sum", "gosgd", "choco")
_EDITION_0_5: Final = Edition(
    preparation={"missing": AUTO, "standardize": AUTO},
    # One statistic needs far less than a training, and should leave a device's budget to those.
    budgets={"fleet_statistics": {"epsilon": 1.0, "delta": 1e-8}},
    components=(
        # Rounds and their participants. A quorum of two thirds is never one site of several, which a node refuses.
        # Boosting, queries and drivers already wait for every site.
        Default("protocol", ("fedavg", "fedsgd", "fedprox", "qfedavg", "scaffold", "fednova"), {"quorum": 0.66}),
        Default("protocol", ("fedavgm", "fedadagrad", "fedadam", "fedyogi"), {"quorum": 0.66}),
        # Thirty rounds of these algorithms' small or single steps would leave a model almost untrained.
        Default("protocol", _GOSSIP, {"steps": 10}, when=_reads_table),
        Default("protocol", ("pfedme",), {"local_learning_rate": 0.02}, when=_reads_table),
        # Queries, alone or in a study. Statisticians compare a median survival time with R's.
        Default("protocol", ("analysis",), {"query.median_method": "midpoint"}),
        Default("protocol", ("analysis",), {"query.analyses.*.median_method": "midpoint"}),
        # New nodes allow only the published scheme of homomorphic aggregation.
        Default("aggregation", ("encrypted_sum",), {"scheme": "paillier"}),
        # Fleets. An app of 0.4.0 scales its own inputs, which a prefix would do a second time.
        Default("protocol", ("fleet",), {"prefix": True}),
        # Without a proof of its norm, one device's faulty report can outweigh its whole cohort.
        Default("protocol", ("fleet", "fleet_statistics"), {"verify_norms": True}),
        # Evaluation
        Default("protocol", (), {"evaluation.compare.early_stopping": True}),
        Default("learner", ("boosted_trees", "xgboost", "lightgbm"), {"metrics": [AUTO]}, when=_is_evaluated),
        Default("learner", ("softmax", "linear", "mlp"), {"metrics": [AUTO]}, when=_evaluates_tables),
        # Contribution valuation. The scores of single rounds do not follow the worth of the data.
        Default("protocol", (), {"attribution.method": "retraining"}),
        # Boosted trees. Each level separates only one category of a column, so the trees are deep, and sampling the
        # features offsets their variance. Private trees split at random, and need larger leaves and steps.
        Default("learner", ("boosted_trees",), {"max_depth": 8, "colsample_bynode": 0.5}, is_private=False),
        Default("learner", ("boosted_trees",), {"max_depth": 4, "learning_rate": 0.3}, is_private=True),
        # Linear models and MLPs. The squared error has unbounded gradients, so the largest stable rate of SGD depends on
        # the table. Adam's steps are bounded. Other algorithms get SGD with the cautious rate of a linear regression,
        # unless the plan says that it classifies.
        Default("learner", ("linear", "mlp"), {"loss": "auto"}, when=_reads_table),
        Default("learner", ("mlp",), {"optimizer": {"name": "sgd", "learning_rate": 0.01}}, when=_reads_table),
        Default(
            "learner",
            ("linear", "mlp"),
            {"optimizer": {"name": "sgd", "learning_rate": 0.1}},
            when=_classifies_tables,
        ),
        Default("learner", ("softmax",), {"optimizer": _anneal("sgd", 0.1, 1e-3)}, when=_averages_tables),
        Default("learner", ("linear",), {"optimizer": _anneal("adam", 0.02, 1e-3)}, when=_averages_tables),
        Default("learner", ("mlp",), {"optimizer": _anneal("adam", 0.005, 0.02)}, when=_averages_tables),
        # One epoch makes a poor teacher or local model, and FedGKT trains whole networks from their initialization.
        Default("learner", ("softmax", "linear", "mlp"), {"epochs": 30}, is_private=False, when=_trains_once),
        Default("protocol", ("fedgkt",), {"distillation.optimizer": {"name": "adam", "learning_rate": 0.01}}),
        # Differential privacy. With d standardized columns, an example's gradient has a norm near sqrt(d), and a far
        # smaller clip norm would silence a rare class. Large batches divide the noise, and their few steps need a high rate.
        Default("privacy", (), {"unit": "example"}, when=_has_few_parties),
        Default("privacy", (), {"population": "all"}, when=_samples_clients),
        Default(
            "learner",
            ("linear", "softmax", "mlp"),
            {"batch_size": 256, "dp_sgd": {"max_grad_norm": 4.0}, "optimizer": _anneal("sgd", 0.5)},
            is_private=True,
            when=_protects_rows,
        ),
        # The squared error has four times the largest curvature of the cross-entropy.
        Default("learner", ("linear", "mlp"), {"optimizer": _anneal("sgd", 0.125)}, True, _regresses_privately),
    ),
)
"""It is released, so its values never change."""
_EDITION_0_6: Final = Edition(
    preparation={**_EDITION_0_5.preparation},
    budgets={**_EDITION_0_5.budgets},
    require_same_classes=True,
    compares_without_dp=True,
    pins_checkpoints=True,
    rehearses_sandbox=True,
    components=(
        *_EDITION_0_5.components,
        # Apps keep their model unless the devices' metrics show that the new one is no worse.
        Default("protocol", ("fleet",), {"release": "if_not_worse"}),
        # The rows that 0.6 adds follow here, so that they override those of 0.5.
        # Without a setup, a private plan needs a range or the categories of every column, written by hand.
        Default("privacy", (), {"setup_share": 0.15}, when=_learns_codebook),
        # Without an evaluation, the submitter of a private run learns nothing of its model. This share raises the
        # training's noise by about 12%.
        Default("privacy", (), {"evaluation_share": 0.2}, when=_evaluates_privately),
        # The task chooses the loss, so that a vertical plan can change its model by the protocol's name alone.
        Default("protocol", ("secureboost",), {"trees.loss": "squared_error"}, when=_has_numeric_guest),
        Default("protocol", ("mpc_regression",), {"family": "linear"}, when=_has_numeric_guest),
        # Without a penalty, a rare category whose rows all have one label gets an infinite coefficient.
        Default("protocol", ("mpc_regression",), {"ridge": 1.0}, when=_has_no_l1, unless="l2"),
        Default("protocol", ("mpc_regression",), {"infer_classes": True}, when=_is_logistic, unless="classes"),
        # The zCDP bound adds about 30% more noise than an epsilon of 1 needs.
        Default("protocol", ("boosting", "analysis"), {"tight_noise": True}, when=_adds_own_noise),
        # Where an outcome is rare or few features are useful, most random splits would fit only noise.
        Default("protocol", ("boosting",), {"guided_splits": True}, is_private=True, when=_splits_at_random),
        # These learners keep their default metrics, which support sample weights, token sequences and custom losses.
        Default("protocol", (), {"evaluation.pool_scores": True}, is_private=False, when=_can_pool_scores),
        # No number of trees suits every table, so SecureBoost stops on validation rows. The loss on a few hundred of
        # them is noisy, which calls for patience.
        Default(
            "protocol",
            ("secureboost",),
            {"trees.rounds": 200, "trees.validation_fraction": 0.1, "trees.patience": 20},
        ),
        # The guest decrypts a sum for every leaf and bin, and each of them tells it something about a host's rows.
        Default("protocol", ("secureboost",), {"trees.max_depth": 4, "trees.max_bins": 32}),
        # Narrow bins do not improve the trees of a small table, and show the server its values more exactly.
        Default(
            "learner",
            ("boosted_trees",),
            {"adaptive_bins": True},
            is_private=False,
            when=_counts_rows_for_bins,
            unless="max_bins",
        ),
        # Without a penalty and early stopping, a split network overfits a small table until a constant is better.
        Default("protocol", ("split_learning",), {"validation_fraction": 0.2}),
        Default("protocol", ("split_learning",), {"epochs": 50}, when=_may_add_epochs),
        Default("protocol", ("split_learning",), {"ridge": 10.0, "compress_outliers": True}, when=_splits_mlps),
        # At a constant rate, noisy gradients move the weights so far in a large table's epochs that their average gets
        # worse. The decay counts steps, so a small table keeps the high rate that it needs.
        Default(
            "protocol",
            ("split_learning",),
            {
                "optimizer": {
                    "name": "adam",
                    "learning_rate": 0.01,
                    "schedule": {"name": "cosine", "total": 2000, "floor": 0.1, "over": "steps"},
                }
            },
            when=_splits_mlps,
        ),
        # A wider bottom model fits tables better, and sends embeddings of the same size.
        Default("protocol", ("split_learning",), {"bottom": {"name": "mlp", "hidden": [64], "loss": "mse"}}),
        # The noise must cover every report that a device may send, so it is least if each device reports once.
        Default("protocol", ("fleet",), {"min_separation": SameAs("rounds")}, when=_protects_devices),
    ),
)
"""It is released, so its values never change."""
_EDITION_0_7: Final = _EDITION_0_6._replace(
    # If its position decided whether a row is held out, next month's test rows would include rows that have trained.
    horizontal_preparation={"split_key": AUTO},
    # A finding may lie at the edge of an image, and a report has its conclusion last.
    embed_whole=True,
    components=(
        *_EDITION_0_6.components,
        Default("protocol", (), {"align.split_key": AUTO}, when=_splits_aligned_rows),
        # A bank has several loans for one customer.
        Default("protocol", (), {"align.duplicates": "guest"}, when=_splits_aligned_rows),
        Default("protocol", ("psi",), {"split_key": AUTO}, when=_has_own_split),
        # A validation set with a few events has its lowest loss at almost any round, and often at a useless early one.
        Default(
            "protocol",
            ("secureboost",),
            {"trees.validation_fraction": 0.2, "trees.prefer_larger": True},
        ),
        Default("protocol", ("split_learning",), {"prefer_larger": True}, when=_has_validation_rows),
        # A model that has never seen the latest rows is out of date when it is delivered.
        Default("protocol", ("boosting", "fedavg"), {"refit": True}, is_private=False, when=_should_refit),
        # The histograms of a tree's nodes show single people to the server.
        Default("protocol", ("boosting",), {"propose_trees": True}, is_private=False, when=_can_propose_trees),
        # A round adds several trees. One site's rows support smaller trees than those of all sites would.
        Default("protocol", ("boosting",), {"rounds": 64}, when=_proposes_trees),
        Default(
            "learner",
            ("boosted_trees",),
            {"min_samples_leaf": 10, "learning_rate": 0.3},
            when=_proposes_trees,
        ),
    ),
)

FIRST_EDITION: Final = "0.5"
"""The edition that every release with editions knows."""
EDITIONS: Final[Mapping[str, Edition]] = {"0.5": _EDITION_0_5, "0.6": _EDITION_0_6, "0.7": _EDITION_0_7}


def apply_edition(name: str, fields: Mapping[str, Any], document: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the fields of a plan that an edition changes.

    Args:
        name: the edition.
        fields: the arguments of :class:`~hansa.plan.Plan`.
        document: the plan file's tables, whose settings always win. An object does not record which arguments it was
            given, so without a file, a setting wins if it differs from its class's default.

    Raises:
        PlanError: the edition is unknown.
    """
    if name not in EDITIONS:
        known = " or ".join(f'"{edition}"' for edition in EDITIONS)
        raise PlanError([f'defaults must be {known}, not {name!r}; write "{LATEST_EDITION}" in a new plan'])

    edition = EDITIONS[name]
    is_private = fields.get("privacy") is not None
    protocol = fields.get("protocol")

    preparation = dict(edition.preparation)
    if prepares_examples(fields["protocol"]) and may_read_table(fields.get("data")):
        preparation |= edition.horizontal_preparation
    changes: dict[str, Any] = {"preparation": {**preparation, **fields.get("preparation", {})}}

    is_stated = document is not None and "require_same_classes" in fields
    if edition.require_same_classes and not is_stated and prepares_examples(fields["protocol"]):
        changes["require_same_classes"] = True

    if edition.embed_whole and fields.get("embeddings") and fields.get("embed_whole") is None:
        changes["embed_whole"] = True

    if edition.rehearses_sandbox:
        changes["rehearses_sandbox"] = True

    # An empty table leaves the models to each site. A fleet's model is exported, so no other machine loads its base.
    declines_pinning = document is not None and document.get("checkpoints") == {}
    if (
        edition.pins_checkpoints
        and not declines_pinning
        and not get_protocol_facts(fields["protocol"]).fleet.population
    ):
        changes["checkpoints"] = add_implied(fields)

    budget = edition.budgets.get(schema.display_name(type(protocol)))
    if budget is not None and not is_private and get_protocol_facts(fields["protocol"]).fleet.uses_dp:
        aggregation = fields.get("aggregation")
        if aggregation is None or not any(map(is_mechanism, stages(aggregation))):
            changes["privacy"] = schema.read(registry.find("budgets", "privacy"), budget, "privacy", _raise_mistake)

    for default in edition.components:
        original = fields.get(default.part)
        if original is None or default.is_private not in (None, is_private):
            continue
        if not any(_is_named(default, component) for component in stages(original)):
            continue
        if not default.when({**fields, **changes}):
            continue

        current = changes.get(default.part, original)
        if default.part == "aggregation":
            tables = stages(original) if document is None else document.get("aggregation", [])
            changes[default.part] = _fill_stages(current, default, tables)
        else:
            given = original if document is None else document[default.part]
            changes[default.part] = _fill_values(current, default, given)

    return changes


def _is_named(default: Default, component: Any) -> bool:
    return not default.names or schema.display_name(type(component)) in default.names


def _fill_stages(aggregation: Any, default: Default, tables: Sequence[Any]) -> Any:
    """Return an aggregation with a row's values in the stages that it names; ``tables`` are the stages as given."""
    parts = stages(aggregation)
    # A file has no table for a stage that is implied, and such stages come first.
    tables = [None] * (len(parts) - len(tables)) + list(tables)

    filled = [
        _fill_values(part, default, table) if _is_named(default, part) else part
        for part, table in zip(parts, tables, strict=True)
    ]
    return compose(filled) if len(filled) > 1 else filled[0]


def _fill_values(component: Any, default: Default, given: Any) -> Any:
    if default.unless:
        _, is_given = _read_given(component, default.unless, given)
        if is_given:
            return component

    for path, value in default.values.items():
        component = _fill(component, path, value, given)
    return component


def _fill(component: Any, path: str, value: Any, given: Any) -> Any:
    """Return a component with a value at a dotted path, unless ``given``, its table or original object, sets that."""
    setting, _, inner_path = path.partition(".")
    if setting == "*" and isinstance(component, Mapping):
        return {key: _fill(entry, inner_path, value, (given or {}).get(key)) for key, entry in component.items()}

    name = renames_of(type(component)).former(setting)
    settings = component.__dataclass_fields__ if is_dataclass(component) else {}
    if name not in settings:
        return component

    given_value, is_given = _read_given(component, setting, given)
    if inner_path:
        inner = getattr(component, name)
        filled = _fill(inner, inner_path, value, given_value)
        return component if filled is inner else replace(component, **{name: filled})
    if is_given:
        return component

    if isinstance(value, SameAs):
        value = getattr(component, value.setting)

    hint = schema.resolve_hints(component.__class__)[name]
    return replace(component, **{name: schema.read(hint, value, setting, _raise_mistake)})


def _read_given(component: Any, setting: str, given: Any) -> tuple[Any, bool]:
    """Return a setting's value in ``given``, the component's table or original object, and whether the plan sets it."""
    name = renames_of(type(component)).former(setting)
    if isinstance(given, Mapping):
        value = given.get(setting, given.get(name))
        return value, value is not None

    if isinstance(given, type(component)):
        field = component.__dataclass_fields__[name]
        value = getattr(given, name)
        if MARKED in field.metadata:
            return value, not isinstance(value, UnstatedInt)
        return value, value != (field.default_factory() if callable(field.default_factory) else field.default)

    return None, False  # the file only names the component, or leaves it out


def _raise_mistake(place: str, message: str) -> None:
    raise PlanError([f"[defaults] {place}: {message}; set it in the plan"])
