"""A learner that delegates training and evaluation to the party's own script."""

from __future__ import annotations

import fnmatch
import math
import re
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.client.tensors import ModelView, to_array
from hansa.config import registry
from hansa.config.bundles.format import Code
from hansa.config.programs import read_program
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities, check_work
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, Metrics
from hansa.core.model.roles import (
    TensorRole,
    TensorSpec,
    check_roles,
    has_local_tensors,
    make_layout,
    match_role,
    override_roles,
)
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.core.tensor import HALF_DTYPES, Array, Tensor, rounded
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.global_rng import forked
from hansa.learners.round_spec import make_round_spec
from hansa.learners.script.bundle_code import attach_code, find_launcher, importing, require_provided
from hansa.learners.script.process import Answer, Fault, ScriptProcess, read_metrics, stop_processes
from hansa.learners.script.requests import SCRIPT_FEATURES, complete_delta, read_receipt

_UNSENT_ROLES: Final = ("frozen", "constant", "counter")
_SCRIPT_PATH: Final = re.compile(r"[\w/-]+\.py")


@final
@dataclass(frozen=True, kw_only=True)
class Script:
    """Train with a script that uses :mod:`hansa.client`, in any framework, environment and launcher.

    Each node's owner defines the command in ``[programs.NAME]`` (:class:`hansa.config.programs.Program`); a simulation
    takes ``programs``. The update passes through the plan's stages inside the node, as any learner's does.

    The initial model comes from the plan's ``[inputs] model`` or from ``initial``. With neither, a simulation asks the
    first party's script for it.

    *Guarantees*: a script that dies is launched again for the same task, once by default. One that dies again, hangs,
    or sends wrong names, wrong shapes or NaN costs its party that round.
    So does one that does not apply what the algorithm asks, such as a gradient correction without a ``torch.optim``
    optimizer. Its output stays in the party's log. Determinism is up to the script.

    Args:
        program: the name of the program; in a plan with ``code``, the script's path in the bundle, such as ``"train.py"``.
        config: settings for the script, as ``task.config``.
        initial: a function that returns the initial model, as a torch module or a dict of arrays; or its name as
            ``"package.module:name"``. Only the server calls it.
        roles: tensor roles by name or glob pattern, such as ``{"*.running_*": "statistic", "head.*": "local"}``; see
            :mod:`hansa.core.model.roles`. A torch module declares its own. In a dict or a foreign file, every
            floating-point tensor is trainable by default.

    Raises:
        ConfigError: a setting is invalid.
    """

    program: str
    config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    initial: str | Callable[[], Any] | None = None
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    code: Code | None = field(default=None, init=False, repr=False, compare=False)
    _processes: dict[Path, ScriptProcess] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "program")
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

        if code is None and self.code is None:
            return self
        return attach_code(self, code)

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
        """End all scripts."""
        stop_processes(self._processes)

    def capabilities(self) -> Capabilities:
        """Return what a script can support. Only its answers show what it does support, so :meth:`fit` verifies each."""
        return Capabilities(
            features=SCRIPT_FEATURES,
            data_options=("missing", "event"),
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the model of ``initial``; without it an empty one, which :meth:`adopt` replaces."""
        lacks_bundle_files = self.code is not None and self.code.bundle is None
        if self.initial is None or lacks_bundle_files:
            return Params.of({})

        with importing(self.code):
            factory = _import_factory(self.initial) if isinstance(self.initial, str) else self.initial
            tensors, statistics = ModelView(_call_seeded(factory, rng)).get_exchanged()

        return self._build_params({name: to_array(tensor)[0] for name, tensor in tensors.items()}, statistics)

    def adopt(self, given: Params) -> Params:
        """Return a model from a file or an earlier run, with the roles that this learner declares."""
        return self._build_params(given.tensors(), given.layout.buffers)

    def request_initial_model(self, data: Examples) -> Params:
        """Return the model that a party's script builds."""
        process, header, _ = self._prepare_task("initialize", data, round=0, seed=0)
        with process.request(header, {}, None) as answer:
            tensors = {name: answer.file.get_tensor(name) for name in answer.header["names"]}
            return self._build_params(tensors, answer.header["statistics"])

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
        requests, request_arrays = spec.encode()

        seed = int(rng.generator().integers(2**31))
        process, header, site = self._prepare_task("train", data, round=work.round, seed=seed)
        header |= {**requests, "names": list(params.layout.names)}
        if process.last_round and process.last_round >= work.round:
            process.stop()  # a replayed round must start from the committed state, not from the script's memory

        state = site.find_state(before=work.round or None)
        with process.request(header, {**params.tensors(), **request_arrays}, state) as answer:
            weight, metrics = read_metrics(answer)
            receipt = read_receipt(answer, spec, has_trained=weight > 0)
            delta = self._compute_delta(params, answer, work.returns_model)
            delta = complete_delta(delta, params, work, receipt)
            update = Update(Tensor(delta), weight, {**metrics, **receipt.scalars})

            with site.write_state(work.round) as folder:
                answer.copy_state(folder)

            process.evaluates = answer.header["evaluates"]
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
        if not process.evaluates:
            return {"examples": 0.0}

        state = site.find_state(before=None if round is None else round + 1)
        with process.request(header, params.tensors(), state) as answer:
            examples, metrics = read_metrics(answer)
            if not answer.header["evaluates"]:
                # The script took the task for training, so it is restarted from its committed state before it trains.
                process.evaluates = False
                process.last_round = math.inf
                return {"examples": 0.0}

        return {**metrics, "examples": examples}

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
                "a script reads its own data, at a party of a run; pass each party's options with hs.data.local, or bind"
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
            self._processes[site.folder] = ScriptProcess(self.program, program, site, data.options, launch)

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

    def _build_params(self, tensors: Mapping[str, Array], statistics: Collection[str]) -> Params:
        """Return the tensors that are exchanged, by their roles. ``statistics`` names those that are not trained."""
        specs = []
        for name, tensor in tensors.items():
            role: TensorRole
            if tensor.dtype.kind != "f":
                role = "counter"
            elif name in statistics:
                role = "statistic"
            else:
                role = "trainable"
            specs.append(TensorSpec(name, tensor.shape, tensor.dtype.name, role))

        # The initial model may already lack the tensors that are never sent, so their patterns need not match.
        patterns = {
            pattern: role
            for pattern, role in self.roles.items()
            if role not in _UNSENT_ROLES or fnmatch.filter(tensors, pattern)
        }
        layout = make_layout(override_roles(specs, patterns))

        shared = {name: tensors[name] for name in layout.names}
        has_float64 = any(tensor.dtype == np.float64 for tensor in shared.values())
        dtype = "float64" if has_float64 else "float32"
        params = Params.of(shared, list(layout.buffers), dtype)
        if not np.isfinite(params.flat).all():
            raise ConfigError("Script: the initial model has NaN or infinite values")

        return params

    def _compute_delta(self, params: Params, answer: Answer, returns_model: bool) -> Array:
        """Return the change of the script's model, or with ``returns_model`` the model itself: shape (size,)."""
        dtypes: dict[str, str] = answer.header["dtypes"]
        start = params.tensors()
        self._check_tensor_names(dtypes, start)

        delta = params.flat.copy() if returns_model else np.zeros_like(params.flat)
        for name, view in params.layout.views(delta).items():
            trained = answer.file.get_tensor(name)
            if trained.shape != view.shape:
                raise Fault("sent a wrong shape", f"{name!r} has shape {trained.shape}, expected {view.shape}")

            with np.errstate(over="ignore", invalid="ignore"):
                if answer.header["is_delta"]:
                    view += trained
                elif returns_model and trained.dtype.kind == "f":
                    view[...] = trained
                elif trained.dtype.kind == "f":  # a counter that a model file included stays unchanged
                    np.subtract(trained, _round_to(start[name], dtypes[name]), out=view, casting="same_kind")

            if not np.isfinite(view).all():
                raise Fault("sent NaN or infinity", f"in {name!r}")

        return delta

    def _check_tensor_names(self, dtypes: Mapping[str, str], expected: Collection[str]) -> None:
        """Check that the script sent all expected tensors, and no other floating-point tensor that should be shared."""
        missing = [name for name in expected if name not in dtypes]
        if missing:
            raise Fault("sent wrong tensor names", f"{missing[0]!r} is missing; it sent {list(dtypes)[:5]}")

        for name, dtype in dtypes.items():
            if name not in expected and "float" in dtype and match_role(name, self.roles) not in _UNSENT_ROLES:
                detail = f"the run's model has no {name!r}; if it is frozen or constant, say so in the learner's roles"
                raise Fault("sent wrong tensor names", detail)


def _round_to(array: Array, dtype: str) -> Array:
    """Return the values as the script held them, so that rounding to a narrower dtype is not taken for an update."""
    if dtype in HALF_DTYPES:
        return rounded(array.astype(np.float32, copy=False).ravel(), HALF_DTYPES[dtype]).reshape(array.shape)
    return array.astype(dtype, copy=False)


def _call_seeded(factory: Callable[[], Any], rng: Key) -> Any:
    """Call a factory with the global generators seeded, so that the plan's seed determines the initial model."""
    seed = int(rng.generator().integers(2**31))
    with forked() as set_seed, ExitStack() as stack:
        set_seed(seed)
        torch = sys.modules.get("torch")
        if torch is not None:
            stack.enter_context(torch.random.fork_rng([]))
            torch.default_generator.manual_seed(seed)
        return factory()


def _import_factory(name: str) -> Callable[[], Any]:
    try:
        factory: Any = reduce(getattr, name.partition(":")[2].split("."), registry.module_of(name))
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"Script.initial: {name!r} cannot be imported as package.module:name: {error}") from error
    return factory
