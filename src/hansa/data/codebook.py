"""Codebooks: a feature encoding that all parties agree on.

Without one, each party encodes only the categories that it has, and imputes and scales with its own statistics. With a
codebook, equal raw values map to equal features at every party.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf, isfinite
from pathlib import Path
from typing import Any, Final, final
from unicodedata import normalize

from hansa.config import schema
from hansa.config.source_strings import Source
from hansa.config.text_files import explain_syntax_error
from hansa.config.toml import parse_toml, read_toml_text
from hansa.core.table.codebook_keys import RECIPE_STD
from hansa.data.dataset import Dataset
from hansa.data.standardization import moments
from hansa.errors import ConfigError, DataError


@final
@dataclass(frozen=True, slots=True)
class CodebookEntry:
    """The encoding of one column.

    Args:
        categories: all categories that the column may contain, in code order; empty for a numeric column. An
            empty cell has the category ``missing``.
        fill: the imputation value, used when the table is read with ``missing=mean``.
        mean, std: a value ``v`` is standardized to ``(v - mean) / std``. A date's value is its number of days since
            1970-01-01.
        range: the public (min, max) of a numeric column, in the table's units. Under differential privacy, it takes the
            place of statistics of the rows.

    Raises:
        DataError: a number is not finite, ``std`` is not positive, the range is empty, or a category is duplicated.
    """

    categories: tuple[str, ...] = ()
    fill: float | None = None
    mean: float = 0.0
    std: float = field(default=1.0, metadata={schema.PLAIN_KEY: RECIPE_STD})
    range: tuple[float, float] | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if not all(map(isfinite, (self.fill or 0.0, self.mean, self.std))) or self.std <= 0:
            raise DataError(
                f"fill and mean must be finite, and std positive; got {self.fill}, {self.mean} and {self.std}"
            )
        if self.range is not None and not -inf < self.range[0] < self.range[1] < inf:
            raise DataError(f"range must be a finite [min, max] with min < max; got {list(self.range)}")
        if len(set(self.categories)) < len(self.categories):
            raise DataError("duplicate category; list each category once")


EMPTY_ENTRY: Final = CodebookEntry()
"""The entry of a column that no codebook lists. Building one for each column would slow a wide table down."""


def read(value: str | Mapping[str, Any]) -> dict[str, CodebookEntry]:
    """Parse a codebook, from a TOML or JSON file or from an equivalent mapping, into codes by column.

    >>> read({"dose": {"mean": 2.5}})["dose"].std
    1.0

    Raises:
        DataError: the file or an entry is invalid; the message lists every error.
    """
    table: Any = value
    if isinstance(value, str | Path):
        table = _read_file(Path(value)) if value else {}

    errors: list[str] = []
    codes = schema.read(
        Mapping[str, CodebookEntry], table, "codebook", lambda path, message: errors.append(f"{path}: {message}")
    )
    if errors:
        raise DataError("; ".join(errors))
    return dict(codes)


def read_agreed(path: Path) -> dict[str, Any]:
    """Return, as plain data, the codebook in a file that holds one alone or under ``[codebook]``, as a plan does.

    The entries for a plan's variables are left out, because they describe no column of a site's table.

    Raises:
        DataError: the file or an entry is invalid, or the codebook is empty.
    """
    tables = _read_file(path)
    if isinstance(tables, Mapping) and ("codebook" in tables or "protocol" in tables):
        variables = tables.get("variables", {})
        tables = {name: entry for name, entry in tables.get("codebook", {}).items() if name not in variables}

    if not read(tables):
        raise DataError(f"{path} holds no codebook; list each column, as in sex.categories = [...] or age = {{}}")
    return dict(tables)


def _read_file(path: Path) -> Any:
    text = ""
    try:
        text = normalize("NFC", read_toml_text(path))  # as the cells of a table are
        if text.lstrip().startswith("{") or path.suffix.lower() == ".json":
            return json.loads(text)
        return parse_toml(text)
    except json.JSONDecodeError as error:
        raise DataError(
            f"cannot read codebook {path}: is not JSON: {error}{explain_syntax_error(text, error.lineno)}"
        ) from None
    except (ConfigError, ValueError, RecursionError) as error:
        raise DataError(f"cannot read codebook {path}: {error}") from None


def get_categories(codebook: str | Mapping[str, Any], column: str) -> tuple[str, ...]:
    """Return the categories that a codebook lists for a column; empty if it lists none."""
    return read(codebook).get(column, CodebookEntry()).categories


def codebook_of(dataset: Dataset) -> dict[str, dict[str, Any]]:
    """Derive a codebook from a table, as plain data for a plan, so that other tables are encoded the same way.

    Numeric columns are imputed with their mean, and standardized with their mean and standard deviation.

    Args:
        dataset: a table, such as simulation data, a pilot study or a public sample.

    Raises:
        DataError: the dataset is not a table.

    >>> from hansa.data import load
    >>> pilot = load("csv:pilot.csv?target=sick")  # doctest: +SKIP
    >>> codebook_of(pilot)  # doctest: +SKIP
    {'city': {'categories': ['ghent', 'oslo']}, 'dose': {'fill': 2.0, 'mean': 2.0, 'deviation': 0.5}}
    """
    if not dataset.codes:
        raise DataError(
            dataset.raw.error or f"{dataset.name} is not a table; a codebook needs a table source such as csv:"
        )

    codebook: dict[str, dict[str, Any]] = {}
    x, _ = dataset.raw.restore_offsets(dataset.x)
    positions = {name: index for index, name in enumerate(dataset.features)}
    for column in dataset.codes:
        if column in dataset.mappings:
            codebook[column] = {"categories": list(dataset.mappings[column])}
        else:
            mean, std = moments(x[:, [positions[column]]])
            codebook[column] = {"fill": float(mean[0]), "mean": float(mean[0]), "deviation": float(std[0])}

    return codebook


def add_plan_codebook(source: Source, options: Mapping[str, Any], codebook: Mapping[str, Any]) -> dict[str, Any]:
    """Add a plan's codebook to a source's options, if the source reads one and has none of its own.

    The plan's author need not own the rows, so this codebook never fails on a value: it adjusts the value, and warns.

    >>> add_plan_codebook(Source("csv", "a.csv"), {}, {"dose": {"mean": 2.0}}), add_plan_codebook(Source("sklearn", "iris"), {}, {"dose": {"mean": 2.0}})
    ({'codebook': {'dose': {'mean': 2.0}}, 'codebook_mismatch': 'adjust'}, {})
    """
    reads_codebook = source.is_table or source.scheme in ("folder", "text")
    has_codebook = "codebook" in options or "codebook" in source.options
    if codebook and reads_codebook and not has_codebook:
        return {**options, "codebook": codebook, "codebook_mismatch": "adjust"}
    return dict(options)


def replace_plan_codebook(source: Source, options: Mapping[str, Any], codebook: Mapping[str, Any]) -> dict[str, Any]:
    """Do as :func:`add_plan_codebook` does, for options to which an earlier form of the plan's codebook may have been added."""
    if options.get("codebook_mismatch") == "adjust" and isinstance(options.get("codebook"), Mapping):
        return {**options, "codebook": {**codebook, **options["codebook"]}}
    return add_plan_codebook(source, options, codebook)
