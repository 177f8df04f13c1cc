"""A site's side of the agreement on a run's schema: describing its own table, and encoding it as the run does."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, TypeGuard, final

import msgspec
import numpy as np
from msgspec import structs

from hansa.core.examples import has_index_names
from hansa.core.study.embeddings import find_embedded_column
from hansa.core.table.run_schema import ColumnSchema, RunSchema, Scale, Variables, Vocabulary, find_embedding
from hansa.core.table.spelling import is_whole_word
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData, Packed, iterate_row_blocks
from hansa.data.readers.categorical_columns import MAX_CATEGORIES, sort_categories
from hansa.data.readers.derived.variables import get_recorded_study
from hansa.data.readers.detection.categories import fold, parse_boolean
from hansa.data.readers.detection.dates import infer_order
from hansa.data.readers.detection.evidence import ColumnFormat
from hansa.data.readers.detection.record import SHARED_PERCENT, get_formats
from hansa.data.readers.detection.values import UNAMBIGUOUS
from hansa.data.readers.encoding.columns import MISSING_CATEGORY, identify_encoding
from hansa.data.readers.inference_rows import parse_options
from hansa.data.readers.table_options import TableOptions
from hansa.data.signature.affine import Affine, ColumnCode, list_columns, list_features
from hansa.data.signature.alignment import align, decode_categories, is_binary
from hansa.data.signature.rare_levels import NONE_RARE, RareLevels, align_without_rare, list_remaining, spell_levels
from hansa.data.signature.signature import Signature
from hansa.data.signature.vocabularies import list_frequent, make_vocabulary, spell_locally
from hansa.data.standardization import moments
from hansa.data.train_test_split import mask_test_rows
from hansa.errors import DataError

_MOMENTS: Final = ("mean", "deviation", "parties", "features")
"""The entries of a recipe that standardize the features."""


@final
@dataclass(frozen=True)
class Sharing:
    """What a site may disclose of its table.

    Args:
        columns: the columns whose names and codebook entries may leave.
        formats: whether the units, separators and markers of missing values may leave.
        categories, classes: whether levels and classes may leave.
        public: the columns that the plan's codebook describes. What it says of them is no secret.
        min_people: the number of people who must hold a level or class that was inferred from the rows. With None, as under
            differential privacy, nothing that was inferred from the rows leaves.
        declares_classes: whether the site's settings list the classes.
        has_own_codebook: whether they name a codebook, which then replaces the plan's.
    """

    columns: Collection[str]
    formats: bool
    categories: bool
    classes: bool
    public: Collection[str] = ()
    min_people: int | None = 1
    declares_classes: bool = False
    has_own_codebook: bool = False


def has_schema(data: FederatedData) -> TypeGuard[Packed]:
    """Return whether the data has named feature columns in memory, and one target, one class or a plan's ``targets`` per row."""
    if not isinstance(data, Packed) or data.origin.raw.error or data.x.ndim != 2:
        return False

    columns = data.recipe.get("columns", ())
    has_names = bool(columns) and all(columns) and all(data.classes) and not has_index_names(data.features)
    has_plain_targets = data.y.dtype.kind == "f" or (data.y.ndim == 1 and bool(data.classes))
    return has_names and (has_plain_targets or bool(data.origin.study.targets)) and data.x.dtype.kind == "f"


def get_target(data: FederatedData) -> str:
    """Return the name of the column or variable that the data's model predicts; empty for no table, or several targets."""
    table = data.origin.raw.table
    study = data.origin.study
    return "" if table is None or study.targets else study.target or table.target


def describe_site(data: Packed, encoded: Packed, sharing: Sharing) -> RunSchema | None:
    """Return what a site discloses of its table; None if that exceeds the limits of a message.

    Args:
        data: the site's data as it was read, in which the people are counted.
        encoded: the same data as an earlier attempt or run encoded it, or else the result of :func:`omit_levels`.
        sharing: what may leave.
    """
    describer = _SiteDescriber(data, encoded, sharing)
    options = describer.options
    names = encoded.recipe["columns"]

    encoding = "drop_first" if options.drop_first and options.categories == "onehot" else options.categories
    vocabulary = make_vocabulary(names, describer.shared_columns, are_columns=True)
    fields = {
        "names": structs.replace(vocabulary, is_withheld=not (sharing.formats and sharing.categories)),
        "columns": [describer.describe_column(column) for column in list_columns(encoded.recipe)],
        "classes": describer.describe_classes(),
        "target": describer.target if describer.target in describer.shared_columns else "",
        "is_table": "reading" in encoded.recipe,
        "encoding": encoding,
        "missing": options.missing,
        "keeps_default_na": options.spelling.keep_default_na,
        "date_format": options.spelling.date_format if sharing.formats else "",
        "variables": describer.describe_variables(),
        "divisor": float(encoded.recipe.get("scale", 1.0)),
    }

    # The limits of the fields are only checked when a struct is converted.
    try:
        schema = msgspec.convert(msgspec.to_builtins(fields), RunSchema)
    except msgspec.ValidationError:
        return None
    return schema if schema.is_sendable else None


def find_rare_levels(data: FederatedData, min_people: int) -> RareLevels:
    """Return the levels that were inferred from the rows, and that fewer than ``min_people`` people hold."""
    if min_people <= 1 or not has_schema(data) or not data.origin.inferred_categories:
        return {}

    sharing = Sharing(columns=(), formats=False, categories=False, classes=False, min_people=min_people)
    describer = _SiteDescriber(data, data, sharing)
    by_column = {column.name: describer.find_rare(column) for column in list_columns(data.recipe)}
    return {name: levels for name, levels in by_column.items() if levels}


def omit_levels(data: FederatedData, rare: RareLevels) -> FederatedData:
    """Return the data with the features that it would have without its rare levels."""
    if not rare or not has_schema(data):
        return data

    codebook = {column.name: column.code for column in list_columns(data.recipe)}
    for name, levels in rare.items():
        codebook[name] = {**codebook[name], "categories": list_remaining(codebook[name]["categories"], levels)}
    return _encode(data, codebook, list(data.classes), rare, is_partial=False)


def list_constants(data: Packed, schema: RunSchema, sharing: Sharing) -> tuple[str, ...]:
    """Return :attr:`~hansa.core.table.run_schema.Constants.values`, for the site whose ``schema`` this is."""
    describer = _SiteDescriber(data, data, sharing)
    ranks = make_vocabulary(data.recipe["columns"], are_columns=True).ranks

    # That nobody at a site has some condition is itself a result of that site, so a column of 0 and 1 is left out.
    values = {
        rank: describer.find_constant(column)
        for rank, column, shared in zip(ranks, list_columns(data.recipe), schema.order_columns(ranks), strict=True)
        if not shared.is_binary
    }
    return tuple(values.get(rank, "") for rank in sorted(ranks))


@final
class _SiteDescriber:
    """Describes the columns and classes of one site. The arguments are those of :func:`describe_site`."""

    def __init__(self, data: Packed, encoded: Packed, sharing: Sharing) -> None:
        self._data = data
        self._encoded = encoded
        self._sharing = sharing
        self._table = data.origin.raw.table
        self._formats = get_formats(data.recipe)
        self._read_columns = {column.name: column for column in list_columns(data.recipe)}
        self._inferred = {name for name, _, _ in data.origin.inferred_categories}
        self._public = frozenset(sharing.public)

        # The features before standardization per party, if the recipe does not hold the moments that undo it.
        self._x = data.x
        self._affine = Affine.of(data.recipe)
        if "parties" in data.recipe:
            self._x = data.origin.unscaled.x

        self.options = parse_options(encoded.recipe)
        self.target = get_target(data)
        self.shared_columns = self._public | frozenset(sharing.columns) | frozenset(self._list_named_by_study())

    def _list_named_by_study(self) -> list[str]:
        """Return the features and the target that the plan's study names, which are therefore no secret."""
        study = self._data.origin.study
        named = set(map(fold, [*study.columns, *(variable.name for variable in study.variables)]))
        return [name for name in (*self._read_columns, self.target) if fold(name) in named or self._is_embedded(name)]

    def _is_embedded(self, name: str) -> bool:
        return bool(find_embedded_column(name, self._data.recipe.get("embeddings", ())))

    def _is_public(self, name: str) -> bool:
        """Return whether the levels that are declared for a column come from the plan."""
        has_own_codebook = self._sharing.has_own_codebook
        return name in self._public or (self._is_variable(name) and not has_own_codebook)

    def _is_variable(self, name: str) -> bool:
        return self._data.origin.study.find_variable(name) is not None

    def describe_column(self, column: ColumnCode) -> ColumnSchema:
        """Return the type of a feature column, and what may leave of its encoding and format."""
        # A variable is computed, so a format under its name is that of a column which it hides. But a model
        # reads a linked one as a column.
        variable = self._data.origin.study.find_variable(column.name)
        column_format = ColumnSchema() if variable and not variable.link else self._describe_format(column.name)
        if column.categories:
            is_absent = MISSING_CATEGORY in column.categories and self._is_absent(column.name)
            return ColumnSchema(
                levels=self._describe_levels(column),
                na_values=column_format.na_values,
                is_absent=is_absent or msgspec.UNSET,
            )

        scale = _read_scale(column, self._encoded.recipe)
        if self._is_embedded(column.name):  # all that is said of it follows from the plan
            return ColumnSchema(
                scale_digest=digest_scale(scale),
                scale=None if scale == Scale() else scale,
                embedding=find_embedding(column.name, self._data.recipe),
            )

        has_entry = column.name in self._public or scale != Scale()
        shares_scale = column.name in self._public or column.name in self._sharing.columns
        may_be_binary = self._may_describe_rows and self._sharing.categories and not (has_entry or column_format.dates)
        return structs.replace(
            column_format,
            is_binary=may_be_binary and all(map(is_binary, self._unscale(self._read_columns[column.name]))),
            is_absent=self._is_absent(column.name) or msgspec.UNSET,
            scale_digest=digest_scale(scale),
            scale=scale if has_entry and shares_scale else None,
        )

    def find_constant(self, column: ColumnCode) -> str:
        """Return a column's only value, if most rows and enough people have it; otherwise an empty string."""
        # Some features of a backbone are constant on any site's rows, and the value of others would describe a text.
        if self._is_embedded(column.name):
            return ""
        if self._is_absent(column.name):  # its only value is the codebook's fill
            return ""

        levels = column.categories

        # In the reading for a private setup, the features hold only a stand-in for these labels.
        labels = (self._data.origin.raw.undeclared or {}).get(column.name)
        if levels and labels is not None:
            named = set(labels.tolist()) - {MISSING_CATEGORY}
            return str(named.pop()) if len(named) == 1 else ""

        ignored = {MISSING_CATEGORY, *self.find_rare(column)}
        named_codes = [code for code, level in enumerate(levels) if level not in ignored]

        distinct: set[float] = set()
        masks = []
        for block in self._unscale(column):
            # Under DP, the row that stands in for an empty cohort has no value even in its indicators.
            is_present = np.isfinite(block).all(axis=1)
            if levels:
                values = decode_categories(np.nan_to_num(block), column)
                is_present &= np.isin(values, named_codes)
            else:
                values = block[:, 0]

            masks.append(is_present)
            if is_present.any():
                distinct |= {values[is_present].min(), values[is_present].max()}
            if len(distinct) > 1:
                return ""

        # The mean of one person's value is that value, so imputed rows do not count.
        has_value = np.concatenate(masks)
        has_value[np.flatnonzero(self._data.origin.raw.imputed.get(column.start, ()))] = False
        if 2 * has_value.sum() <= len(has_value):
            return ""

        (value,) = distinct
        name = levels[int(value)] if levels else f"{value:.7g}"
        return name if name in self._list_frequent(["", name], has_value.astype(np.int64)) else ""

    def _is_absent(self, name: str) -> bool:
        """Return whether a feature is an optional column that the site lacks, or a variable that is empty without one."""
        table = self._table
        if table is None or not table.absent:
            return False
        if not self._is_variable(name):
            return name in table.absent

        sources = map(table.resolve, self._data.origin.study.trace_columns([name]))
        is_empty = all(np.isnan(block).all() for block in self._unscale(self._read_columns[name]))
        return self._may_describe_rows and is_empty and not table.absent.isdisjoint(sources)

    @property
    def _may_describe_rows(self) -> bool:
        """Whether facts may leave that one row can change, such as a detected format or that a column is binary."""
        return self._sharing.min_people is not None

    def _describe_format(self, name: str) -> ColumnSchema:
        """Return how the source writes a column. Unless the site shares its columns, this says only whether it holds dates."""
        spelling = self.options.spelling
        detected = self._formats.get(name, ColumnFormat())
        is_date = bool(detected.dates) or name in spelling.date_columns

        fields: dict[str, Any] = {"dates": UNAMBIGUOUS if is_date else ""}
        if self._sharing.formats:
            fields["unit"] = SHARED_PERCENT if detected.unit == "%" else detected.unit
            fields["na_values"] = _list_na_values(self.options, name)
        if self._sharing.formats and self._may_describe_rows:
            fields["decimal"] = detected.decimal or spelling.decimal.strip(".")
            fields["thousands"] = detected.thousands or spelling.thousands
            if is_date:
                fields["dates"] = infer_order(spelling.date_format) or detected.dates or UNAMBIGUOUS
        return ColumnSchema(**fields)

    def describe_variables(self) -> Variables | None:
        """Return the plan's variables that the features need, with the formats of the columns that they read."""
        recorded = self._data.recipe.get("variables")
        if not recorded:
            return None

        local_names = {fold(name): name for name in (*self._formats, *self.options.spelling.parse_dates)}
        inputs = get_recorded_study({"variables": recorded}).columns  # in the plan's spelling, which all sites share
        return Variables(
            definitions=tuple((name, sql) for name, sql in recorded["definitions"]),
            inputs={name: self._describe_format(local_names.get(fold(name), name)) for name in inputs},
            categorical=tuple(recorded["categorical"]),
        )

    def describe_classes(self) -> Vocabulary | None:
        """Return the classes, or None for regression."""
        classes = self._encoded.classes
        if not classes:
            return None

        is_declared = self._sharing.declares_classes or (
            self._table is not None and not self._data.origin.inferred_classes
        )
        if is_declared:
            return describe_declared(classes, self._sharing.classes or self._is_public(self.target))
        if not self._sharing.classes or self._sharing.min_people is None:
            return _withhold(classes)

        vocabulary = make_vocabulary(classes, self._list_frequent(self._data.classes, self._data.y))
        if "positive_class" in dict(self._data.origin.study.options):  # this order also holds for a site with one class
            return structs.replace(vocabulary, positions=tuple(range(len(classes))))
        return self._add_order(vocabulary, classes, self.target, follows_source=False)

    def _describe_levels(self, column: ColumnCode) -> Vocabulary:
        levels = column.categories
        as_read = self._read_columns[column.name]
        if as_read.categories and column.name not in self._inferred:
            return describe_declared(levels, self._sharing.categories or self._is_public(column.name))
        if not self._sharing.categories or self._sharing.min_people is None:
            return _withhold(levels)

        frequent = self._list_frequent_levels(as_read)
        return self._add_order(make_vocabulary(levels, frequent), levels, column.name, follows_source=column.is_ordinal)

    def find_rare(self, column: ColumnCode) -> set[str]:
        """Return the levels of a column, as it was read, that nothing declares and too few people hold."""
        if column.name not in self._inferred or not self._may_describe_rows:
            return set()
        return set(column.categories).difference(self._list_frequent_levels(column))

    def _list_frequent_levels(self, column: ColumnCode) -> list[str]:
        if not column.categories:
            return []
        codes = np.concatenate([decode_categories(block, column) for block in self._unscale(column)])
        return self._list_frequent(column.categories, codes)

    def _add_order(
        self, vocabulary: Vocabulary, names: Sequence[str], column: str, *, follows_source: bool
    ) -> Vocabulary:
        """Add the order that the source declares, if the encoding ``follows_source`` or visibly is not the sorted one."""
        is_sorted = tuple(names) in (sort_categories(names, MISSING_CATEGORY), sort_categories(names))
        if is_sorted and not follows_source:
            return vocabulary

        declared: Sequence[str] = ()
        if self._table is not None and column in self._table.names:
            declared = self._table[column].order
        if not declared and is_sorted:
            return vocabulary

        position_by_name = {name: position for position, name in enumerate(declared or names)}
        positions = tuple(position_by_name.get(name, len(position_by_name)) for name in names)
        return structs.replace(vocabulary, positions=positions)

    def _list_frequent(self, names: Sequence[str], codes: Array) -> list[str]:
        """Return the names that enough people hold, given the index in ``names`` of each row of the data's arrays."""
        is_used = np.zeros(len(codes), bool)
        is_used[self._data.rows] = True
        persons = self._data.origin.persons
        used_persons = None if persons is None else persons[is_used]
        return list_frequent(names, codes[is_used], used_persons, self._sharing.min_people or 1)

    def _unscale(self, column: ColumnCode) -> Iterator[Array]:
        """Yield a column's features before any scaling, in blocks of rows."""
        features = slice(column.start, column.start + column.width)
        for block in iterate_row_blocks(self._x, features):
            yield block * self._affine.deviation[features] + self._affine.mean[features]


def describe_declared(names: Sequence[str], is_shared: bool) -> Vocabulary:
    """Return the vocabulary of names that a codebook or a binding lists. They say nothing about any row."""
    if not is_shared:
        return _withhold(names)
    return structs.replace(make_vocabulary(names), positions=tuple(range(len(names))))


def _withhold(names: Sequence[str]) -> Vocabulary:
    return structs.replace(make_vocabulary(names, disclosed=()), is_withheld=True)


def _list_na_values(options: TableOptions, column: str) -> tuple[str, ...]:
    na_values = options.spelling.na_values
    return tuple(na_values.get(column, ()) if isinstance(na_values, Mapping) else na_values)


def _read_scale(column: ColumnCode, recipe: Mapping[str, Any]) -> Scale:
    """Return a numeric column's codebook entry, without a fill that was computed from the rows."""
    fill = column.code.get("fill") if column.name in recipe.get("declared_fills", ()) else None
    return Scale(
        fill=None if fill is None else float(fill),
        mean=float(column.code.get("mean", 0.0)),
        std=float(column.code.get("deviation", 1.0)),
    )


def digest_scale(scale: Scale) -> str:
    """Return :attr:`ColumnSchema.scale_digest`."""
    if scale == Scale():
        return ""
    return sha256(json.dumps(structs.astuple(scale)).encode()).hexdigest()[:16]


def align_to_schema(
    data: Packed, schema: RunSchema, *, converts_numbers: bool = True, rare: RareLevels = NONE_RARE
) -> FederatedData:
    """Return the data with the run's order of columns, its levels and its classes. The names keep the site's spelling.

    With ``converts_numbers``, a column of 0 and 1 may become "no" and "yes", and an absent one the level "missing".
    Without, whether this fails depends only on the
    site's lists of names and on no single row, so that a hub cannot probe the rows with a schema of its choice.
    Those of the ``rare`` levels that the run lacks are encoded as zero.

    Raises:
        DataError: the data does not fit. The message quotes only names that the schema holds.
    """
    local_columns = {column.name: column for column in list_columns(data.recipe)}
    if make_vocabulary(list(local_columns), are_columns=True).identity != schema.names.identity:
        raise DataError(_explain_other_columns(schema.names, list(local_columns)))

    names = spell_locally(schema.names, list(local_columns), are_columns=True)
    codebook = {}
    for name, label, column in zip(names, schema.names.labels, schema.columns, strict=True):
        local = local_columns[name]
        may_convert = converts_numbers and column.levels is not None and has_truth_values(column.levels)
        if converts_numbers and data.origin.study.optional_columns and not local.categories:
            may_convert = may_convert or bool(np.isnan(data.x[:, local.start]).all())
        if column.levels is not None and not local.categories and not (may_convert and "reading" in data.recipe):
            raise DataError(f"its column {label!r} holds numbers, and the run's holds categories; set encode={label}")
        codebook[name] = _make_entry(local, data.recipe, label, column, schema.encoding, rare.get(name, ()))

    classes = _spell_classes(data.classes, schema)
    has_same_entries = all(codebook[name] == column.code for name, column in local_columns.items())
    is_partial = any(column.levels is not None and column.levels.is_partial for column in schema.columns)
    if has_same_entries and names == list(local_columns):
        return align(data, Signature(classes, [], list(data.features), {}))
    return _encode(data, codebook, classes, rare, is_partial=is_partial)


def _encode(
    data: Packed, codebook: Mapping[str, Any], classes: list[str], rare: RareLevels, *, is_partial: bool
) -> FederatedData:
    """Encode the data by a codebook of all columns, in its order. If that ``is_partial``, it may lack any level."""
    recipe = {key: value for key, value in data.recipe.items() if key not in _MOMENTS}
    recipe["columns"] = list(codebook)
    if "reading" in recipe:
        recipe["reading"] = recipe["reading"] | {"codebook": codebook}
        if is_partial:
            recipe["reading"]["codebook_mismatch"] = "adjust"

    signature = Signature(classes, [], list_features(recipe), recipe, codes=_list_codes(data, recipe))
    signature = structs.replace(signature, recipe=recipe | _fit_moments(data, signature, rare))
    return align_without_rare(data, signature, rare)


def _explain_other_columns(run_names: Vocabulary, names: Sequence[str]) -> str:
    spelled = spell_locally(run_names, names, are_columns=True)
    present = set(names)
    absent = [name for name, local in zip(run_names.names, spelled, strict=True) if name and local not in present]
    if absent:
        return f"it lacks the run's column {absent[0]!r}; add or rename it"
    if len(names) > len(run_names.names):
        return f"it has {len(names)} feature columns and the run {len(run_names.names)}; exclude the others with drop="
    return "the names of its columns differ from the run's; give it the sites' columns"


def _make_entry(
    local: ColumnCode, recipe: Mapping[str, Any], label: str, column: ColumnSchema, encoding: str, rare: Collection[str]
) -> Mapping[str, Any]:
    """Return the codebook entry that encodes a site's column as the run does. ``label`` is the run's name for it."""
    if column.levels is None:
        if local.categories:
            raise DataError(f"its column {label!r} holds categories, and the run's holds numbers; correct the column")
        if digest_scale(_read_scale(local, recipe)) != column.scale_digest:
            raise DataError(f"its column {label!r} has another fill or scale than the run's; use the same codebook")
        return local.code

    reading = recipe.get("reading", {})
    local_encoding = "drop_first" if reading.get("drop_first") else "onehot"
    if local.is_ordinal:
        local_encoding = "ordinal"
    if local_encoding != encoding:
        raise DataError(f"it encodes column {label!r} as {local_encoding}, and the run as {encoding}; use its options")
    if not local.is_ordinal and len(column.levels.names) > MAX_CATEGORIES:
        raise DataError(f"the run has more than {MAX_CATEGORIES} categories of column {label!r}; exclude it with drop=")

    if not local.categories:
        return {"categories": column.levels.labels}

    levels = spell_levels(column.levels, local.categories, rare)
    if not set(local.categories) <= {*levels, *rare} and not column.levels.is_partial:
        raise DataError(f"its column {label!r} has a category that the run lacks; list all in the plan's codebook")
    return {**local.code, "categories": levels}


def has_truth_values(levels: Vocabulary) -> bool:
    """Return whether a column's levels are two words such as "no" and "yes", for which another site may write 0 and 1."""
    words = [name for name in levels.names if name != MISSING_CATEGORY]
    has_word = any(map(is_whole_word, words))
    return has_word and len(words) == 2 and set(map(parse_boolean, words)) == {False, True}


def _spell_classes(classes: Sequence[str], schema: RunSchema) -> list[str]:
    """Return the run's classes in the site's spelling."""
    if bool(classes) != (schema.classes is not None):
        task = "regression" if schema.classes is None else "classification"
        raise DataError(f"its target does not suit the run's task; set task={task}")
    if schema.classes is None:
        return []

    spelled = spell_locally(schema.classes, classes)
    if not set(classes) <= set(spelled):
        raise DataError("its target has a class that the run lacks; list all classes in the plan's codebook")
    return spelled


def _list_codes(data: Packed, recipe: Mapping[str, Any]) -> list[str]:
    """Return :attr:`FederatedData.codes` for the data under another recipe."""
    local_codes = dict(zip(data.recipe["columns"], data.codes, strict=False))
    options = parse_options(recipe)

    codes = []
    for column in list_columns(recipe):
        if column.categories:
            codes.append(identify_encoding(None, column.categories, options))
        else:
            codes.append(local_codes.get(column.name, ""))
    return codes


def _fit_moments(data: Packed, unscaled: Signature, rare: RareLevels) -> dict[str, Any]:
    """Return the entries of a recipe that standardize the run's features with the site's moments, if its source does."""
    if "parties" in data.recipe:  # alignment fits the moments of each party that the recipe lacks
        return {"parties": {}, "features": unscaled.features}
    if "mean" not in data.recipe:
        return {}

    # A level's indicator or code may be new, so its moments are fitted. Those of a number stay exactly as they are.
    recoded = align_without_rare(data, unscaled, rare)
    assert isinstance(recoded, Packed)
    train_rows = data.rows[~mask_test_rows(data.offsets, data.train)]
    mean, deviation = moments(recoded.x[train_rows].round())

    starts = {column.name: column.start for column in list_columns(data.recipe)}
    for column in list_columns(unscaled.recipe):
        if not column.categories:
            mean[column.start] = data.recipe["mean"][starts[column.name]]
            deviation[column.start] = data.recipe["deviation"][starts[column.name]]

    return {"mean": mean.tolist(), "deviation": deviation.tolist()}
