"""The provenance of a simulated run: its data and its ancestors, from which its model's guarantee follows."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa.artifacts.ancestors import fingerprint_source, make_key, trace_file, trace_input, trace_run, trace_selection
from hansa.core.examples import Examples, LocalData
from hansa.data import FederatedData
from hansa.data.federated import Packed
from hansa.plan import Plan, plain
from hansa.privacy.lineage import Ancestor, make_unknown, select_data_inputs
from hansa.privacy.statement import Statement, statement

_SAMPLED_ROWS: Final = 64


@final
@dataclass(frozen=True)
class Provenance:
    """What a run's privacy statement and summary need beside the plan. The accountant runs only for the statement.

    Args:
        ancestors: the runs and files that the run derives from.
        fingerprints: identify its data.
        population, sizes: as for :func:`hansa.privacy.statement.statement`.
        began: the run's start in Unix time.
        emulates_secure_sums: whether the run omitted the cryptography of its secure sums.
        pools_test_rows: whether the central test set is known to be only the parties' held-out rows together.
        has_secret_noise: whether the run's noise came from the operating system, and not from its seed.
    """

    ancestors: tuple[Ancestor, ...] = ()
    fingerprints: tuple[str, ...] = ()
    population: int | None = None
    sizes: tuple[int, ...] = ()
    began: float = 0.0
    emulates_secure_sums: bool = False
    pools_test_rows: bool = False
    has_secret_noise: bool = False

    def build_statement(self, plan: Plan) -> Statement:
        """Return the run's privacy statement, with its lineage."""
        result = statement(plan, self.population, self.sizes)
        if not self.has_secret_noise:
            result = result.as_rehearsal()
        result = result.with_lineage(self.ancestors, self.fingerprints)

        if self.emulates_secure_sums:
            from hansa.artifacts import emulation_labels  # only a run needs it, and hansa explain should start quickly

            return structs.replace(result, warnings=(emulation_labels.WARNING, *result.warnings))
        return result


def pools_test_rows(data: object) -> bool:
    """Return whether the data is known to have no test set besides the parties' own. It reads no lazy data."""
    if not isinstance(data, Packed):
        return False

    predefined = data.predefined_test
    return predefined is None or predefined.rows is not None


def fingerprint_data(plan: Plan, role_data: Iterable[FederatedData]) -> tuple[str, ...]:
    """Return fingerprints that two runs share if they read the same table, however it is partitioned and split."""
    fingerprints = [] if plan.data is None else list(fingerprint_source(plain(plan)))
    for data in role_data:
        fingerprints += [f"rows:{digest}" for digest in _hash_data(data)]
    return tuple(fingerprints)


def _hash_data(data: FederatedData) -> Iterator[str]:
    """Yield a digest for each form of the data, so that a run on its arrays matches one that read it lazily."""
    is_lazy = isinstance(data.example, LocalData)
    if not is_lazy:
        yield _hash_rows(data)
    if is_lazy or data.origin.identities:  # lazy rows are not read, so the descriptions of the sources identify them
        identities = list(data.origin.identities or data.names)
        yield sha256(json.dumps(identities).encode()).hexdigest()[:16]


def _hash_rows(data: FederatedData) -> str:
    """Hash evenly spaced rows of the underlying arrays, so that the cost does not grow with the data."""
    example = data.example
    x, y = example.base if example.labelled else (example.x, None)
    indices = np.linspace(0, len(x) - 1, min(len(x), _SAMPLED_ROWS), dtype=np.int64)
    rows = Examples(x, y, indices)

    # Standardized features change with the split, but the targets do not.
    values = rows.y if data.standardize != "none" and rows.labelled else rows.x
    return sha256(repr((len(x), data.features)).encode() + np.asarray(values).tobytes()).hexdigest()[:16]


def trace_inputs(plan: Plan, overrides: Mapping[str, Any], runs: Path) -> tuple[Ancestor, ...]:
    """Return the ancestors of a run. The arguments are those of :func:`hansa.simulation.inputs.resolve_inputs`."""
    ancestors: list[Ancestor] = []
    for name in select_data_inputs({**dict.fromkeys(overrides, ""), **plan.inputs}):
        if name in overrides:
            ancestors += _trace_override(overrides[name], plan.inputs.get(name, name), runs)
        else:
            ancestors += trace_input(plan, name, runs)

    return (*ancestors, *trace_selection(plan, runs))


def _trace_override(source: Any, reference: str, runs: Path) -> tuple[Ancestor, ...]:
    """Return the lineage of an input that the caller passed: a model file's path, a saved run or a run in memory."""
    if isinstance(source, str | Path):
        return trace_file(Path(source), runs)

    provenance = getattr(source, "provenance", None)
    if not isinstance(provenance, Provenance):
        if source.folder is None:
            return (make_unknown(reference),)
        return trace_run(source.folder)

    # A run in memory is not read from its folder, which another run may have replaced since.
    if source.folder:
        name = source.folder.resolve().name
    else:
        name = source.plan.name or reference.removeprefix("run:")

    key = make_key(source.plan.digest, provenance.began)
    return provenance.build_statement(source.plan).pass_on(name, key)
