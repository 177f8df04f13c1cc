"""Decide from manifests whether the model from which a run started was trained on a party.

Unlearning trains a run again without some parties, which removes nothing if they also shaped its initial model. The evidence
is the digests in the earlier run's :mod:`manifest <hansa.artifacts.manifest>`, and in those of the runs from which that one
started. Each gives a verdict, and the worst counts.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeAlias

from hansa.artifacts import manifest_file, model_file
from hansa.artifacts.manifest import DataRecord, InputRecord, Manifest
from hansa.artifacts.party_states import SavedStates
from hansa.errors import ConfigError
from hansa.simulation.parties import Earlier
from hansa.simulation.recording.build import INITIAL_MODELS, digest_input

Influence: TypeAlias = Literal["none", "unknown", "certain"]
_ORDER: tuple[Influence, ...] = ("none", "unknown", "certain")
"""The verdicts from best to worst."""


def trace_influence(source: Earlier | Path, data: DataRecord, parties: Collection[str]) -> Influence:
    """Return whether some parties influenced an earlier run or a model file, directly or through its own inputs.

    The answer is ``"none"`` only if every party of that run had exactly the rows of a party that remains. Digests cannot
    show that two different sets of rows are disjoint, so the influence on a model of other data is ``"unknown"``.

    Args:
        source: a run in memory, a run folder or a model file.
        data: the record of the data to which ``parties`` belong.
        parties: the names of the parties.
    """
    folder = _find_folder(source)
    manifest = getattr(source, "manifest", None)
    if manifest is None and folder is not None:
        manifest = manifest_file.read(folder)

    # A manifest without a checkpoint key was only reconstructed from the folder's other files, and lacks the digests of rows.
    if not isinstance(manifest, Manifest) or not manifest.checkpoint_key:
        return "unknown"

    influences = [_compare_data(earlier, manifest.removed, data, parties) for earlier in manifest.data.values()]

    # The manifest does not tell where a model object's weights came from, or what a run read before it was resumed with changes.
    is_partly_unverified = bool(manifest.unverified.keys() - {"data"})
    if manifest.weights or manifest.changed or is_partly_unverified:
        influences.append("unknown")

    for name, record in manifest.inputs.items():
        location = _locate_model(name, record, folder or Path())
        if location is None:
            influences.append("unknown")
        elif folder is not None and _find_folder(location) == folder.resolve():
            influences.append("unknown")  # the input is in the run's own folder, so following it would never end
        else:
            influences.append(trace_influence(location, data, parties))

    return max(influences, key=_ORDER.index)


def _find_folder(source: Earlier | Path) -> Path | None:
    """Return the folder of the run that a source comes from, if it has one."""
    if not isinstance(source, Path):
        return source.folder
    if source.is_dir():
        return source
    return source.parent if source.name in (model_file.FILE, model_file.BEST) else None


def _locate_model(name: str, record: InputRecord, folder: Path) -> Path | None:
    """Return the model file behind an input of the run in ``folder``, if it is still there and unchanged."""
    if not record.path or name not in INITIAL_MODELS:
        return None

    path = (folder / record.path).resolve()
    if path.is_dir():
        path /= model_file.FILE

    with suppress(ConfigError, OSError):
        # The digest is defined for the states of a run's parties, so the model is wrapped as the state of a nameless one.
        states = SavedStates({"": model_file.load_initial_model(path)})
        if digest_input(name, states) == record.digest:
            return path
    return None


def _compare_data(
    earlier: DataRecord, removed: Collection[str], data: DataRecord, parties: Collection[str]
) -> Influence:
    """Return whether ``parties`` of ``data`` have rows in the data of an earlier run that left out ``removed``."""
    # Each element is one digest of all of a party's rows, so these sets show equal parties, but no partial overlap.
    trained_rows = {digests.rows for name, digests in earlier.parties.items() if name not in removed}
    remaining_rows = {digests.rows for name, digests in data.parties.items() if name not in parties}
    lists_all_parties = len(earlier.parties) == earlier.settings.get("parties")  # a large population lists only some

    has_same_rows = earlier.content == data.content
    has_same_parties = has_same_rows and earlier.assignment == data.assignment and earlier.settings == data.settings

    # Global standardization carries every party's rows into the features of all others, so it rules out "none".
    if earlier.settings.get("standardize") != "global":
        if lists_all_parties and trained_rows <= remaining_rows:
            return "none"
        if has_same_parties and set(parties) <= set(removed):
            return "none"

    # A name identifies a party across data sets only if no partitioner made it up, in which case the assignment is empty.
    has_real_names = bool(earlier.assignment)
    matches_by_name = has_real_names and any(name in earlier.parties and name not in removed for name in parties)
    matches_by_rows = any(data.parties[name].rows in trained_rows for name in parties if name in data.parties)
    return "certain" if matches_by_name or matches_by_rows or has_same_rows else "unknown"
