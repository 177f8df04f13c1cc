"""The :class:`Flower` learner, which trains and evaluates by sending messages to a Flower ``ClientApp``.

Each call converts the model to the app's named arrays, builds a ``Request``, and checks the app's ``Reply``. The app
runs either in Hansa's process or, if the learner has a ``program`` or a code bundle, in one subprocess per party.

Between calls, the app's ``context.state`` is kept in the party's *site*, its private folder for the run; see
:mod:`~hansa.learners.flower.state`.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import logging
import math
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal, final

import numpy as np
from msgspec.structs import replace

from hansa._installation import describe_machine
from hansa.client.flower import serve
from hansa.client.flower_app import (
    CONTENT,
    ClientAppError,
    Reply,
    Request,
    call_app,
    escape_metric,
    is_script,
    seed_globals,
)
from hansa.client.flower_models import read_arrays, read_roles
from hansa.client.flower_versions import require_version
from hansa.config import registry
from hansa.config.bundles.format import Bundle, Code
from hansa.config.programs import read_program
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities, Feature, LearnerFacts, check_work
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, Metrics, fit_sequentially
from hansa.core.model.roles import TensorRole, TensorSpec, check_roles, has_local_tensors
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, RunError
from hansa.learners.flower.project import DEFAULT_TIMEOUT, PROGRAM, import_project
from hansa.learners.flower.signature import pack_arrays, read_signature, unpack_arrays
from hansa.learners.flower.state import StateFolders, open_state
from hansa.learners.script.bundle_code import attach_code, find_launcher, importing, require_provided
from hansa.learners.script.process import Answer, Fault, ScriptProcess, stop_processes
from hansa.plan import Plan

_log = logging.getLogger(__name__)


@final
@dataclass(frozen=True, kw_only=True)
class Flower:
    """Train with an unchanged Flower ``ClientApp``: the Message API, or a ``client_fn`` with a ``NumPyClient``.

    >>> learner = Flower(app="my_app.client_app:app", initial=lambda: [np.zeros(3)], train_config={"lr": 0.1})
    >>> learner.init(Key.root(0), LocalData.empty())
    <Params: 0 (3,)>

    No SuperLink or SuperNode runs. The app reads its own data, and ``context.node_config`` holds the options of the
    party's data binding; a simulation adds ``partition-id`` and ``num-partitions``. ``context.state`` stays with the
    party after every message, and through a crash. Counters, such as integer arrays, stay with the party too. Metrics are
    reported without the prefixes ``train_`` and ``eval_``, and a list as ``name_0``, ``name_1`` and so on. The party logs a
    warning for any part of a reply that is discarded.

    ``context.run_id`` is new for each run and survives a resume, and ``context.node_id`` is derived from the party's
    name. If an evaluation belongs to no round of the client, as in a hierarchy, its changes to the state are discarded
    with a warning.

    A simulation seeds the global generators before each call. A node does not, because the seed is public and the app
    may draw DP noise from them.

    Args:
        app: the ``ClientApp`` or its ``"package.module:name"``, to run in Hansa's process; in a plan with ``code``,
            through each node's launcher. Under :class:`~hansa.driver.FlowerServer`, it can be the path of a script in
            that code, which calls ``start_simulation``, ``run_simulation`` or ``start_client``.
        program: instead of ``app``, the name of a ``[programs.NAME]`` table that runs it in its own environment.
        args: the script's arguments, in which ``{NAME}`` stands for an entry of the node config.
        shares_process: whether a simulation runs all parties in one process of the program, as Flower's does. Their
            modules' global variables are then shared too.
        initial: a function without arguments, or its name, that returns the initial model as a torch module,
            ``state_dict``, ``ArrayRecord`` or list of arrays. None takes the model from ``[inputs] model``, and the
            hub then needs neither flwr nor the app.
        run_config: ``context.run_config``.
        train_config, evaluate_config: the config of each message.
        train_schedule, evaluate_schedule: config entries with one value per round; the last one repeats.
        round_keys: the config keys that receive the round.
        roles: tensor roles by name or pattern, such as ``{"*.running_*": "statistic"}``. They override those of the
            torch module that ``initial`` returns, or of the model file. Without any, a float array is trainable.
        buffers: ``"local"`` keeps the running statistics with each party, as client-level DP requires.
        arrays_key, config_key, weight_key: the strategy's ``arrayrecord_key``, ``configrecord_key`` and
            ``weighted_by_key``.
        loss_key: the training metric that is reported as ``loss``.
        skip_secagg_mod: bypass the app's ``secaggplus_mod`` or ``secagg_mod``. The plan must then aggregate securely.
        converted_run_config: the entries of the run config that the ``ServerApp`` read when it was converted to this plan.
            A run warns if ``run_config`` differs from them, because only the ``ClientApp`` would see the change.

    Raises:
        ConfigError: a setting is invalid.
    """

    app: Any = None
    program: str = ""
    args: tuple[str, ...] = ()
    shares_process: bool = False
    initial: Any = None
    run_config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    train_config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    evaluate_config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    train_schedule: Mapping[str, tuple[Any, ...]] = field(default_factory=dict, hash=False)
    evaluate_schedule: Mapping[str, tuple[Any, ...]] = field(default_factory=dict, hash=False)
    round_keys: tuple[str, ...] = ("server-round",)
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    buffers: Literal["average", "local"] = "average"
    arrays_key: str = "arrays"
    config_key: str = "config"
    weight_key: str = "num-examples"
    loss_key: str = "train_loss"
    skip_secagg_mod: bool = False
    converted_run_config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    code: Code | None = field(default=None, init=False, repr=False, compare=False)
    _processes: dict[Path, ScriptProcess] = field(default_factory=dict, init=False, repr=False, compare=False)
    _raw_metrics: bool = field(default=False, init=False, repr=False, compare=False)
    _warnings: set[str] = field(default_factory=set, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "program", "args", "shares_process", "round_keys", "buffers", "skip_secagg_mod")
        check_roles("Flower.roles", self.roles)
        self._check_code_settings()
        self._check_configs()

    def _check_code_settings(self) -> None:
        """Check the settings that name the user's code: ``app``, ``program`` and ``initial``."""
        has_app = self.app is not None
        has_program = bool(self.program)
        if has_app == has_program:
            raise ConfigError("Flower needs either app, to run in Hansa's process, or program, for its own environment")
        if has_program and not self.program.replace("-", "_").isidentifier():
            raise ConfigError(f"Flower.program must name a [programs.NAME] table, not {self.program!r}")

        if self.args and has_app and not is_script(self.app):
            raise ConfigError("Flower.args are for a script; an app reads run_config")
        if self.shares_process and not has_program:
            raise ConfigError("Flower.shares_process is for a program")

        for name in ("app", "initial"):
            value = getattr(self, name)
            is_reference = isinstance(value, str) and all(value.partition(":"))  # no part of module:name is empty
            if not (value is None or callable(value) or is_reference or (name == "app" and is_script(value))):
                raise ConfigError(f"Flower.{name} must be callable or named as 'package.module:name', not {value!r}")

    def _check_configs(self) -> None:
        """Check that the configs hold only values that Flower's messages can carry, and that schedules are lists."""
        for name in ("run_config", "train_config", "evaluate_config"):
            for key, value in getattr(self, name).items():
                if not isinstance(value, int | float | str | list):
                    raise ConfigError(
                        f"Flower.{name}[{key!r}] must be a number, string or list, not {type(value).__name__};"
                        ' write a nested setting as one quoted key, such as "model.depth"'
                    )

        for key, values in (*self.train_schedule.items(), *self.evaluate_schedule.items()):
            if not isinstance(values, list | tuple) or not values:
                raise ConfigError(f"Flower: the schedule of {key!r} must list one value per round, not {values!r}")

    @staticmethod
    def from_project(
        folder: str | Path,
        *,
        parties: int | None = None,
        run_config: Mapping[str, Any] | None = None,
        model_file: str | Path | None = None,
        ignore_overrides: bool = False,
        timeout: float = DEFAULT_TIMEOUT,
    ) -> Plan:
        """Return the plan of a Flower project, as ``hansa import flower`` writes it, and log what differs from Flower.

        The ``ServerApp`` runs once, on a copy of the project, until it starts its strategy. If ``parties`` or
        ``num-supernodes`` states the number of parties, the cohort is a number, and otherwise a share of them.

        The code after the start never runs, because it would save an untrained model, so the plan has only the first
        strategy. The code before the start runs as it would on Flower, so it can download a model or write outside the
        project. The copy prevents accidents, but it is no sandbox for an app that you distrust. Virtual environments,
        and data beyond 1 GB or 20,000 files, are linked instead of copied.

        The app's grid lists the node IDs that the clients have in the plan's simulation. The nodes of a federation have
        other IDs, so a config that names a node holds only in the simulation.

        Whatever the server computes is fixed at this point, including a random initial model. The learner's
        ``converted_run_config`` lists the entries of the run config that the server read. If you later change one of
        them in ``run_config``, only the clients see it, and the run warns. Change the derived setting instead, such as
        ``learner.train_config.lr``, or convert the app again.

        *Strategies*:

        - FedAvg, FedAvgM, FedProx, QFedAvg, FedMedian and Krum keep their formulas. The app adds FedProx's term itself.
        - FedAdam, FedYogi and FedAdagrad get ``variant = "flower"``, for Flower's initial moments and bias correction.
        - FedTrimmedAvg trims a number of updates that is fixed for ``parties``.
        - MultiKrum and Bulyan follow the papers and give other results than on Flower, because ``multi_krum`` averages
          n - f updates uniformly and ``bulyan`` iterates Krum.
        - DP wrappers become ``clip`` or ``adaptive_clip``, then ``gaussian``. The weights become uniform, running
          statistics stay local, and frozen layers stay fixed unless ``roles`` makes them trainable. Without DP, frozen
          layers are aggregated, because clients may unfreeze them.
        - The SecAgg and SecAgg+ workflows become ``clip`` and ``secure_sum``.

        *Quorum*: like Flower, the plan skips a round with too few replies. A round needs two, except in these cases:

        - ``accept_failures=False`` and DP wrappers need all of the round's clients, and FaultTolerantFedAvg needs its
          ``min_completion_rate_fit``.
        - Krum, MultiKrum, Bulyan and FedTrimmedAvg need enough updates to be robust, although Flower may aggregate
          fewer.
        - SecAgg+ with a threshold of t in k shares needs t replies, the fraction t / k, and the threshold of
          ``secure_sum``. These count the whole round, and not each client's neighbourhood. If you add distributed DP
          noise, raise the quorum, because the noise is divided among that many clients.

        *Limits*: replaced methods of a strategy or workflow, a custom ``Server`` or ``ClientManager``, queries, custom
        actions and the XGBoost strategies are rejected. ``evaluate_fn`` and metrics aggregation functions are omitted
        with a note. Replies with only some of the arrays, or other shapes, are rejected during the run. Algorithms that
        change local training, such as SCAFFOLD and DP-SGD, need another learner.

        *Deployment*: without a bundle, each node's ``allowed_imports`` must list the app. To keep the app in its own
        environment instead, convert it with ``--python``. Each owner then copies the plan's
        ``[simulation.programs.flower]`` into ``node.toml`` as ``[programs.flower]``, with the node's paths.

        Args:
            folder: the folder of the project's ``pyproject.toml``. Its modules become importable.
            parties: the number of parties; None takes ``num-supernodes``, or else the strategy's minimum.
            run_config: overrides of ``[tool.flwr.app.config]``.
            model_file: where to write the initial model; by default ``initial.safetensors`` in ``folder``.
            ignore_overrides: import a subclass of a built-in strategy as that strategy.
            timeout: the seconds within which the ``ServerApp`` must start its strategy.

        Raises:
            ConfigError: the project is invalid, or its strategy has no equivalent; the message says what to write.
        """
        project = import_project(
            Path(folder), parties, run_config or {}, ignore_overrides=ignore_overrides, timeout=timeout
        )
        plan = project.make_plan(None if model_file is None else Path(model_file))
        return plan.for_parties() if project.knows_parties else plan

    def with_code(self, code: Code | None) -> Flower:
        """Return the learner for a plan with this bundle, or without one.

        Raises:
            ConfigError: the app is not in the bundle.
        """
        if code is not None:
            if not (self.program or isinstance(self.app, str)):
                raise ConfigError("with a code bundle, Flower.app must be a name such as 'package.module:app'")
            if code.bundle is not None:
                require_provided(code, "Flower.app", self.app or _find_client_app(code.bundle))

        if code is None and self.code is None:
            return self
        return attach_code(self, code)

    def with_config(
        self,
        config: Mapping[str, Any],
        *,
        arrays_key: str | None = None,
        config_key: str | None = None,
        weight_key: str | None = None,
    ) -> Flower:
        """Return a learner whose messages also carry ``config``, and which shares this one's code and processes.

        The entries replace those of the configs, the schedules and ``round_keys``. A key that is None stays as it is.

        Raises:
            ConfigError: a value is not a number, a string or a list.
        """
        learner = dataclasses.replace(
            self,
            train_config={**self.train_config, **config},
            evaluate_config={**self.evaluate_config, **config},
            train_schedule={key: values for key, values in self.train_schedule.items() if key not in config},
            evaluate_schedule={key: values for key, values in self.evaluate_schedule.items() if key not in config},
            round_keys=tuple(key for key in self.round_keys if key not in config),
            arrays_key=arrays_key or self.arrays_key,
            config_key=config_key or self.config_key,
            weight_key=weight_key or self.weight_key,
        )
        for name in ("code", "_processes", "_raw_metrics", "_warnings"):
            object.__setattr__(learner, name, getattr(self, name))
        return learner

    def with_raw_metrics(self, *, loss_key: str | None = None) -> Flower:
        """Return a learner whose metrics can be turned back into the app's ``MetricRecord``; see :meth:`with_config`.

        Names keep their prefixes, and a list becomes ``name[0]``, ``name[1]`` and so on. The metric ``loss_key``, by
        default the learner's, is also reported as ``loss``, unless the app has a metric of that name.
        """
        learner = self.with_config({})
        object.__setattr__(learner, "_raw_metrics", True)
        object.__setattr__(learner, "loss_key", loss_key or self.loss_key)
        return learner

    @property
    def entry(self) -> str:
        """What a bundle must provide: the app, or the project file that names it."""
        return self.app or "pyproject.toml"

    @property
    def uses_site(self) -> bool:
        """Whether the learner needs its party's site, for ``context.state``."""
        return True

    @property
    def keeps_statistics(self) -> bool:
        """Whether the running statistics stay with each party."""
        return self.buffers == "local"

    @property
    def programs(self) -> tuple[str, ...]:
        """The programs that each party must define."""
        if self.program:
            return (self.program,)
        return (PROGRAM,) if self.code else ()

    def close(self) -> None:
        """End the app's processes, if it runs as a program."""
        stop_processes(self._processes)

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        return Capabilities(
            features={Feature.RETURNS_MODEL},
            data_options=("missing", "event"),
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(reads="path", entry_point=self.entry, skips_own_masking=self.skip_secagg_mod)

    def describe_warnings(self, params: Params, example: Examples) -> str:
        """Return a warning if the run config has changed in entries from which the plan's other settings were derived."""
        changed = [key for key, value in self.converted_run_config.items() if self.run_config.get(key) != value]
        if not changed:
            return ""
        return (
            f"run_config differs from converted_run_config in {', '.join(changed)}, which has no effect on the settings that"
            " the ServerApp derived from it; change those in the plan, import again with --run-config, or use"
            " 'hansa flower run'"
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the model that ``initial`` builds; without it an empty one, which :meth:`adopt` replaces."""
        lacks_bundle_files = self.code is not None and self.code.bundle is None  # as in a plan that was received
        if self.initial is None or lacks_bundle_files:
            return Params.of({})

        with importing(self.code):
            build = _load("initial", self.initial)
            with seed_globals(_draw_seed(rng)):
                model = build()

        arrays = read_arrays(model)
        is_torch_module = hasattr(model, "named_buffers")
        module_roles = read_roles(model) if is_torch_module else {}
        return pack_arrays(arrays, module_roles, self.roles)

    def adopt(self, given: Params) -> Params:
        """Return a model from a file or an earlier run, with this learner's ``roles`` applied.

        Raises:
            ConfigError: it does not record the order and dtypes of the app's arrays.
        """
        arrays = unpack_arrays(given)
        stored_roles = {spec.name: spec.role for spec in self.list_tensors(given)}
        return pack_arrays(arrays, stored_roles, self.roles)

    def request_initial_model(self, data: Examples) -> Params:
        """Raise an error: a ``ClientApp`` need not know an initial model."""
        raise ConfigError("Flower has no initial model; set initial, or let 'hansa import flower' write [inputs] model")

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return the app's arrays with their roles."""
        return read_signature(params.layout).specs

    def to_native(self, params: Params) -> dict[str, Array]:
        """Return the app's arrays by name, in its order and dtypes."""
        return unpack_arrays(params)

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return the app's arrays, integer ones included, for the model file."""
        return unpack_arrays(params)

    def list_running_statistics(self, params: Params, example: Examples) -> frozenset[str]:
        """Return the buffers that are not declared frozen or constant."""
        return frozenset(spec.name for spec in self.list_tensors(params) if spec.role == "statistic")

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Send the app a train message, and commit its state if the reply is valid.

        Raises:
            RunError: the reply is an error, or its arrays or weight are invalid.
        """
        # A party that evaluates before it has trained needs only its own running statistics.
        statistics_only = work.statistics and work.lr_scale == 0
        if not statistics_only:
            check_work(self, replace(work, initial_params=None))

        start = params if work.initial_params is None else params.replaced(work.initial_params)
        sent = unpack_arrays(start)
        request = self._make_request("train", params, data, work.round, _draw_seed(rng))
        with open_state(data.site, work.round) as state:
            reply = self._call(request, data, sent, state)
        self._warn_of_unfrozen_arrays(params, sent, reply.arrays)

        # Some algorithms ask for the trained model itself instead of its change.
        origin = None if work.returns_model else sent
        delta = _compute_delta(start, origin, reply.arrays)

        # The trainable parameters come first in the vector, and the running statistics after them.
        if statistics_only:
            delta[: params.layout.trained] = 0
        if self.keeps_statistics and not work.statistics:
            delta[params.layout.trained :] = 0

        if self._raw_metrics:
            if self.loss_key in reply.metrics:
                reply.metrics.setdefault("loss", reply.metrics[self.loss_key])
            return Update(Tensor(delta), reply.weight, _escape_metrics(reply.metrics))

        # The loss is taken out first, so that it is not also reported under its own name.
        loss = {}
        if self.loss_key in reply.metrics:
            loss["loss"] = reply.metrics.pop(self.loss_key)
        return Update(Tensor(delta), reply.weight, _strip_prefix("train_", reply.metrics) | loss)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Send the app an evaluate message. An app that does not evaluate reports no examples."""
        site = data.site
        round = None if site is None else site.round
        if round == 0:  # Flower never has clients evaluate the initial model, so an app may rely on its state
            return {"examples": 0.0}

        # Evaluation gets no key, but an app may draw noise or a subsample, which must differ by party and round.
        rng = (
            Key.root(0) if site is None else Key.root(site.run.seed).child(f"flower-evaluation/{site.name}", round or 0)
        )
        request = self._make_request("evaluate", params, data, round or 0, _draw_seed(rng))
        with open_state(site, request.round, is_evaluation=True) as state:
            reply = self._call(request, data, unpack_arrays(params), state)

        if reply.changed_state and state.open_new is None:
            self._warn(
                "the ClientApp changed context.state in an evaluation outside the rounds; that change is discarded"
            )

        metrics = _escape_metrics(reply.metrics) if self._raw_metrics else _strip_prefix("eval_", reply.metrics)
        return metrics | {"examples": reply.weight}

    def deliver(
        self, data: Examples, number: int, message_type: str, group_id: str, message_id: str, content: bytes, rng: Key
    ) -> tuple[bytes, tuple[int, str] | None]:
        """Pass any message of a ``ServerApp`` to the app, through all of its mods, and commit its state.

        Args:
            data: the party's data, with its site.
            number: a positive number that grows with each message. It identifies the state as a round does.
            message_type, group_id, message_id: the message's metadata.
            content: its records, as ``hansa.client.flower_records.encode_records`` returns them.
            rng: seeds the global generators in a simulation.

        Returns:
            The reply's encoded records and None; or, if the app replies with an error, no bytes and its code and reason.
        """
        request = self._make_request(message_type, None, data, number, _draw_seed(rng))
        request = dataclasses.replace(request, group_id=group_id, message_id=message_id, is_whole=True)
        with open_state(data.site, number) as state:
            reply = self._call(request, data, {CONTENT: np.frombuffer(content, np.uint8)}, state)

        if reply.error is not None:
            return b"", reply.error
        return reply.arrays[CONTENT].tobytes(), None

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party as :meth:`fit` does."""
        return fit_sequentially(self.fit, params, datas, works, rngs)

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does."""
        return [self.evaluate(params, data) for data in datas]

    def clients_per_batch(self, params: Params) -> int:
        """Return 1, so that one party's failure never makes another party's app repeat its round."""
        return 1

    def _make_request(self, kind: str, params: Params | None, data: Examples, round: int, seed: int) -> Request:
        """Return the request for a message of the type ``kind``. Only a simulation uses ``seed``."""
        if not isinstance(data, LocalData):
            raise ConfigError("a Flower app reads its own data; use hs.data.local, or a 'site:' source")

        # Only a simulated party has a partition.
        site = data.site
        partition = None if site is None else site.partition
        node_config: dict[str, Any] = {}
        if partition is not None:
            index, count = partition
            node_config = {"partition-id": index, "num-partitions": count}
        for key, value in data.options.items():
            node_config[key] = str(value) if isinstance(value, Path) else value

        return Request(
            kind=kind,
            round=round,
            group_id=str(round),
            message_id=f"{kind}-{round}",
            run="" if site is None else site.run.id,
            party="" if site is None else site.name,
            config=self._build_config(kind, round),
            run_config=dict(self.run_config),
            node_config=node_config,
            raw_metrics=self._raw_metrics,
            arrays_key=self.arrays_key,
            config_key=self.config_key,
            weight_key=self.weight_key,
            counters=[] if params is None else list(read_signature(params.layout).counters),
            seed=None if partition is None else seed,
            skips_secagg=self.skip_secagg_mod,
            args=self.args,
        )

    def _build_config(self, kind: str, round: int) -> dict[str, Any]:
        """Return a message's config: the fixed entries, this round's scheduled ones, and the round itself."""
        is_training = kind == "train"
        config = dict(self.train_config if is_training else self.evaluate_config)
        schedule = self.train_schedule if is_training else self.evaluate_schedule
        for key, values in schedule.items():
            scheduled_round = min(max(round, 1), len(values))
            config[key] = values[scheduled_round - 1]
        return config | dict.fromkeys(self.round_keys, round)

    def _call(self, request: Request, data: Examples, arrays: dict[str, Array], state: StateFolders) -> Reply:
        """Send the app a request with the model's ``arrays``, and return its checked reply."""
        if self.programs:
            reply = self._call_program(request, data, arrays, state)
        else:
            reply = self._call_in_process(request, arrays, state)

        for part in reply.discarded:
            self._warn(
                f"{part} in the ClientApp's {request.kind} reply is discarded, because this plan aggregates only a model"
                " and numeric metrics"
            )
        return reply

    def _warn(self, warning: str) -> None:
        """Log a warning once, and not in every round."""
        if warning not in self._warnings:
            self._warnings.add(warning)
            _log.warning("%s", warning)

    def _warn_of_unfrozen_arrays(
        self, params: Params, sent: Mapping[str, Array], returned: Mapping[str, Array]
    ) -> None:
        fixed = [spec for spec in self.list_tensors(params) if spec.role in ("frozen", "constant")]
        changed = next((spec for spec in fixed if not np.array_equal(sent[spec.name], returned[spec.name])), None)
        if changed is not None:
            self._warn(
                f"the ClientApp changed the {changed.role} array {changed.name!r}. Such changes bypass a server"
                " optimizer, and DP discards them; give the layers that clients unfreeze the role 'trainable' in the"
                " learner's roles"
            )

    def _call_in_process(self, request: Request, arrays: dict[str, Array], state: StateFolders) -> Reply:
        if importlib.util.find_spec("flwr") is None:
            raise ConfigError(
                f"Flower.app needs flwr in Hansa's environment on {describe_machine()} (see docs/train/migrate.md);"
                " install it, or set program to run the app in its own environment"
            )

        if is_script(self.app):
            raise ConfigError(f"the script {self.app} needs the plan's code; run it with 'hansa flower run {self.app}'")
        require_version("run an app")

        try:
            reply = call_app(_load("app", self.app), request, arrays, state.previous, state.open_new)
            return _check_reply(request, arrays, reply)
        except ClientAppError as error:
            raise RunError(str(error)) from None

    def _call_program(self, request: Request, data: Examples, arrays: dict[str, Array], state: StateFolders) -> Reply:
        """Do as :meth:`_call` does, for an app that runs in the party's subprocess."""
        site = data.site
        if site is None or (self.code is None and self.program not in site.run.programs):
            raise ConfigError(f"the party has no program {self.program!r}; define [programs.{self.program}]")

        owner = site.folder.parent if self.shares_process and site.run.is_simulated else site.folder
        if owner not in self._processes:
            self._processes[owner] = self._make_process(site, request.node_config)

        # This is the header of a training script's task, with Flower's request added. Only the answer to a training
        # task may hold arrays, so a whole message counts as one.
        header = {
            "kind": "train" if request.is_whole else request.kind,
            "round": request.round,
            "total_rounds": site.rounds,
            "seed": 0,
            "party": site.name,
            "config": {"params_format": "numpy"},
            "options": {},
            "flower": asdict(request),
        }
        with self._processes[owner].request(header, arrays, state.previous) as answer:
            reply = _read_reply(answer)
            try:
                _check_reply(request, arrays, reply)
            except ClientAppError as error:
                raise Fault("sent an invalid reply", str(error)) from None

            if state.open_new is not None and reply.changed_state:
                answer.copy_state(state.open_new())

        return reply

    def _make_process(self, site: Site, node_config: Mapping[str, Any]) -> ScriptProcess:
        """Return the process that runs the app for a party: its own program, or the launcher of the code bundle."""
        if self.code is None:
            program = read_program(self.program, site.run.programs[self.program])
            launch = None
        else:
            app = self.app or _find_client_app(Bundle.decode(site.run.bundle, self.code.digest))
            program, launch = find_launcher(self.code, site, app, serve.__module__)

        # As for the driver, so that a script which both run finds the same order in every set of strings.
        program = dataclasses.replace(program, environment={"PYTHONHASHSEED": "0", **program.environment})
        return ScriptProcess(name=self.programs[0], program=program, site=site, options=node_config, launch=launch)


def _read_reply(answer: Answer) -> Reply:
    """Return the reply in the answer of an app that runs as a program."""
    header = answer.header
    error = None
    if header["error"] is not None:
        code, reason = header["error"]
        error = (int(code), str(reason))

    return Reply(
        arrays={name: answer.file.get_tensor(name) for name in header["dtypes"]},
        weight=header["examples"],
        metrics=header["metrics"],
        discarded=[str(part) for part in header["discarded"]],
        error=error,
        changed_state=bool(header["changed_state"]),
    )


def _find_client_app(bundle: Bundle) -> str:
    """Return the name of the ``ClientApp`` in the bundle's ``pyproject.toml``."""
    try:
        return str(tomllib.loads(bundle.files["pyproject.toml"])["tool"]["flwr"]["app"]["components"]["clientapp"])
    except KeyError, TypeError, RecursionError, tomllib.TOMLDecodeError:
        raise ConfigError("the code bundle has no pyproject.toml that names a clientapp; set Flower.app") from None


def _load(setting: str, reference: Any) -> Any:
    """Return an object, or import it by name if the machine's policy allows."""
    if not isinstance(reference, str):
        return reference
    try:
        value: Any = registry.module_of(reference)
        for attribute in reference.partition(":")[2].split("."):
            value = getattr(value, attribute)
        return value
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"Flower.{setting} {reference!r} cannot be imported: {error}") from error


def _draw_seed(rng: Key) -> int:
    return int(rng.generator().integers(2**63))


def _escape_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    return {escape_metric(name): value for name, value in metrics.items()}


def _strip_prefix(prefix: str, metrics: Mapping[str, float]) -> dict[str, float]:
    """Remove a prefix from the names, except where two metrics would get the same name."""
    stripped = {}
    for name, value in metrics.items():
        short_name = name.removeprefix(prefix)
        stripped[name if short_name in metrics else short_name] = value
    return stripped


def _check_reply(request: Request, sent: Mapping[str, Array], reply: Reply) -> Reply:
    """Return the reply if it can be aggregated.

    Raises:
        ClientAppError: its weight is invalid, or its arrays do not match those that were sent.
    """
    if request.is_whole:
        if reply.error is None and CONTENT not in reply.arrays:
            raise ClientAppError("the ClientApp's reply has neither content nor an error")
        return reply

    if not 0 <= reply.weight < math.inf:
        raise ClientAppError(f"the ClientApp reported {reply.weight} examples")
    if request.kind != "train":
        return reply

    mismatches = set(reply.arrays) ^ set(sent)
    if mismatches:
        raise ClientAppError(
            f"the ClientApp must return the arrays that it received; they differ in {min(mismatches)!r}"
        )

    for name, array in reply.arrays.items():
        if array.shape != sent[name].shape:
            raise ClientAppError(
                f"the ClientApp received {name!r} with shape {sent[name].shape}, but returned {array.shape}"
            )
        if name not in request.counters and not np.isfinite(array).all():
            raise ClientAppError(f"the ClientApp returned NaN or infinite values in {name!r}")

    return reply


def _compute_delta(params: Params, before: Mapping[str, Array] | None, after: Mapping[str, Array]) -> Array:
    """Return ``after - before``, or ``after`` if ``before`` is None, in the layout of ``params``: shape (size,)."""
    delta = np.empty_like(params.flat)
    for name, view in params.layout.views(delta).items():
        start = 0 if before is None else before[name]
        np.subtract(after[name], start, out=view, dtype=np.result_type(after[name], view))
    return delta
