"""Export a run's model in the format selected by the file extension."""

from __future__ import annotations

import json
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError

from hansa.artifacts import model_file
from hansa.artifacts.model_artifact import ModelArtifact
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.data.signature.affine import Affine
from hansa.errors import ConfigError, find_closest, join_names
from hansa.export.model_card import model_card
from hansa.export.onnx_model import to_onnx
from hansa.export.skops_model import to_skops
from hansa.export.tree_models import to_lightgbm, to_xgboost

if TYPE_CHECKING:
    from hansa.simulation.run import Run

EXTENSIONS = (".onnx", ".skops", ".json", ".txt", ".md", ".safetensors")
"""Supported extensions: ONNX, skops, XGBoost JSON, LightGBM text, a Markdown model card and safetensors."""


def export(
    run: Run | SavedRun | ModelArtifact,
    file: str | Path,
    shape: Sequence[int] = (),
    license: str = "",
    party: str = "",
    *,
    best: bool = False,
) -> None:
    """Export a run's model or its model card.

    For tabular models, the ONNX, skops, XGBoost and LightGBM files include the imputation and the scaling, so they take
    a table's own numbers, with NaN for a missing one. A categorical column is encoded as in training, for example one-hot
    into inputs named ``COLUMN=CATEGORY``; :meth:`~hansa.artifacts.model_artifact.ModelArtifact.transform` with
    ``scale=False`` does so. An ONNX file also stores the column names, class names and plan digest as metadata. That of
    boosted trees takes a date in place of the variables that are its parts; see :func:`~hansa.export.to_onnx`.

    Args:
        run: a simulated, fetched or saved run that has a model, or one of its models. A model card needs a run folder.
        file: the output path; its extension must be one of :data:`EXTENSIONS`.
        shape: the feature shape of one example, if the run folder does not record it.
        license: the license for the model card.
        party, best: choose among a run's models, as for :meth:`~hansa.artifacts.saved_run.SavedRun.artifact`.

    Raises:
        ConfigError: the run has no model, the extension is unknown, the format cannot represent the model, or the
            model's scales are not recorded.
        DataError: features were standardized per party and ``party`` is missing or unknown.
    """
    file = Path(file)
    check_extension(file)

    try:
        if isinstance(run, ModelArtifact):
            _write(run, file, shape)
        elif file.suffix == ".md":
            file.write_bytes(model_card(_read_folder(run), license).encode())
        elif isinstance(run, SavedRun) and file.suffix == ".safetensors" and run.models and not (party or best):
            # The run's own model file is copied as it is.
            run.params  # noqa: B018 - raises if the file is damaged
            file.write_bytes((run.folder / model_file.FILE).read_bytes())
        else:
            _write(run.artifact(party=party, best=best), file, shape)
    except (OSError, SafetensorError) as error:
        reason = getattr(error, "strerror", "") or error
        raise ConfigError(f"{file} cannot be written: {reason}") from None


def check_extension(file: Path) -> None:
    """Raise :class:`~hansa.errors.ConfigError` unless a file's extension names a format."""
    if file.suffix not in EXTENSIONS:
        message = f"{file} must end in {', '.join(EXTENSIONS)}"
        closest = find_closest(file.suffix, EXTENSIONS)
        if file.suffix in (".pt", ".pth"):
            message += (
                "; for PyTorch, export to .safetensors and pass safetensors.torch.load_file(FILE) to load_state_dict"
            )
        elif closest is not None:
            message += f"; did you mean '{closest}'?"
        raise ConfigError(message)


def _read_folder(run: Run | SavedRun) -> SavedRun:
    """Return a run's files, from which its model card is made."""
    if isinstance(run, SavedRun):
        return run
    if run.folder is None:
        raise ConfigError("a model card is made from the run folder; pass folder= to hs.simulate or job.result")
    return read_run(run.folder)


def _write(artifact: ModelArtifact, file: Path, shape: Sequence[int]) -> None:
    """Write one model in the format of the file's extension."""
    learner = artifact.learner
    params = artifact.params
    if file.suffix == ".md":
        raise ConfigError("a model card describes a whole run, so it needs the run folder")

    embedded = artifact.signature.recipe.get("embeddings")
    if embedded and file.suffix != ".safetensors":
        warnings.warn(
            f"{file.name} cannot hold the backbone of {join_names(map(repr, embedded))}, so it takes features instead of"
            " images or texts; compute them with hansa.read_model(FILE).transform(rows, scale=False), or export to"
            " .safetensors, which hansa predict reads",
            stacklevel=3,
        )

    if file.suffix == ".safetensors":
        artifact.save(file)
    elif file.suffix == ".onnx":
        file.write_bytes(_export_onnx(artifact, shape))
    elif file.suffix == ".skops":
        file.write_bytes(to_skops(learner, params, artifact.recipe))
    else:
        convert = to_xgboost if file.suffix == ".json" else to_lightgbm
        scaling = Affine.of(artifact.recipe).to_recipe()
        file.write_bytes(convert(learner, params, scaling, artifact.signature.features))


def _export_onnx(artifact: ModelArtifact, shape: Sequence[int]) -> bytes:
    """Return a model's ONNX file, with its columns, classes and origin as metadata."""
    signature = artifact.signature
    recipe = artifact.recipe
    metadata = {
        "columns": json.dumps(signature.features or recipe.get("columns") or []),
        "classes": json.dumps(signature.classes),
        "plan": artifact.plan_digest,
        "model": artifact.variant,
    }
    if signature.targets:
        metadata["targets"] = json.dumps(signature.targets)
    if "embeddings" in recipe:
        metadata["embeddings"] = json.dumps(recipe["embeddings"])
    shape = tuple(shape) or tuple(signature.shape)

    return to_onnx(artifact.learner, artifact.params, shape, recipe=recipe, facts=metadata, dtype=signature.dtype)
