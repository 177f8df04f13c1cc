"""What the attacker of an end-to-end DP audit observes of one run: its status, records, results and messages, as numbers."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from hansa.core.learner import uses_dp_sgd
from hansa.core.metric_names import get_split
from hansa.core.params import Params
from hansa.core.privacy.claim import DPClaim
from hansa.core.protocol import View
from hansa.core.tensor import Tensor
from hansa.data import FederatedData
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.plan import Plan
from hansa.privacy.claims import has_central_noise
from hansa.simulation.simulate import try_simulate

Observation = dict[str, npt.NDArray[np.float32]]
"""One run's outputs by name, each flattened. A string is part of the name, with the value 1."""
_MESSAGES_PER_LINK: Final = 2
"""How many messages of one type between two parties are read in full; later ones are only counted."""
_MAX_ELEMENTS: Final = 50_000
"""The number of elements of a tensor that are read, evenly spaced."""


def _is_test_metric(name: str) -> bool:
    """Return whether a metric follows from test rows, which every claim excludes."""
    return get_split(name) in ("test", "party") or name.startswith("best_")


def observe_run(plan: Plan, data: FederatedData, claim: DPClaim) -> Observation:
    """Run the plan once, and return the attacker's view without the outputs that ``claim`` excludes."""
    plan = plan.for_parties(len(data))
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    servers = [name for name, role in roles.items() if not role.multi_party]
    run = try_simulate(plan, data, record=(*servers, *data.names), progress=False)

    outputs: dict[str, Any] = {"status": run.status, "cause": run.cause, "model": run.params}
    outputs |= {f"result of {name}": run.results.get(name) for name in servers}
    for record in run.history:
        metrics = {name: value for name, value in record.metrics.items() if not _is_test_metric(name)}
        fields = {name: getattr(record, name) for name in ("note", "verdicts", "invited", "credits")}
        outputs[f"round {record.round}"] = metrics | fields

    # A server that is trusted to add the noise receives updates without any.
    is_server_trusted = has_central_noise(claim)
    receivers = [name for name in run.journals if not (is_server_trusted and name in servers)]
    outputs |= _collect_messages({name: run.view(name) for name in receivers})

    # Under DP-SGD, the numbers of training examples are public, so the outputs that only state them are dropped.
    public_counts = set()
    if uses_dp_sgd(plan.learner):
        public_counts = {*data.sizes.tolist(), int(data.sizes.sum())}

    observation = {}
    for name, output in outputs.items():
        for path, values in _flatten(name, output):
            is_count = path.endswith((".examples", ".weight")) and values.size == 1
            if not (is_count and values.item() in public_counts):
                observation[path] = values

    return observation


def _collect_messages(views: Mapping[str, View]) -> dict[str, Any]:
    """Return the first messages on each link and the number of all, except for those that carry metrics."""
    outputs: dict[str, Any] = {}
    counts: Counter[str] = Counter()
    for receiver, view in views.items():
        for sender, message in view.messages:
            if isinstance(message, SiteEvaluation):  # every claim excludes test metrics
                continue

            link = f"{type(message).__name__} from {sender} to {receiver}"
            counts[link] += 1
            if counts[link] <= _MESSAGES_PER_LINK:
                outputs[f"{link} #{counts[link]}"] = message

    outputs["number of"] = counts
    return outputs


def _flatten(path: str, value: Any) -> Iterator[tuple[str, npt.NDArray[np.float32]]]:
    """Yield the leaves of a message, record or result, as the entries of an :data:`Observation` under ``path``."""
    if isinstance(value, Params):
        value = value.flat
    elif isinstance(value, Tensor):
        value = value.array

    if isinstance(value, np.ndarray | np.number | int | float) and np.asarray(value).dtype.kind in "biuf":
        stride = 1 + np.size(value) // _MAX_ELEMENTS
        elements = np.ravel(value)[::stride]
        # The clip keeps NaN and overflow as visible outliers whose squares still fit in float32.
        finite = np.nan_to_num(elements.astype(np.float64), nan=-1e15).clip(-1e15, 1e15)
        name = f"{path} of shape {np.shape(value)}" if np.ndim(value) else path
        yield name, finite.astype(np.float32)
    elif isinstance(value, bytes | memoryview):
        yield f"length of {path}", np.array([len(value)], np.float32)
    elif isinstance(value, str):
        yield f"{path} = {value!r}", np.ones(1, np.float32)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _flatten(f"{path}.{key}", item)
    elif isinstance(value, list | tuple):
        yield from _flatten(path, dict(enumerate(value)))
    elif isinstance(value, msgspec.Struct):
        yield from _flatten(path, msgspec.structs.asdict(value))
    elif dataclasses.is_dataclass(value):
        yield from _flatten(path, {field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
