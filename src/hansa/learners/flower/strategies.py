"""Flower's built-in strategies as a plan's protocol, aggregation stages and learner settings.

Both generations are covered: ``flwr.serverapp.strategy`` and the older ``flwr.server.strategy``. Every difference from
Flower's result becomes a note.

:func:`map_strategy` starts from the :class:`Tables` of FedAvg. The strategy's function in ``_MAPPERS`` then changes
them in place, and so do those for a DP wrapper and for SecAgg, in this order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

import msgspec

from hansa.core.model.roles import TensorRole
from hansa.errors import ConfigError

_DEFAULT_TIMEOUT: Final = 3600.0
_SECAGG_CLIP_NORM: Final = 100.0
_NO_CLIPPING: Final = 1e30
"""A clipping norm that no update reaches."""
_KEY_SETTINGS: Final = (
    ("arrays_key", "arrayrecord_key", "arrays"),
    ("config_key", "configrecord_key", "config"),
    ("weight_key", "weighted_by_key", "num-examples"),
    ("loss_key", "train_loss_key", "train_loss"),
)
"""The settings that name a key of Flower's messages: the learner's name for each, the strategy's, and the default."""

_REPLACEMENTS: Final[Mapping[tuple[str, ...], str]] = {
    ("aggregate_train", "aggregate_fit"): (
        "write an aggregation stage, or a Synchronous protocol for a server optimizer (docs/extend.md); checkpoints,"
        " the best model and tracking are built in"
    ),
    ("configure_train", "configure_fit"): "set train_schedule in [learner], and sampling in [protocol]",
    ("configure_evaluate",): "set evaluate_schedule in [learner], and evaluation in [protocol]",
    ("aggregate_evaluate", "evaluate"): "read the metrics from the run, or evaluate run.model() afterwards",
    ("start",): "set stop in [protocol] for early stopping; for another loop, write a protocol (docs/extend.md)",
}
"""What to write in Hansa in place of each method that a custom strategy overrides."""
_CALLBACK_NOTES: Final[Mapping[str, str]] = {
    "evaluate_fn": "evaluate_fn does not run, because the hub runs no app code; apply it to run.model() afterwards",
    "accountant": "the accountant is not imported; for a budget, replace the stages by a [privacy] table",
    **dict.fromkeys(
        (
            "train_metrics_aggr_fn",
            "evaluate_metrics_aggr_fn",
            "fit_metrics_aggregation_fn",
            "evaluate_metrics_aggregation_fn",
        ),
        "the metrics aggregation functions do not run; each metric is averaged, weighted by examples",
    ),
    **dict.fromkeys(("selection_rule", "first_aggregation_rule"), "Bulyan selects with Krum, not with the app's rule"),
}
"""The note for each attribute of a strategy that holds the user's code."""


class Strategy(msgspec.Struct, frozen=True):
    """A strategy object, as :mod:`~hansa.learners.flower.probe` describes it.

    Args:
        name: its class.
        base: the nearest of Flower's own classes from which it derives.
        overrides: the methods of ``base`` that the user's subclasses override.
        settings: its attributes that are numbers or strings.
        callbacks: the names of its attributes that hold the user's code.
        inner: the strategy that it wraps, if any.
    """

    name: str
    base: str
    overrides: list[str]
    settings: dict[str, Any]
    callbacks: list[str]
    inner: Strategy | None

    def get(self, *names: str) -> Any:
        """Return the setting with one of these names, which differ between Flower's two APIs."""
        return next(self.settings[name] for name in names if name in self.settings)


class Start(msgspec.Struct, frozen=True):
    """The arguments with which a ``ServerApp`` starts its strategy.

    Args:
        strategy: the outermost strategy, which may be a wrapper.
        legacy: whether the app uses the older ``flwr.server`` API.
        rounds, timeout: the number of rounds, and the seconds that each may take.
        train_configs, evaluate_configs: the config of each round in the older API; otherwise a single one for all.
        names, roles: the names of the model's arrays, and their roles if a torch module declares them.
        mods: the names of the ``ClientApp``'s mods.
        custom: the names of the app's own server components.
        evaluates_centrally: whether the strategy is started with an ``evaluate_fn``.
        secagg_max_weight: the ``max_weight`` of the app's SecAgg workflow; None without one.
    """

    strategy: Strategy
    legacy: bool
    rounds: int
    timeout: float | None
    train_configs: list[dict[str, Any]]
    evaluate_configs: list[dict[str, Any]]
    names: list[str]
    roles: dict[str, TensorRole] | None
    mods: list[str]
    custom: list[str] = []
    evaluates_centrally: bool = False
    secagg_max_weight: float | None = None

    @property
    def core(self) -> Strategy:
        """The strategy inside any wrappers."""
        strategy = self.strategy
        while strategy.inner is not None:
            strategy = strategy.inner
        return strategy

    @property
    def has_statistics(self) -> bool:
        """Whether any of the model's arrays is known to be a running statistic."""
        return "statistic" in (self.roles or {}).values()


@final
@dataclass
class Tables:
    """A plan's tables under construction, and the notes on how it differs from the Flower app."""

    protocol: dict[str, Any]
    learner: dict[str, Any]
    stages: list[dict[str, Any]] = field(default_factory=lambda: [{"name": "mean"}])
    notes: list[str] = field(default_factory=list)

    @property
    def is_plain_mean(self) -> bool:
        """Whether the aggregation is still the mean with which the tables start."""
        return self.stages == [{"name": "mean"}]

    def add_train_config(self, key: str, value: float) -> None:
        """Add an entry that Flower's strategy puts into each train message."""
        self.learner["train_config"] = self.learner.get("train_config", {}) | {key: value}


def map_strategy(start: Start, parties: int, ignore_overrides: bool) -> Tables:
    """Return the tables that reproduce a strategy with this many parties.

    Raises:
        ConfigError: the strategy is custom or has no equivalent; the message says what to write instead.
    """
    strategy = start.core
    wrapper = None if start.strategy is strategy else start.strategy
    notes = _check_built_in(strategy, ignore_overrides)
    if wrapper is not None:
        notes += _check_built_in(wrapper, ignore_overrides)
    _require_supported(start, wrapper)

    tables = Tables(_map_rounds(start, parties), _map_configs(start), notes=notes)
    _MAPPERS[strategy.base](start, tables)
    if wrapper is not None:
        _map_dp(start, tables)
    if start.secagg_max_weight is not None:
        _map_secagg(start.secagg_max_weight, tables)

    tables.notes += _list_app_notes(start)
    return tables


def _require_supported(start: Start, wrapper: Strategy | None) -> None:
    """Check that the app has no server components of its own, and a known strategy inside at most one known wrapper."""
    strategy = start.core
    if start.custom:
        raise ConfigError(
            f"the ServerApp uses its own {' and '.join(start.custom)}, which Hansa cannot run; remove it and import"
            " again, then set sampling in [protocol] or write a protocol (docs/extend.md)"
        )
    if strategy.base not in _MAPPERS:
        raise _make_unsupported_error(strategy)
    if wrapper is not None and (wrapper.base not in _WRAPPERS or wrapper.inner is not strategy):
        raise _make_unsupported_error(wrapper)


def _list_app_notes(start: Start) -> list[str]:
    """Return the notes on the app's central evaluation, its mods and its model's running statistics."""
    notes = []
    if start.evaluates_centrally:
        notes.append(_CALLBACK_NOTES["evaluate_fn"])
    for mod in start.mods:
        if mod.startswith("secagg"):
            notes.append(
                f"remove {mod} from the ClientApp: it expects Flower's SecAgg messages, and secure_sum replaces it"
            )

    base = start.core.base
    if start.has_statistics and base not in _IGNORES_ROLES:
        notes.append(f"Flower's {base} treats running statistics as weights; Hansa aggregates them separately")
    return notes


def _check_built_in(strategy: Strategy, ignore_overrides: bool) -> list[str]:
    """Return notes on the user's code in a strategy, which does not run.

    Raises:
        ConfigError: the strategy overrides methods, and cannot be imported without them or was not asked to be.
    """
    notes = [_CALLBACK_NOTES[name] for name in strategy.callbacks if name in _CALLBACK_NOTES]
    has_equivalent = strategy.base in _MAPPERS or strategy.base in _WRAPPERS
    if not strategy.overrides:
        return notes
    if ignore_overrides and has_equivalent:
        return [*notes, f"{strategy.name} runs as {strategy.base}, without its {', '.join(strategy.overrides)}"]

    lines = []
    for name in strategy.overrides:
        lines += [f"\n  {name}: {advice}" for names, advice in _REPLACEMENTS.items() if name in names]
    if has_equivalent:
        remedy = f"Import it as {strategy.base} with --ignore-overrides"
    else:
        remedy = "Start FedAvg in its place and import again"

    raise ConfigError(
        f"the strategy {strategy.name} is custom: it overrides {', '.join(strategy.overrides)}. The ClientApp can stay"
        f" unchanged. {remedy}, then replace its methods:{''.join(lines)}"
    )


def _make_unsupported_error(strategy: Strategy) -> ConfigError:
    if strategy.base.startswith("FedXgb"):
        advice = "use the protocol boosting with the XGBoost learner (docs/migrate.md)"
    elif strategy.base.startswith("DPFedAvg"):
        advice = "import the strategy that it wraps, then add a [privacy] table"
    else:
        advice = "import the app with FedAvg, then choose from 'hansa list protocols' or write one (docs/extend.md)"
    return ConfigError(f"the strategy {strategy.name} has no equivalent for a ClientApp; {advice}")


def _map_rounds(start: Start, parties: int) -> dict[str, Any]:
    """Return the ``[protocol]`` table of FedAvg, with the strategy's sampling, quorum and evaluation."""
    strategy = start.core
    train_fraction = strategy.get("fraction_train", "fraction_fit")
    evaluate_fraction = strategy.get("fraction_evaluate")
    if not train_fraction and not start.legacy:
        raise ConfigError("the strategy has fraction_train = 0 and trains nothing; use the protocol cross_site")

    cohort = max(int(parties * train_fraction), strategy.get("min_train_nodes", "min_fit_clients"))
    evaluators = max(int(parties * evaluate_fraction), strategy.get("min_evaluate_nodes", "min_evaluate_clients"))
    if cohort > parties:
        raise ConfigError(f"the strategy trains on at least {cohort} nodes, but there are {parties}; raise --parties")

    protocol = {
        "name": "fedavg",
        "rounds": start.rounds,
        "cohort": cohort,
        "deadline": float(start.timeout or _DEFAULT_TIMEOUT),
    }

    # A quorum of 0 stands for a strategy that accepts any number of failures, and leaves the protocol's default.
    default_quorum = 0 if strategy.settings.get("accept_failures", True) else 1
    quorum = strategy.settings.get("completion_rate_fit", default_quorum)
    if quorum:
        protocol["quorum"] = float(quorum)

    # `every` = 0 switches off the evaluation on a central test set. Flower's clients evaluate after every round.
    if evaluate_fraction:
        protocol["evaluation"] = {"every": 0, "parties": evaluators, "parties_every": 1}
    else:
        protocol["evaluation"] = {"every": 0, "parties": 0}
    return protocol


def _map_configs(start: Start) -> dict[str, Any]:
    """Return the learner's settings: each config entry becomes a constant, a key that holds the round, or a schedule."""
    learner: dict[str, Any] = {}
    round_keys = [] if start.legacy else ["server-round"]
    for kind, configs in (("train", start.train_configs), ("evaluate", start.evaluate_configs)):
        keys = dict.fromkeys(key for config in configs for key in config)
        for key in keys:
            if any(key not in config for config in configs):
                raise ConfigError(f"the {kind} config has {key!r} in only some rounds; give it a value in every round")

            values = [config[key] for config in configs]
            if all(value == values[0] for value in values):
                learner.setdefault(f"{kind}_config", {})[key] = values[0]
            elif _counts_rounds(values):
                round_keys.append(key)
            else:
                learner.setdefault(f"{kind}_schedule", {})[key] = values

    # Settings that have the learner's defaults are left out of the plan.
    if round_keys != ["server-round"]:
        learner["round_keys"] = list(dict.fromkeys(round_keys))
    for setting, flower_setting, default in _KEY_SETTINGS:
        value = start.core.settings.get(flower_setting, default)
        if value != default:
            learner[setting] = value

    return learner


def _counts_rounds(values: list[Any]) -> bool:
    """Return whether the values are the integers 1, 2, 3 and so on. By their repr, 1.0 and True are not."""
    return all(repr(value) == repr(round) for round, value in enumerate(values, 1))


def _map_fedavg(start: Start, tables: Tables) -> None:
    """Change nothing: the tables start as those of FedAvg."""


def _map_fedavgm(start: Start, tables: Tables) -> None:
    learning_rate = start.core.get("server_learning_rate")
    momentum = start.core.get("server_momentum")
    tables.protocol |= {"name": "fedavgm", "server_learning_rate": float(learning_rate), "momentum": float(momentum)}


def _map_fedopt(start: Start, tables: Tables) -> None:
    strategy = start.core
    names = ("tau",) if strategy.base == "FedAdagrad" else ("beta_1", "beta_2", "tau")
    tables.protocol |= {"name": strategy.base.lower(), "server_learning_rate": float(strategy.get("eta"))}
    tables.protocol |= {name: float(strategy.get(name)) for name in names} | {"variant": "flower"}


def _map_fedprox(start: Start, tables: Tables) -> None:
    # The app adds the proximal term itself, so Hansa's FedProx would add it twice.
    tables.add_train_config("proximal_mu" if start.legacy else "proximal-mu", start.core.get("proximal_mu"))


def _map_qfedavg(start: Start, tables: Tables) -> None:
    q = start.core.get("q", "q_param")
    learning_rate = start.core.get("client_learning_rate", "learning_rate")
    tables.protocol |= {"name": "qfedavg", "q": float(q), "client_learning_rate": float(learning_rate)}

    if start.legacy:
        tables.notes.append(
            "the older QFedAvg gives all clients the loss of evaluate_fn; here fit must report each client's own, as"
            " the metric train_loss"
        )


def _map_median(start: Start, tables: Tables) -> None:
    tables.stages = [{"name": "median"}]


def _map_trimmed_mean(start: Start, tables: Tables) -> None:
    # Flower rounds the trimmed fraction down and Hansa rounds it up, so the plan states a count.
    count = int(start.core.get("beta") * tables.protocol["cohort"])
    if count:
        tables.stages = [{"name": "trimmed_mean", "byzantine": count}]
    else:
        tables.stages = [{"name": "mean", "weights": "uniform"}]


def _map_krum(start: Start, tables: Tables) -> None:
    strategy = start.core
    cohort = tables.protocol["cohort"]
    byzantine = strategy.get("num_malicious_nodes", "num_malicious_clients")
    if not byzantine:
        raise ConfigError(f"{strategy.name} is set to tolerate 0 malicious nodes; set at least 1, or use FedAvg")

    # The number of updates that Krum keeps has a different name in each API.
    selected = strategy.settings.get("num_nodes_to_select", strategy.settings.get("num_clients_to_keep", 0))
    if strategy.base == "Bulyan":
        name = "bulyan"
    elif selected > 1:
        name = "multi_krum"
    else:
        name = "krum"

    tables.stages = [{"name": name, "byzantine": byzantine}]
    tables.protocol["quorum"] = 1.0

    if name == "multi_krum":
        tables.notes.append(
            f"multi_krum averages the best n - f = {cohort - byzantine} updates uniformly; Flower averages the best"
            f" {selected}, weighted by examples"
        )
    if name == "bulyan":
        tables.notes.append("bulyan selects by iterated Krum, as the paper does; Flower's may select other updates")


def _map_dp(start: Start, tables: Tables) -> None:
    """Replace the mean by the clipping, uniform mean and Gaussian noise of one of Flower's DP wrappers."""
    wrapper = start.strategy
    cohort = tables.protocol["cohort"]
    if not tables.is_plain_mean:
        raise ConfigError(
            f"{wrapper.name} around {start.core.name} has no DP guarantee; wrap FedAvg or a FedOpt strategy"
        )

    noise_multiplier = _get_total_noise_multiplier(wrapper)
    tables.stages = [_make_clip_stage(wrapper), {"name": "mean", "weights": "uniform"}]
    if noise_multiplier:
        tables.stages.append({"name": "gaussian", "noise_multiplier": noise_multiplier})

    # The app's clipping mod needs this key, but only Hansa's stage knows an adaptive norm, so that stage clips instead.
    if "ClientSide" in wrapper.base:
        tables.add_train_config("clipping_norm", _NO_CLIPPING)

    tables.notes.append(
        "under DP, parties are weighted uniformly: Flower's weights by examples break the sensitivity bound"
    )
    if wrapper.get("num_sampled_clients") != cohort:
        tables.notes.append(f"the noise is scaled to the cohort of {cohort}, not to num_sampled_clients")

    if noise_multiplier and start.has_statistics:
        tables.learner["buffers"] = "local"
        tables.notes.append("running statistics stay with each party, because noise could make a variance negative")


def _make_clip_stage(wrapper: Strategy) -> dict[str, Any]:
    """Return the table of the stage that clips as a DP wrapper does, to a fixed or an adaptive norm."""
    clip_norm = float(wrapper.get("clipping_norm"))
    if "Adaptive" not in wrapper.base:
        return {"name": "clip", "clip_norm": clip_norm}
    return {
        "name": "adaptive_clip",
        "initial_bound": clip_norm,
        "quantile": wrapper.get("target_clipped_quantile"),
        "learning_rate": wrapper.get("clip_norm_lr"),
    }


def _get_total_noise_multiplier(wrapper: Strategy) -> float:
    """Return the noise multiplier z of a DP wrapper's whole release.

    With adaptive clipping, Flower stores only the updates' multiplier z_delta. The count of clipped updates has noise
    of deviation sigma_b, and z^-2 = z_delta^-2 + (2 sigma_b)^-2 (Andrew et al., "Differentially Private Learning with
    Adaptive Clipping", NeurIPS 2021, theorem 1).
    """
    z_delta = float(wrapper.get("noise_multiplier"))
    if "Adaptive" not in wrapper.base or not z_delta:
        return z_delta

    sigma_b = wrapper.get("clipped_count_stddev")
    z: float = (z_delta**-2 + (2 * sigma_b) ** -2) ** -0.5
    return round(z, 9)


def _map_secagg(max_weight: float, tables: Tables) -> None:
    """Replace the mean by the clipping and secure sum that correspond to Flower's SecAgg workflow."""
    if not tables.is_plain_mean:
        raise ConfigError(
            "the app combines SecAgg with a robust strategy or a DP wrapper; import it with FedAvg, then add"
            " secure_groups or a [privacy] table"
        )

    secure_sum = {"name": "secure_sum", "weights": "examples", "max_weight": float(max_weight)}
    tables.stages = [{"name": "clip", "clip_norm": _SECAGG_CLIP_NORM}, secure_sum]
    tables.notes.append(
        f"secure_sum clips the L2 norm of updates, not each weight; check the bound {_SECAGG_CLIP_NORM}"
    )


_MAPPERS: Final[Mapping[str, Callable[[Start, Tables], None]]] = {
    **dict.fromkeys(("FedAvg", "FaultTolerantFedAvg"), _map_fedavg),
    **dict.fromkeys(("FedAdam", "FedYogi", "FedAdagrad"), _map_fedopt),
    **dict.fromkeys(("Krum", "MultiKrum", "Bulyan"), _map_krum),
    "FedAvgM": _map_fedavgm,
    "FedProx": _map_fedprox,
    "QFedAvg": _map_qfedavg,
    "FedMedian": _map_median,
    "FedTrimmedAvg": _map_trimmed_mean,
}
_IGNORES_ROLES: Final = frozenset({"FedAvg", "FaultTolerantFedAvg", "FedProx", "FedMedian"})
"""The strategies whose result does not depend on which arrays are running statistics."""
_WRAPPERS: Final = frozenset(
    f"DifferentialPrivacy{side}Side{kind}Clipping" for side in ("Server", "Client") for kind in ("Fixed", "Adaptive")
)
"""Flower's four DP strategies, each of which wraps another strategy."""
