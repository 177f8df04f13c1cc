"""A managed learner, such as ``Torch``, whose model is in the plan's bundle.

A node's worker holds the run's secrets and applies the plan's stages, so it must not import the bundle. It sends the
party's examples to a launched process, which builds the learner (:func:`serve`). A hub has neither the files nor a
launcher, and knows the model only as the tensors of ``[inputs] model``. On the user's own machine the learner runs in
the same process, with the same arguments and so the same result.

Most methods therefore branch on ``code.bundle``. It holds the bundle's files on the user's own machine, and is None on a
hub or a node, where the plan has only the bundle's digest.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Final, final

import msgspec
import numpy as np

from hansa.client.session import get_session
from hansa.config import registry, schema
from hansa.config.bundles.format import Bundle, Code
from hansa.core.capabilities import BASIC_FEATURES, Capabilities, Feature, LearnerFacts, check_work, get_capabilities
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.examples import Examples, LocalData
from hansa.core.initial_model import serialize_layout
from hansa.core.learner import (
    Learner,
    LocalWork,
    Metrics,
    Scale,
    SupportsNativeModel,
    SupportsOutputScale,
    SupportsPredict,
    SupportsUnsharedTensors,
    TreeLearner,
    check_weights,
    uses_dp_sgd,
)
from hansa.core.learner.optional import keeps_statistics
from hansa.core.learner.work import ShareStep
from hansa.core.model.roles import has_local_tensors
from hansa.core.params import Layout, Params
from hansa.core.privacy.events import DPSGDEvent
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.script.bundle_code import find_launcher, importing
from hansa.learners.script.bundled_dp_sgd import ONLY_TORCH, plan_private_steps, read_dp_sgd, write_dp_sgd
from hansa.learners.script.entry import watch_models
from hansa.learners.script.process import Answer, Fault, ScriptProcess, read_metrics, stop_processes
from hansa.learners.script.unlisted_models import explain_unlisted, warn_once
from hansa.learners.training.layer_rates import declare_frozen_tensors
from hansa.plan.bundled_code import WRAP_LEARNER
from hansa.privacy.dp_sgd import DP_SGD_FEATURES, DPSGDConfig, training_key

_LAZY_LEARNERS: Final = ("torch", "torch_loop", "lightning", "hugging_face")
"""The learners that can train on the PyTorch dataset of a ``folder:`` or ``text:`` source."""
_STATE_BY_LEARNER: Final = {
    "keras": "its optimizer's state, its random states and its epoch count",
    "torch_loop": "whatever its loop stores with context.state or context.keep",
    "lightning": "its optimizers' state and the position of its schedulers",
    "hugging_face": "its optimizer's state and the position of its scheduler",
}
"""What each of these learners keeps in its party's site between rounds. Inside a bundle, it has no site."""


@final
@dataclass(frozen=True)
class Bundled:
    """A model from the plan's code bundle, trained in a process that each node's launcher starts.

    A plan with ``code`` wraps its learner in this class.

    Args:
        table: the plan's ``[learner]`` table. It stays plain data until the bundle can be imported.
        code: the bundle.
    """

    table: Mapping[str, Any] = field(hash=False)
    code: Code
    programs: ClassVar[tuple[str, ...]] = ("learner",)
    _processes: dict[Path, ScriptProcess] = field(default_factory=dict, init=False, repr=False, compare=False)

    def with_code(self, code: Code | None) -> Bundled:
        """Return the learner for another bundle.

        Raises:
            ConfigError: there is none, or it is the user's own and does not fit the learner.
        """
        if code is None:
            raise ConfigError("the learner belongs to a code bundle, but the plan has no code")

        learner = replace(self, code=code)
        if code.bundle is not None and not any(map(code.bundle.provides, _list_strings(self.table))):
            raise ConfigError(
                'the learner names nothing in the code bundle; write model = "module:Name" for a class in its module.py,'
                " or use the learner script"
            )

        return learner

    @property
    def uses_site(self) -> bool:
        """Whether the learner needs its party's site, for the launcher."""
        return self.code.bundle is None

    @cached_property
    def learner(self) -> Learner:
        """The wrapped learner.

        Raises:
            ConfigError: the bundle is not the user's own, or the learner's settings are invalid.
        """
        if self.code.bundle is None:
            raise ConfigError(
                f"the model is defined in the code bundle {self.code.digest[:19]}; to import the copy in the run folder,"
                " pass --trust-code (in Python: hansa.read_run(folder, trust_code=True))"
            )
        with importing(self.code):
            return _build_learner(self.table, self.code.bundle.provides)

    @cached_property
    def private(self) -> DPSGDConfig | None:
        """The table's settings of DP-SGD; None if it is off."""
        return read_dp_sgd(self.table)

    def with_dp_sgd(self, config: DPSGDConfig | None) -> Bundled:
        """Return the learner with these settings of DP-SGD; with None, without it.

        Raises:
            ConfigError: the wrapped learner is not ``Torch``.
        """
        return self if config == self.private else replace(self, table=write_dp_sgd(self.table, config))

    def privacy_event(self, examples: int) -> DPSGDEvent | None:
        """Return the privacy event of one local training on this many examples, or None without DP-SGD."""
        return None if self.private is None else plan_private_steps(self.table, self.private, examples).release

    def close(self) -> None:
        """End the launched processes."""
        stop_processes(self._processes)

    def capabilities(self) -> Capabilities:
        """Return the features that can be sent to the launched process.

        A hub or node must not import the bundle, so the record cannot depend on the wrapped learner. That one checks each
        request again.
        """
        features = BASIC_FEATURES | {Feature.TRAINING_LOSS}
        is_private = self.private is not None
        if is_private:
            features &= DP_SGD_FEATURES

        frozen_tensors = None
        if self.table.get("name") == "torch":
            frozen_tensors = declare_frozen_tensors(
                self.table.get("layer_lr_scales", {}), self.table.get("unfreeze_at_round", {})
            )

        name = self.table.get("name")
        lost_state = ""
        if name in _STATE_BY_LEARNER:
            lost_state = (
                f"{name} loses {_STATE_BY_LEARNER[name]} after each round, because the learner of a code bundle has no"
                " storage between rounds; to keep that state, use the learner script, or install the model at the nodes"
            )

        return Capabilities(
            lost_state=lost_state,
            frozen_tensors=frozen_tensors,
            features=features,
            limited_by="code",
            uses_dp_sgd=is_private,
            lazy_data="supported" if name in _LAZY_LEARNERS else "unsupported",
            data_options=("weight", "missing", "event"),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            reads="examples",
            bundled_table=self.table,
            list_devices=lambda: [str(self.table.get("device", "auto"))],
            has_dp_sgd=self.private is not None,
            can_share_noise=self.table.get("name") == "torch",
            samples_by_index=True,
        )

    def check_weights(self) -> None:
        """Accept sample weights; the wrapped learner checks them when it trains."""

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the wrapped learner's initial model; on a hub or node an empty one, which :meth:`adopt` replaces."""
        if self.code.bundle is None:
            return Params.of({})
        if isinstance(example, LocalData) and get_capabilities(self.learner).lazy_data == "unsupported":
            raise ConfigError(
                "the learner needs the shape of an example; add a [data] table of sample data to the plan"
            )

        # Each node builds the model again, in its sandbox.
        requested: list[str] = []
        with importing(self.code), watch_models(requested.append):
            params = self.learner.init(rng, example)

        warn_once(self.code.digest, explain_unlisted(requested, self.code.checkpoints))
        return params

    def adopt(self, given: Params) -> Params:
        """Return the model of a file or an earlier run unchanged; the parties verify its layout."""
        return given

    def request_initial_model(self, data: Examples) -> Params:
        """Return the initial model for seed 0."""
        with importing(self.code):
            return self.learner.init(Key.root(0), data)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train as the wrapped learner does.

        Raises:
            ProgramFailed: the launched process failed, or its answer is invalid.
        """
        check_work(self, work)

        if self.code.bundle is not None:
            return self._fit_here(params, data, work, rng)

        settings, arrays = _serialize_work(msgspec.structs.replace(work, share_step=None))
        header = {"round": work.round, "work": settings, "rng": rng.digest.hex()}
        if self.private is not None:
            # The process runs the submitter's code, so the checks that the guarantee needs are made here too.
            training_key("Torch", params.flat, data, work, rng)
            header["public_size"] = data.public_size
            if data.persons is not None:
                arrays["persons"] = data.persons
            if work.share_step is not None:
                header["shares_noise"] = True

        with self._request("train", header, params, data, arrays, share_step=work.share_step) as answer:
            weight, scalars = read_metrics(answer)
            delta = answer.file.get_tensor("delta")
            if delta.shape != params.flat.shape or delta.dtype.kind != "f":
                raise Fault("sent a wrong shape", f"{delta.dtype} {delta.shape}, expected {params.flat.shape}")

        if self.private is not None:  # no noise covers the numbers of the answer, so public ones replace them
            weight = float(data.public_size)
            scalars = {"steps": float(plan_private_steps(self.table, self.private, data.public_size).steps)}

        return Update(Tensor(delta), weight, scalars)

    def _fit_here(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train in this process, with the user's own bundle."""
        share_step = work.share_step
        with ExitStack() as imports:
            imports.enter_context(importing(self.code))
            if share_step is None:
                return _fit(self.learner, params, data, work, rng)

            def share_outside_bundle(step: int, gradients: Array, examples: int) -> tuple[Array, float]:
                imports.close()  # the other simulated sites import the bundle while this one waits
                shared = share_step(step, gradients, examples)
                imports.enter_context(importing(self.code))
                return shared

            return _fit(self.learner, params, data, msgspec.structs.replace(work, share_step=share_outside_bundle), rng)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Evaluate as the wrapped learner does. A hub, which runs no bundle, returns no metrics.

        Raises:
            ProgramFailed: the launched process failed, or its answer is invalid.
        """
        if self.code.bundle is not None:
            with importing(self.code):
                return self.learner.evaluate(params, data)

        if not params.size or data.site is None or not data.site.run.bundle:
            return {}
        if isinstance(data, LocalData) and not len(data):
            return {}

        with self._request("evaluate", {"round": data.site.round or 0}, params, data, {}) as answer:
            _, metrics = read_metrics(answer)
            return metrics

    def to_native(self, params: Params) -> Any:
        """Return the wrapped learner's native model, or else the arrays by name."""
        with importing(self.code):
            learner = self.learner
            if isinstance(learner, SupportsNativeModel):
                return learner.to_native(params)
            return decode_tensors(params)

    def to_state_dict(self, params: Params) -> Mapping[str, Array]:
        """Return all tensors of the model; without the bundle, only the exchanged ones."""
        if self.code.bundle is None or not isinstance(self.learner, SupportsUnsharedTensors):
            return decode_tensors(params)
        with importing(self.code):
            return self.learner.to_state_dict(params)

    def predict(self, params: Params, x: Array) -> Array:
        """Return the wrapped learner's outputs."""
        if not isinstance(self.learner, SupportsPredict):
            raise ConfigError(f"the learner {type(self.learner).__name__} does not predict")
        with importing(self.code):
            return self.learner.predict(params, x)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the scale of the wrapped learner's outputs."""
        if not isinstance(self.learner, SupportsOutputScale):
            raise ConfigError(f"the learner {type(self.learner).__name__} does not declare the scale of its outputs")
        with importing(self.code):
            return self.learner.output_type(params, x)

    @contextmanager
    def _request(
        self,
        kind: str,
        header: Mapping[str, Any],
        params: Params,
        data: Examples,
        work_arrays: Mapping[str, Array],
        *,
        share_step: ShareStep | None = None,
    ) -> Iterator[Answer]:
        """Send the model and the examples to the party's process, which the first call launches; yield its answer."""
        site = data.site
        if site is None:
            raise ConfigError(f"the files of the code bundle {self.code.digest[:19]} are not available here")

        arrays: dict[str, Array | None] = {"flat": params.flat, **work_arrays}
        folders: Mapping[str, str] = {}
        if isinstance(data, LocalData):
            from hansa.data.lazy.portable import pack_data  # it imports PyTorch

            encoded, folders = pack_data(data)
            arrays["packed"] = np.frombuffer(encoded, np.uint8)
        else:
            arrays |= {"x": data.x, "y": data.y if data.labelled else None, "weights": data.weights}

        if site.folder not in self._processes:
            program, launch = find_launcher(self.code, site, dict(self.table), __name__)
            self._processes[site.folder] = ScriptProcess(
                name="learner", program=program, site=site, options=folders, launch=launch
            )

        task = {
            **header,
            "kind": kind,
            "total_rounds": site.rounds,
            "seed": 0,
            "party": site.name,
            "options": {},
            "config": {"params_format": "numpy"},
            "layout": serialize_layout(params.layout),
        }
        tensors = {name: np.ascontiguousarray(array) for name, array in arrays.items() if array is not None}
        with self._processes[site.folder].request(task, tensors, None, share_step=share_step) as answer:
            yield answer


def wrap_learner(learner: Learner | Mapping[str, Any], code: Code) -> Bundled:
    """Return the wrapper of a learner, or of its ``[learner]`` table, in a plan with this bundle.

    Raises:
        ConfigError: the learner is unknown, or holds an object that a launched process could not rebuild.
    """
    for key, value in _list_settings(learner).items():
        # A class or a function has a name by which to import it, and a dataclass can be written as a table.
        is_callable_instance = callable(value) and not hasattr(value, "__qualname__")
        if is_callable_instance and not is_dataclass(value):
            raise ConfigError(
                f"with a code bundle, the learner's {key} must be a class, a function or its name 'module:Name', not an"
                f" instance of {type(value).__name__}"
            )

    table = schema.write(learner)
    name = table.get("name")
    if not isinstance(name, str) or name not in registry.names("learners"):
        raise ConfigError(f"no learner is named {name!r}; {registry.suggest('learners', str(name))}")
    return Bundled(table, code)


def serve(table: Mapping[str, Any]) -> None:
    """Answer the node's tasks with the learner of a ``[learner]`` table, until the run ends."""
    session = get_session()
    assert session.folder is not None
    folder = session.folder / "code"
    paths = [path.relative_to(folder).as_posix() for path in folder.rglob("*.py")]

    # Only the file names are needed to tell which settings refer to the bundle.
    listing = Bundle(dict.fromkeys(paths, ""))
    learner = _build_learner(table, listing.provides)
    while (task := session.fetch(advance=True)) is not None:
        params = Params(task.tensors["flat"], _parse_layout(task.header["layout"]))
        data = _read_examples(task.tensors)
        if task.kind == "evaluate":
            session.answer({}, len(data), learner.evaluate(params, data))
            continue

        if "persons" in task.tensors:
            data = data.with_persons(task.tensors["persons"])
        if "public_size" in task.header:
            data = data.with_public_size(task.header["public_size"])

        work = _parse_work(task.header["work"], task.tensors)
        if task.header.get("shares_noise"):
            work = msgspec.structs.replace(work, share_step=session.share_step)

        rng = Key(bytes.fromhex(task.header["rng"]))
        update = _fit(learner, params, data, work, rng)
        session.answer({"delta": update.delta.array}, update.weight, update.scalars)


def _read_examples(tensors: Mapping[str, Array]) -> Examples:
    """Return the examples of a task."""
    if "packed" not in tensors:
        return Examples(tensors["x"], tensors.get("y"), weights=tensors.get("weights"))

    from hansa.data.lazy.portable import unpack_data  # it imports PyTorch

    return unpack_data(tensors["packed"].tobytes())


def _fit(learner: Learner, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
    """Train with the wrapped learner, which only now can be asked whether it supports the sample weights."""
    check_weights(learner, data)
    check_work(learner, work)
    return learner.fit(params, data, work, rng)


def _serialize_work(work: LocalWork) -> tuple[dict[str, Any], dict[str, Array]]:
    """Return the fields of ``work`` for a task's header, and those that are arrays for its tensors.

    Fields at their default are left out. The header names each array, so that the receiver knows which tensors to read.
    """
    settings = {}
    arrays = {}
    for item in msgspec.structs.fields(LocalWork):
        value = getattr(work, item.name)
        if isinstance(value, np.ndarray):
            arrays[item.name] = value
            settings[item.name] = "array"
        elif value != item.default:
            settings[item.name] = msgspec.to_builtins(value)

    return settings, arrays


def _parse_work(settings: Mapping[str, Any], tensors: Mapping[str, Array]) -> LocalWork:
    """Invert :func:`_serialize_work`."""
    values: dict[str, Any] = {name: tensors[name] if value == "array" else value for name, value in settings.items()}
    return LocalWork(**values)


def _parse_layout(table: Mapping[str, Any]) -> Layout:
    """Invert :func:`~hansa.core.initial_model.serialize_layout`."""
    shapes = tuple(map(tuple, table["shapes"]))
    groups = table.get("groups", {})

    return Layout(
        names=tuple(table["names"]),
        shapes=shapes,
        dtype=table["dtype"],
        buffers=frozenset(table["buffers"]),
        frozen=bytes.fromhex(table["frozen"]),
        groups={group: tuple(names) for group, names in groups.items()},
    )


def _build_learner(table: Mapping[str, Any], provides: Callable[[str], bool]) -> Learner:
    """Build the learner of a table. ``provides`` tells whether a setting's value refers to the bundle."""
    errors: list[str] = []
    learner: Any = schema.read(Learner, table, "learner", lambda place, text: errors.append(f"[{place}] {text}"))
    if errors:
        raise ConfigError("\n".join(errors))
    if uses_dp_sgd(learner) and read_dp_sgd(table) is None:
        raise ConfigError(ONLY_TORCH)
    if isinstance(learner, TreeLearner) or has_local_tensors(learner) or keeps_statistics(learner):
        raise ConfigError("a code bundle supports neither trees nor tensors that stay local; use the learner script")

    optimizer = get_capabilities(learner).optimizer
    if optimizer is not None and optimizer.keeps_state:
        raise ConfigError(
            "the learner of a code bundle has no storage between rounds; remove keep_optimizer, use the learner script, or"
            " install the model at the nodes"
        )

    # Learners cache models by their factory. Two bundles may use the same name for it, but never the same object.
    objects = {}
    for key, value in _list_settings(learner).items():
        if isinstance(value, str) and provides(value) and ":" in value:
            objects[key] = _import_object(value)

    built: Learner = replace(learner, **objects) if objects else learner
    return built


def _list_settings(learner: Any) -> dict[str, Any]:
    """Return the arguments of a learner that is a dataclass; nothing for a table."""
    if is_dataclass(learner):
        return {item.name: getattr(learner, item.name) for item in fields(learner) if item.init}
    return {}


def _import_object(reference: str) -> Any:
    module, _, name = reference.partition(":")
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError, SyntaxError) as error:
        raise ConfigError(f"{reference!r} cannot be imported from the code bundle: {error}") from error


def _list_strings(value: Any) -> Iterator[str]:
    """Yield every string among the values of nested tables and lists."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from _list_strings(item)
    elif isinstance(value, list):
        for item in value:
            yield from _list_strings(item)


WRAP_LEARNER.provide(wrap_learner)
