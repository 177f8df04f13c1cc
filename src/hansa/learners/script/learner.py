"""A learner that delegates training and evaluation to the party's own script."""

from __future__ import annotations

import copy
import dataclasses
import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.client.description import Snapshot
from hansa.client.exchange import PRIVATE_STEPS_VARIABLE
from hansa.client.frozen import is_same_sketch
from hansa.config.bundles.format import Code
from hansa.config.programs import Program, read_program
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities, LearnerFacts, check_work
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, Metrics
from hansa.core.learner.script_reports import ENDING, RECEIVED, UNCOUNTED, Ending
from hansa.core.message import MAX_SCALARS
from hansa.core.model.roles import (
    TensorRole,
    check_roles,
    has_local_tensors,
    match_role,
)
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, ProgramFailed
from hansa.learners.script.bundle_code import attach_code, find_launcher, require_provided
from hansa.learners.script.dp_sgd import verify_private_update
from hansa.learners.script.initial import InitialBuilder
from hansa.learners.script.model import (
    OWN_ROLES,
    build_params,
    check_frozen,
    check_tensor_names,
    complete_tensors,
    compute_delta,
    has_trained,
    read_description,
    read_initial_model,
    save_final_model,
)
from hansa.learners.script.placeholders import ROUNDS, list_undefined
from hansa.learners.script.process import Answer, Fault, ScriptProcess, read_metrics, stop_processes
from hansa.learners.script.requests import SCRIPT_FEATURES, complete_delta, read_receipt
from hansa.learners.script.suspension import make_room
from hansa.learners.training.round_spec import add_dp_sgd, make_round_spec
from hansa.privacy.opacus_config import OpacusConfig, TrainsWithOpacus

_UNVERIFIED_FROZEN: Final = (
    "the initial model does not determine the script's frozen weights. The server compares them between the sites,"
    " except under secure aggregation or DP"
)
_OTHER_SCALING: Final = (
    "the script's adapter has another lora_alpha, alpha_pattern or use_rslora than the initial model's, which an exported"
    " adapter would get; build both from one LoraConfig"
)
_SCRIPT_PATH: Final = re.compile(r"[\w/-]+\.py")


@final
@dataclass(frozen=True, kw_only=True)
class Script(TrainsWithOpacus):
    """Train with a script that uses :mod:`hansa.client`, in any framework, environment and launcher.

    Each node's owner defines the command in ``[programs.NAME]`` (:class:`hansa.config.programs.Program`); a simulation
    takes ``programs``. The update passes through the plan's stages inside the node, as any learner's does.

    The initial model comes from the plan's ``[inputs] model`` or from ``initial``. With neither, a simulation asks the
    first party's script for it.

    *Guarantees*: a script that dies is launched again for the same task, once by default. One that dies again, hangs,
    or sends wrong names, wrong shapes or NaN costs its party that round.
    So does one that does not load the global model, has other frozen weights, or
    does not apply what the algorithm asks, such as a gradient correction without a ``torch.optim``
    optimizer. Its output stays in the party's log. Determinism is up to the script.

    Args:
        program: the name of the program; in a plan with ``code``, the script's path in the bundle, such as ``"train.py"``.
        config: settings for the script, as ``task.config``.
        args: the command-line arguments of a bundle's script, such as ``["--seed", "1", "--data", "{path}"]``. They take
            the placeholders of :class:`~hansa.config.programs.Program`, and ``{rounds}`` for the plan's number of
            rounds. An undefined one is an error here, and ``{{name}}`` gives literal braces.
        initial: a function that returns the initial model, in any form that :func:`hansa.client.rounds` takes; or its name
            as ``"package.module:name"``. In a plan with ``code``, the launcher calls it on the submitter's machine, and
            otherwise the server does. So does a script that asks for a whole ``state_dict``, if the frozen weights are too
            large to send.
        roles: tensor roles by name or glob pattern, such as ``{"*.running_*": "statistic", "head.*": "local"}``; see
            :mod:`hansa.core.model.roles`. A framework's model declares its own. In a dict or a foreign file, every
            floating-point tensor is trainable by default.
        read_only: glob patterns of the tensors that the script receives but need not send back. Their update is then 0.
        dp_sgd: the settings of example-level DP-SGD, for a script that calls :func:`hansa.client.make_private`.
        nvflare: turns on the launcher option of this name at every party, so that a script for NVFlare's Client API runs
            unchanged.

    Raises:
        ConfigError: a setting is invalid.
    """

    program: str
    config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    args: tuple[str, ...] = ()
    initial: str | Callable[[], Any] | None = None
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    read_only: tuple[str, ...] = ()
    dp_sgd: OpacusConfig | None = None
    nvflare: bool = False
    code: Code | None = field(default=None, init=False, repr=False, compare=False)
    _processes: dict[Path, ScriptProcess] = field(default_factory=dict, init=False, repr=False, compare=False)
    _builder: InitialBuilder = field(default_factory=InitialBuilder, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "program", "args", "read_only", "dp_sgd", "nvflare")
        check_roles("Script.roles", self.roles)

        is_name = self.program.replace("-", "_").isidentifier()
        if not is_name and not _SCRIPT_PATH.fullmatch(self.program):
            raise ConfigError(
                f"Script.program must be a name such as 'train', not {self.program!r}; a plan never names a command."
                " Define it in [programs.NAME] of node.toml, or in the simulation's programs"
            )

    def with_code(self, code: Code | None) -> Script:
        """Return the learner for a plan with this bundle, or without one.

        Raises:
            ConfigError: the script is not in the bundle.
        """
        if code is not None:
            require_provided(code, "Script.program", self.entry)
        elif self.program == self.entry:
            raise ConfigError(
                f"Script.program is the file {self.program!r}, but the plan has no code bundle; name its folder with"
                ' --code or code = "FOLDER", or name a [programs.NAME] table of the nodes'
            )
        elif self.args:
            raise ConfigError(
                "Script.args needs a code bundle, because only a node's owner sets the command of an installed program;"
                f" add the arguments to [programs.{self.program}], or pass settings in config"
            )

        if code is None and self.code is None:
            return self

        learner = attach_code(self, code)
        object.__setattr__(learner, "_builder", self._builder)
        return learner

    def with_config(self, config: Mapping[str, Any]) -> Script:
        """Return a learner that sends these further ``config`` entries to the same running scripts."""
        learner = copy.copy(self)
        object.__setattr__(learner, "config", {**self.config, **config})
        return learner

    def check_options(self, party: str, options: Collection[str], program: Program) -> list[str]:
        """Return a warning for each placeholder of the program that a party's data does not define.

        Raises:
            ConfigError: it does not define a placeholder of ``args``.
        """
        undefined = list_undefined(self.args, {*options, ROUNDS})
        if undefined:
            placeholder = f"{{{undefined[0]}}}"
            raise ConfigError(
                f"Script.args has the placeholder {placeholder}, which {party} does not define; add {undefined[0]} to the"
                f" options of its data, or write {{{placeholder}}} for literal braces"
            )

        # An argument with spaces may be inline code, as of sh -c or python -c, whose braces have their own meaning.
        arguments = [*program.command, *program.cancel, *program.environment.values()]
        words = [argument for argument in arguments if len(argument.split()) == 1]
        return [
            f"the program {self.program!r} gets {{{name}}} literally; if that is a placeholder, add {name} to the options"
            " of the site's data"
            for name in list_undefined(words, {*options, "entry"})
        ]

    @property
    def entry(self) -> str:
        """The script's path in a bundle."""
        return f"{self.program.removesuffix('.py')}.py"

    @property
    def uses_site(self) -> bool:
        """Whether the learner needs its party's site, for the program and the state."""
        return True

    @property
    def programs(self) -> tuple[str, ...]:
        """The programs that each party must define."""
        return (self.program,)

    def close(self) -> None:
        """End all scripts, and forget the initial model."""
        stop_processes(self._processes)
        self._builder.models.clear()

    def capabilities(self) -> Capabilities:
        """Return the features that a script could support.

        Only a script's answers show which of them it really supports, so :meth:`fit` verifies each one.
        """
        capabilities = Capabilities(
            features=SCRIPT_FEATURES,
            data_options=("missing", "event"),
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )
        return self.restrict_to_dp_sgd(capabilities)

    def facts(self) -> LearnerFacts:
        """Return the facts about this learner that protocols and runtimes need to know."""
        return LearnerFacts(
            reads="path", entry_point=self.entry, has_dp_sgd=self.dp_sgd is not None, can_share_noise=True
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the model of ``initial``; without it an empty one, which :meth:`adopt` replaces."""
        lacks_bundle_files = self.code is not None and self.code.bundle is None
        if self.initial is None or lacks_bundle_files:
            return Params.of({})

        seed = int(rng.generator().integers(2**31))
        return self._builder.build(self.initial, seed, self.roles, self.code, self.nvflare)

    def set_launcher(self, program: Program | None, options: Mapping[str, Any]) -> None:
        """Name the program in which :meth:`init` builds the model on this machine, and the values of its placeholders."""
        self._builder.program = program
        self._builder.options = options

    def adopt(self, given: Params) -> Params:
        """Return a model from a file or an earlier run, with the roles that this learner declares."""
        description = read_description(given.layout.frozen)
        return build_params(Snapshot(decode_tensors(given), list(given.layout.buffers), description), self.roles)

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return the model's whole state, except for frozen weights that only the scripts have."""
        return complete_tensors(params)

    def has_other_names(self, given: Params, fresh: Params) -> bool:
        """Return whether ``given`` is the Keras model ``fresh`` under its torch names. The scripts verify each tensor."""
        is_given_torch = any("torch_params." in name for name in given.layout.names)
        is_fresh_torch = any("torch_params." in name for name in fresh.layout.names)
        return is_given_torch and not is_fresh_torch

    def adopt_fingerprint(self, model: Params, fingerprint: bytes) -> Params | None:
        """Return ``model`` with the fingerprint of an earlier run's frozen weights.

        The result is None if the frozen weights of ``initial`` differ from those.
        """
        description = read_description(model.layout.frozen)
        earlier = read_description(fingerprint)
        for name in description.unsent.keys() & earlier.unsent.keys():
            own = description.unsent[name]
            other = earlier.unsent[name]
            if own.is_random:
                description.unsent[name] = other
                description.seed = earlier.seed
            elif own.sketch and other.sketch and not (other.is_random or is_same_sketch(own.sketch, other.sketch)):
                return None

        return Params(model.flat, dataclasses.replace(model.layout, frozen=description.encode()))

    def request_initial_model(self, data: Examples) -> Params:
        """Return the model that a party's script builds."""
        process, header, _ = self._prepare_task("initialize", data, round=0, seed=0)
        with process.request(header, {}, None) as answer:
            return read_initial_model(answer, self.roles)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Have the script train from ``params``, and commit its state.

        Raises:
            ProgramFailed: the script failed, or its answer is invalid.
        """
        check_work(self, work)
        params, work = self._apply_start(params, work)

        # The engine estimates the running statistics of a party that never trained, by a few steps with a learning rate of 0.
        # A script's own loop cannot be limited to those steps, so the party keeps the statistics that it received.
        if work.statistics and work.lr_scale == 0:
            return Update(Tensor(np.zeros_like(params.flat)), 0.0, {})

        spec = make_round_spec(work, params.layout)
        spec = add_dp_sgd(spec, self, params, data, work, rng)
        requests, request_arrays = spec.encode()

        seed = int(rng.generator().integers(2**31))
        process, header, site = self._prepare_task("train", data, round=work.round, seed=seed)
        header |= {**requests, **self._describe_model(params)}
        if process.last_round and process.last_round >= work.round:
            process.stop()  # a replayed round must start from the committed state, not from the script's memory

        make_room(self._processes, site, params)
        state = site.find_state(before=work.round or None)
        tensors = {**decode_tensors(params), **request_arrays}
        with process.request(header, tensors, state, share_step=work.share_step) as answer:
            weight, metrics = read_metrics(answer)
            check_tensor_names(
                answer, params.layout.names, self.roles, optional=(*self.read_only, *params.layout.encoded)
            )
            _check_loaded(answer, weight)
            frozen_scalars = check_frozen(answer, read_description(params.layout.frozen), self.roles)
            if frozen_scalars and not process.last_round:
                process.log(_UNVERIFIED_FROZEN)
            if answer.header.get("scales_differently"):
                process.log(_OTHER_SCALING)
                raise ConfigError(_OTHER_SCALING)
            receipt = read_receipt(answer, spec, has_trained=weight > 0)

            delta = compute_delta(params, answer, work.returns_model)
            delta = complete_delta(delta, params, work, receipt)
            scalars = _collect_scalars(answer, metrics, {**receipt.scalars, **frozen_scalars})
            update = verify_private_update(Update(Tensor(delta), weight, scalars), spec, receipt)

            with site.write_state(work.round) as folder:
                answer.copy_state(folder)

            process.evaluates = answer.header["evaluates"]
            _record_loop(process, answer)
            # Training outside any round counts as later than all rounds, so the next training restarts the script.
            process.last_round = work.round or math.inf

        return update

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the script's metrics and their number of ``examples``, which is 0 if the script does not evaluate.

        Raises:
            ProgramFailed: the script failed, or its answer is invalid.
        """
        round = None if data.site is None else data.site.round
        process, header, site = self._prepare_task("evaluate", data, round=round or 0, seed=0)
        if process.trains_always or not process.evaluates:
            return {"examples": 0.0}

        make_room(self._processes, site, params)
        state = site.find_state(before=None if round is None else round + 1)
        with process.request(header | self._describe_model(params), decode_tensors(params), state) as answer:
            examples, metrics = read_metrics(answer)
            _record_loop(process, answer)
            if answer.header.get("is_declined"):
                return {"examples": 0.0}

            if not answer.header["evaluates"] or has_trained(params, answer):
                # The script took the task for training, so it is restarted from its committed state before it trains.
                process.log(
                    "the script answered with a trained model, so its metrics are not those of the global model"
                )
                process.trains_always = True
                process.last_round = math.inf
                return {"examples": 0.0}

            _check_loaded(answer, examples)
            _check_metric_count(metrics)
            if round is None:  # in a run of rounds, only training shows which weights are really frozen
                check_frozen(answer, read_description(params.layout.frozen), self.roles)
            if not answer.header.get("is_counted", True):
                metrics[UNCOUNTED] = 1.0

        return {**metrics, "examples": examples}

    def finish_script(self, params: Params, data: Examples) -> Metrics:
        """Save the final model at the site and hand it to its script. Wait for that to end, and return how it did."""
        round = None if data.site is None else data.site.round
        process, header, site = self._prepare_task("finish", data, round=round or 0, seed=0)
        header |= self._describe_model(params)
        tensors = decode_tensors(params)
        state = site.find_state()
        if process.was_suspended or state is not None:  # otherwise nothing is launched
            make_room(self._processes, site, params)
        if site.run.keeps_logs:
            save_final_model(params, site.output)

        needs_task = process.polls or not process.declares_model
        must_reenter = needs_task and process.was_suspended and not process.is_running
        if must_reenter and not _reenter_loop(process, header, tensors, state):
            return {ENDING: float(Ending.FAILED)}

        return {ENDING: float(process.finish(header, tensors, state))}

    def _describe_model(self, params: Params) -> dict[str, Any]:
        """Return the entries of a task's header from which the script completes the model's tensors."""
        description = read_description(params.layout.frozen)
        for name in params.layout.encoded:
            description.unsent.pop(name, None)

        return {
            "names": list(params.layout.names),
            "description": description.encode().decode(),
            "initial": _name_factory(self.initial),
            "own_tensors": [name for name in description.unsent if match_role(name, self.roles) in OWN_ROLES],
        }

    def _apply_start(self, params: Params, work: LocalWork) -> tuple[Params, LocalWork]:
        """Return the model that the script starts from, and the work with the proximal term still centred on ``params``.

        A local tensor has no global value, so its term is centred on its own start. FedProx with local tensors thus needs no
        gradient correction, which a script without PyTorch could not apply.
        """
        if work.initial_params is None:
            return params, work

        start = params.replaced(work.initial_params)
        offset = work.proximal * (start.flat - params.flat)
        for name, view in params.layout.views(offset).items():
            if name in params.layout.buffers or match_role(name, self.roles) == "local":
                view[...] = 0

        correction = work.gradient_correction
        if offset.any():
            correction = offset if correction is None else correction + offset

        return start, replace(work, initial_params=None, gradient_correction=correction)

    def _prepare_task(
        self, kind: str, data: Examples, round: int, seed: int
    ) -> tuple[ScriptProcess, dict[str, Any], Site]:
        """Return the party's script process, the header of a task for it, and the party's site."""
        site = data.site
        if not isinstance(data, LocalData) or site is None:
            raise ConfigError(
                "a script reads its own data, at a site of a run; pass each site's options with hs.data.local, or bind"
                " a 'site:PATH' source"
            )
        if self.code is None and self.program not in site.run.programs:
            raise ConfigError(f"{site.name} has no program {self.program!r}; define [programs.{self.program}] there")

        if site.folder not in self._processes:
            if self.code is None:
                program = read_program(self.program, site.run.programs[self.program])
                launch = None
            else:
                program, launch = find_launcher(self.code, site, self.entry)
                # Owners approve the initial model by its digest, so each submission must build the same one.
                launch_seed = site.run.seed % 2**32 if kind == "initialize" else None
                launch = dataclasses.replace(launch, args=self.args, seed=launch_seed)

            if self.nvflare:
                program = dataclasses.replace(program, nvflare=True)

            variables = {} if self.dp_sgd is None else {PRIVATE_STEPS_VARIABLE: str(self.dp_sgd.steps_per_round)}
            process = ScriptProcess(self.program, program, site, data.options, launch, variables)
            if kind != "initialize" or data.options:  # a submitter who only builds the model has no data
                for warning in self.check_options(site.name, data.options, program):
                    process.log(warning)
            self._processes[site.folder] = process

        header = {
            "kind": kind,
            "round": round,
            "total_rounds": site.rounds,
            "seed": seed,
            "party": site.name,
            "config": dict(self.config),
            "options": dict(data.options),
        }
        return self._processes[site.folder], header, site


def _record_loop(process: ScriptProcess, answer: Answer) -> None:
    """Record what kind of loop the script has, which decides how a new process can get the final model."""
    process.declares_model = bool(answer.header.get("declares_model"))
    process.polls = bool(answer.header.get("polls"))


def _reenter_loop(
    process: ScriptProcess, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None
) -> bool:
    """Launch a suspended script whose model only its own loop can load, and return whether that went without a failure.

    It gets the final model as an evaluation task, whose answer is discarded. If it skips that task, the code after its
    loop would see an untrained model, so it is suspended again.
    """
    try:
        with process.request({**header, "kind": "evaluate"}, tensors, state) as answer:
            has_model = answer.header.get("declares_model") or not answer.header.get("is_declined")
    except ProgramFailed:  # the party's log has the cause
        return False

    if not has_model:
        process.log("the code after the loop does not run, because the script skips the task with the final model")
        process.suspend()
    return True


def _check_loaded(answer: Answer, examples: float) -> None:
    """Check that a script which has used any examples began with the global model."""
    if examples and not answer.header.get("is_loaded", True):
        raise Fault(
            "did not load the global model",
            "load task.params before training. If rounds() cannot update the model in place, begin the loop's body with"
            " params = task.params, and let evaluate take the parameters as its argument",
        )


def _check_metric_count(metrics: Collection[str]) -> None:
    if len(metrics) > MAX_SCALARS:
        raise Fault(
            "sent too many metrics", f"{len(metrics)}, counting each entry of a list; the limit is {MAX_SCALARS}"
        )


def _collect_scalars(answer: Answer, metrics: Mapping[str, float], required: Mapping[str, float]) -> dict[str, float]:
    """Return an update's scalars: its metrics, the ``required`` ones, and the scores of the received model."""
    validation = {RECEIVED + name: float(value) for name, value in answer.header.get("validation", {}).items()}
    if validation and not answer.header["is_counted"]:
        validation = {UNCOUNTED: 1.0, **validation}

    # An undefined metric, such as the Dice score of an absent class, would make the server reject the whole update.
    scalars = {name: value for name, value in metrics.items() if name == "loss" or not math.isnan(value)}
    scalars |= required
    for name, value in validation.items():
        # An FLModel's metrics appear twice, which must not take it past the limit.
        is_repeated = name == UNCOUNTED or name.removeprefix(RECEIVED) in metrics
        if math.isfinite(value) and not (is_repeated and len(scalars) >= MAX_SCALARS):
            scalars[name] = value

    _check_metric_count(scalars)
    return scalars


def _name_factory(initial: str | Callable[[], Any] | None) -> str:
    """Return the path by which a script can import ``initial``; empty if there is none."""
    if isinstance(initial, str):
        return initial

    module = getattr(initial, "__module__", "__main__")
    name = getattr(initial, "__qualname__", "<unnamed>")
    return "" if module == "__main__" or "<" in name else f"{module}:{name}"
