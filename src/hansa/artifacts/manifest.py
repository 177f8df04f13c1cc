"""A run's manifest: everything that determined its result, however it was passed.

Resuming, unlearning and comparing all ask the manifest whether two runs are the same. Each of its values has a dotted
path, in the spelling that plans have:

=========================  ========================================================================================
``seed``, ``protocol.*``   the plan's settings that differ from their defaults
``simulation.*``           faults, devices, attacks, and the digests of the server's and the public examples
``data.*``                 the fields of :class:`DataRecord`; ``data.ROLE.*`` if several roles own data
``inputs.NAME``            the digest of an earlier run's states or of a model file
``code.PATH``              the digest of the user's code behind a setting, such as ``code.learner.model``
``weights.PATH``           the digest of the weights of a model that was passed as an object
``removed``                the parties that were unlearned
=========================  ========================================================================================
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, final

import msgspec

_MAX_NAMED_PARTIES: Final = 3


@final
class PartyDigests(msgspec.Struct, frozen=True):
    """The digests of one party's data.

    Args:
        train, test: of the examples as the learner reads them, in their order.
        rows: of both sets together before standardization, in any order. It does not depend on the split.
    """

    train: str
    test: str
    rows: str


@final
class DataRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a manifest knows of the data of one role. An empty digest is unknown.

    Args:
        settings: how the data was divided: ``partition``, ``parties``, ``test``, ``seed`` and so on, as in ``[data]``.
        source: the rest of the plan's ``[data]`` table, if the run read it; in a networked run, the nodes' datasets.
        digest: covers the name and the examples of every party, and the central test set. Resuming depends on it.
        content: covers the source's rows, whichever party holds them.
        assignment: covers which party holds which rows, unless a partitioner drew that from the seed.
        parties: each party's digests, by name. A large population lists only its first parties.
        examples: the number of training examples, to explain a mismatch; None if it is unknown or private.
        portable: stands in for the digests under another Python version, if they cover the bytecode of a loader or generator.
            For embedded data it covers all but the features, and is compared instead if another PyTorch computed those.
    """

    settings: dict[str, Any] = {}
    source: dict[str, Any] = {}
    digest: str = ""
    content: str = ""
    assignment: str = ""
    parties: dict[str, PartyDigests] = {}
    examples: int | None = None
    portable: str = ""


@final
class InputRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """An earlier run or a model file from which a run started.

    Args:
        digest: covers the model, or the parties' states. If they are unknown, this is the input's name in the plan.
        path: the run folder or the file, relative to this run's folder; empty for a run in memory. It is no difference.
    """

    digest: str
    path: str = ""


@final
class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that determined a run's result.

    >>> first = Manifest(plan={"seed": 0, "protocol": {"name": "fedavg", "rounds": 5}})
    >>> second = Manifest(plan={"seed": 1, "protocol": {"name": "fedavg", "rounds": 5}})
    >>> first.differences(second), first.experiment() == second.experiment()
    ({'seed': (0, 1)}, True)

    Args:
        plan: the plan's tables, without ``[data]`` and ``[inputs]``.
        simulation: the simulation settings that affect the result and differ from their defaults.
        data: the data by role. If one role owns all data, its key is empty.
        inputs: the earlier runs and model files, by input name.
        code: the digest of the user's code, by the path of the setting that names it.
        weights: the digest of each model object's initial weights, by the same paths.
        removed: the parties that were unlearned, sorted by name.
        changed: the values that a resumed run was allowed to change, each with its earlier values.
        unverified: the paths that are not covered in full, each with the reason.
        python: the Python version. Digests of bytecode cannot be compared between two versions.
        portable: the digests of source text that then stand in for those of ``code``.
        compared_by_source: the paths of ``code`` whose digests Hansa computed in another way, so that ``portable`` stands in.
        embedded_with: the version of PyTorch that computed the plan's embeddings. Another may round them differently.
        checkpoint_key: identifies the checkpoints of this run.
    """

    plan: dict[str, Any] = {}
    simulation: dict[str, Any] = {}
    data: dict[str, DataRecord] = {}
    inputs: dict[str, InputRecord] = {}
    code: dict[str, str] = {}
    weights: dict[str, str] = {}
    removed: tuple[str, ...] = ()
    changed: dict[str, list[Any]] = {}
    unverified: dict[str, str] = {}
    python: str = ""
    portable: dict[str, str] = {}
    compared_by_source: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    embedded_with: str = ""
    checkpoint_key: str = ""

    def __repr__(self) -> str:
        unverified = f", unverified: {', '.join(self.unverified)}" if self.unverified else ""
        return f"<Manifest: {len(self.values())} values{unverified}>"

    def values(self) -> dict[str, Any]:
        """Return the manifest's values by dotted path, without the digests of single parties."""
        values = flatten(self.plan) | flatten({"simulation": self.simulation})
        for role, record in self.data.items():
            values |= _flatten_data(record, get_data_path(role))

        values |= {f"inputs.{name}": record.digest for name, record in self.inputs.items()}
        values |= flatten({"code": self.code, "weights": self.weights, "changed": self.changed})
        if self.removed:
            values["removed"] = list(self.removed)
        return values

    def differences(self, other: Manifest) -> dict[str, tuple[Any, Any]]:
        """Return the paths at which two manifests differ, each with both values; None where one has no value."""
        first = self.values()
        second = other.values()
        paths = dict.fromkeys([*first, *second])
        return {path: (first.get(path), second.get(path)) for path in paths if first.get(path) != second.get(path)}

    def list_incomparable(self, current: Manifest) -> list[str]:
        """Return the paths at which this recorded manifest may differ from ``current`` only because of a software version.

        A path whose portable digest has changed is not among them.
        """
        has_other_python = self.python not in ("", current.python)
        has_other_torch = self.embedded_with != current.embedded_with

        by_source = list(current.portable) if has_other_python else self.compared_by_source or ()
        paths = [
            f"code.{path}"
            for path, text in current.portable.items()
            if path in by_source and self.portable.get(path, text) == text
        ]
        if has_other_python:
            paths += [f"{get_data_path(role)}.partition.code" for role in current.data]

        if has_other_python or has_other_torch:
            for role, record in current.data.items():
                path = get_data_path(role)
                if record.portable and self.data.get(role, record).portable in ("", record.portable):
                    paths += [f"{path}.digest", f"{path}.content", f"{path}.assignment"]

        if not paths:
            return []
        return [path for path, values in self.differences(current).items() if path in paths and all(values)]

    def experiment(self) -> dict[str, Any]:
        """Return the values that are equal for two runs exactly if they are repetitions of one experiment.

        They leave out the seeds of the run and of the partition, and the digests that follow from these. The plan's name
        and the location of its data are only labels. They count only if the run is not verified in full, because they
        may then be all that tells two experiments apart.
        """
        omitted = {"seed", "simulation.public.source", "simulation.server.source"}
        if not self.unverified:
            omitted.add("name")

        for role, record in self.data.items():
            path = get_data_path(role)
            omitted |= {f"{path}.seed", f"{path}.digest"}
            if record.content and path not in self.unverified:
                omitted |= _flatten_data(DataRecord(source=record.source), path).keys()

        return {path: value for path, value in self.values().items() if path not in omitted}

    def explain(self, other: Manifest, paths: Iterable[str]) -> str:
        """Describe for an error message how this manifest differs from ``other`` at some of their differing paths."""
        differences = self.differences(other)
        sections: dict[str, list[str]] = {}
        for path in paths:
            section = path.partition(".")[0]
            heading = _HEADINGS.get(section, "a different plan")
            if section == "data":
                sections[heading] = self._explain_data(other)
            elif section in ("code", "weights", "inputs"):
                sections.setdefault(heading, []).append(path.removeprefix(f"{section}."))
            else:
                sections.setdefault(heading, []).append(_describe_change(path, *differences[path]))

        return " and ".join(f"{heading} ({'; '.join(details[:5])})" for heading, details in sections.items())

    def _explain_data(self, other: Manifest) -> list[str]:
        details = []
        for role, record in self.data.items():
            other_record = other.data.get(role, DataRecord())
            if record != other_record:
                details += _explain_record(record, other_record, get_data_path(role))
        return details


_HEADINGS: Final = {
    "simulation": "different simulation settings",
    "data": "different data",
    "inputs": "different inputs",
    "code": "different code",
    "weights": "different initial weights",
    "removed": "different removed parties",
}


def get_data_path(role: str) -> str:
    """Return the dotted path of a key of :attr:`Manifest.data`."""
    return f"data.{role}" if role else "data"


def flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested tables into dotted keys, with list indices in brackets.

    >>> flatten({"seed": 1, "learner": {"optimizer": {"rate": 0.1}}, "aggregation": [{"name": "clip"}]})
    {'seed': 1, 'learner.optimizer.rate': 0.1, 'aggregation[0].name': 'clip'}
    """
    flattened: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            flattened |= flatten(value, f"{prefix}{key}.")
        elif isinstance(value, list) and value and all(isinstance(item, Mapping) for item in value):
            for index, item in enumerate(value):
                flattened |= flatten(item, f"{prefix}{key}[{index}].")
        else:
            flattened[f"{prefix}{key}"] = value

    return flattened


def _flatten_data(record: DataRecord, path: str) -> dict[str, Any]:
    table = record.source | record.settings
    digests = {"digest": record.digest, "content": record.content, "assignment": record.assignment}
    known_digests = {name: digest for name, digest in digests.items() if digest}
    return flatten(table | known_digests, f"{path}.")


def _describe_change(path: str, recorded: Any, current: Any) -> str:
    before, after = ("unset" if value is None else repr(value) for value in (recorded, current))
    return f"{path} was {before:.60}, not {after:.60}"


def _explain_record(recorded: DataRecord, current: DataRecord, path: str) -> list[str]:
    """Return the most telling differences between two records of one role's data."""
    parties = (recorded.settings.get("parties"), current.settings.get("parties"))
    if None not in parties and parties[0] != parties[1]:
        return [f"{parties[0]} parties, not {parties[1]}"]

    first, second = (_flatten_data(DataRecord(record.settings, record.source), path) for record in (recorded, current))
    details = [
        _describe_change(key, first[key], second[key]) for key in first if first[key] != second.get(key, first[key])
    ]

    examples = (recorded.examples, current.examples)
    if None not in examples and examples[0] != examples[1]:
        return [*details, f"{examples[0]} training rows, not {examples[1]}"]

    changed = [name for name, digests in recorded.parties.items() if current.parties.get(name) != digests]
    if changed:
        more = " and others" if len(changed) > _MAX_NAMED_PARTIES else ""
        details.append(f"the examples of {', '.join(changed[:_MAX_NAMED_PARTIES])}{more}")
    return details or ["the central test set, the order of the parties, or examples that are not listed by party"]
