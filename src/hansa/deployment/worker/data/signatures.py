"""The signature of the data with which a node took part in a run, kept in ``HOME/signatures/RUN/features.json``.

A *signature* describes a model's input: its columns, their preprocessing and its classes. It is no digital signature.
It holds the party's own statistics, so it never leaves the node. ``hansa fetch`` adds it to the run's models, and a later
run that resumes or starts from this one encodes its data in the same way.

The worker learns the folders from two extra entries in its serialized data binding, which is called ``table`` below.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from hansa.artifacts import prediction
from hansa.core import folder_digests
from hansa.core.examples import has_index_names
from hansa.core.platforms import write_atomically
from hansa.data import Columns, FederatedData
from hansa.data.forms import Tables
from hansa.data.readers.inference_rows import get_party_recipe
from hansa.data.readers.table_evidence import require_same_percentages
from hansa.data.signature.affine import Affine
from hansa.data.signature.digests import digest_encoding, digest_names
from hansa.data.signature.rare_levels import NONE_RARE, RareLevels, align_without_rare
from hansa.data.signature.signature import Signature, describe, parse_signature
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.worker.data.binding import EARLIER_SIGNATURE, SIGNATURE
from hansa.errors import ConfigError, DataError

_LISTING: Final = "digests.json"
_MAX_LISTED: Final = 20


def read(folder: Path) -> Signature | None:
    """Return the signature that a folder records, if any.

    Raises:
        ConfigError: its file is missing or damaged.
    """
    damage = folder_digests.find_damage(folder, folder / _LISTING)
    if damage:
        raise ConfigError(
            f"the record of how run {folder.name} encoded its data is damaged: {damage}; train its model again"
        )

    content = prediction.read_schema(folder)
    return parse_signature(content) if content else None


def has_earlier(table: Mapping[str, Any]) -> bool:
    """Return whether an earlier attempt or run has fixed the encoding."""
    return _read_earlier(table) is not None


def align_to_earlier(data: FederatedData, table: Mapping[str, Any], rare: RareLevels = NONE_RARE) -> FederatedData:
    """Encode the data as in an earlier attempt of the run, or else as in the run that it starts from.

    Raises:
        DataError: its columns or classes have changed since, or it has a new level that is not ``rare``.
    """
    earlier = _read_earlier(table)
    if earlier is None or not _has_features(data):
        return data

    try:
        return align_without_rare(data, earlier, rare)
    except DataError as error:
        raise DataError(f"the earlier model does not fit this dataset: {error}") from None


def _read_earlier(table: Mapping[str, Any]) -> Signature | None:
    """Return the signature of an earlier attempt of the run, or else of the run that it starts from."""
    for entry in (SIGNATURE, EARLIER_SIGNATURE):
        if entry in table:
            signature = read(Path(table[entry]))
            if signature is not None:
                return signature
    return None


def record(data: FederatedData, party: str, table: Mapping[str, Any]) -> None:
    """Record the signature of the data with which a run's program starts."""
    if SIGNATURE not in table or not _has_features(data):
        return

    folder = Path(table[SIGNATURE])
    signature = describe(data)
    if party in signature.recipe.get("parties", ()):  # a partitioned source has the moments of every party
        signature = structs.replace(signature, recipe=dict(get_party_recipe(signature.recipe, party)))

    folder.parent.mkdir(mode=0o700, exist_ok=True)
    folder.mkdir(mode=0o700, exist_ok=True)
    (folder / _LISTING).unlink(missing_ok=True)  # so that a crash leaves no digest of the previous file
    write_atomically(folder / prediction.FILE, prediction.serialize_schema(signature))
    folder_digests.write_listing(folder, folder / _LISTING)


def _has_features(data: FederatedData) -> bool:
    """Return whether the data has the features of one horizontal model, unlike vertical columns or a query's tables."""
    return not isinstance(data, Columns | Tables) and not data.origin.raw.error


def check_model_file(signature: Signature | None, shape: DataShape | None) -> None:
    """Check a model file's signature against the digests of the parties' data.

    Raises:
        ConfigError: the parties have other columns or classes, or lack the scaling that the model was trained with.
        DataError: the model reads percentages on another scale.
    """
    if signature is None or shape is None or shape.is_lazy or has_index_names(signature.features):
        return

    # The shape does not tell the parties' units, so they are taken to be those of the model's training.
    require_same_percentages(signature.recipe, signature.recipe)

    # A model that these parties have trained fits, even if it has placeholders for the names that they did not share.
    if signature.digest == digest_encoding(shape.names, shape.codes, shape.standardize):
        return

    _require_same_names(signature, shape)

    parties_are_unscaled = shape.standardize == "none" and not shape.codes
    has_exact_names = shape.names == digest_names(signature.features, signature.classes)
    has_common_scaling = "parties" not in signature.recipe
    if parties_are_unscaled and has_exact_names and has_common_scaling and Affine.of(signature.recipe).scales:
        raise ConfigError(
            "[inputs] model: the model was trained on scaled columns, but the parties do not scale theirs; put the"
            " model's means and deviations into the plan's codebook"
        )


def _require_same_names(signature: Signature, shape: DataShape) -> None:
    """Check that the parties have the model's features and classes, in its order."""
    features = signature.features
    classes = signature.classes

    # The parties' data may number its features or classes instead of naming them.
    digests = {
        digest_names(feature_names, class_names)
        for feature_names in (features, _number(features))
        for class_names in (classes, _number(classes))
    }
    if shape.names in digests or shape.matches_ignoring_case(features, classes, signature.codes):
        return

    listed = "the features " + ", ".join(features[:_MAX_LISTED])
    if len(features) > _MAX_LISTED:
        listed += ", ..."
    if classes:
        listed += " and the classes " + ", ".join(classes[:_MAX_LISTED])
    raise ConfigError(
        "[inputs] model: the parties' columns or classes differ in name or order from those of the model, which has"
        f" {listed}"
    )


def _number(names: Sequence[str]) -> list[str]:
    """Return the indices of names, as strings."""
    return [str(index) for index in range(len(names))]
