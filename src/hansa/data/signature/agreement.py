"""Merges the sites' schemas into one schema for the run, and explains why a site does not fit it.

The sites of a run must give the same meaning to each feature and label, although none sees another's table. So each
discloses a *schema*: its columns with their types, the *levels* (categories) of each categorical column, and the
target's classes. The hub, or a simulation that rehearses a deployment, passes these to :func:`agree`, and each site
then encodes its rows by the result. Start reading at :func:`agree`, and continue at :meth:`_Merger.merge`.

A site may keep names back, such as that of a level which few people hold. Columns, levels and classes therefore come as
a :class:`~hansa.core.table.run_schema.Vocabulary`, in which an undisclosed name is empty. Its ``identity`` includes a
digest of all names, by which two sets are compared even if they have empty names. A *codebook* declares a
column's levels, or its *fill* (the imputed value) and *scale* (the mean and standard deviation), in advance.

The result is the encoding that a simulation derives from the same files: the columns are in the order of the first site
by name, and each has the levels of all sites. Levels are sorted, unless a codebook or the files declare an order, and
``yes``, ``TRUE`` and ``1`` are one level.

A site is excluded if it differs from the majority in its columns, their types or units, the task, ``standardize``,
``categories``, ``drop_first``, or the scales of its own codebook. A resumed run keeps its schema, and a warm start takes that
of its model, so sites may then lack levels but cannot add any.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, final

from msgspec import structs

from hansa.core.table.run_schema import ColumnSchema, RunSchema, Variables, Vocabulary
from hansa.data.readers.categorical_columns import MAX_CATEGORIES
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.record import require_same_units
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.encoding.target import MAX_INFERRED_CLASSES
from hansa.data.signature.site_schema import has_truth_values
from hansa.data.signature.vocabularies import (
    complete_names,
    find_most_common,
    list_unknown,
    make_vocabulary,
    merge_vocabularies,
)
from hansa.errors import DataError

_MAX_LISTED: Final = 5
_MAX_NAME_CHARS: Final = 60
_BY_TOLERANCE: Final = ("error", "drop", "mean", "keep")
"""The values of ``missing``. Each owner may choose one, and the model takes gaps if it has trained on some at any site."""
_ENCODING_OPTIONS: Final = {"onehot": "categories=onehot", "drop_first": "drop_first", "ordinal": "categories=ordinal"}


class Agreement(NamedTuple):
    """The result of :func:`agree`.

    Args:
        schema: the run's schema; None if no site fits.
        mismatches: for each site that does not fit the schema, the reason.
    """

    schema: RunSchema | None
    mismatches: dict[str, str]


def agree(sites: Mapping[str, RunSchema], earlier: RunSchema | None = None, *, keeps_scales: bool = True) -> Agreement:
    """Merge the sites' schemas. Where they conflict, the majority decides, and then the first site by name.

    Args:
        sites: what each site has disclosed.
        earlier: the schema of a model that is trained further. Its columns, levels and classes cannot change.
        keeps_scales: whether its fills and scales cannot change either, as in a resumed run.
    """
    remaining = dict(sorted(sites.items()))
    mismatches: dict[str, str] = {}

    # An excluded site must not add its levels to the model, so the others are merged again.
    while remaining:
        merger = _Merger(remaining, earlier, keeps_scales)
        schema = merger.merge()
        if not merger.mismatches:
            return Agreement(schema, mismatches)

        mismatches |= merger.mismatches
        remaining = {site: schema for site, schema in remaining.items() if site not in mismatches}

    return Agreement(None, mismatches)


@final
class _Merger:
    """One attempt to merge some sites. Its result is valid only if it leaves no ``mismatches``.

    Each step takes the run's value from the earlier model's schema if there is one, and otherwise from the sites, by
    majority or as their union. It records the sites that do not fit in ``mismatches``, and goes on.
    """

    def __init__(self, sites: Mapping[str, RunSchema], earlier: RunSchema | None, keeps_scales: bool) -> None:
        self._sites = sites
        self._earlier = earlier
        self._keeps_scales = keeps_scales
        self.mismatches: dict[str, str] = {}

        # The phrase by which a message names those from whom a site differs.
        self._others = "the other sites" if earlier is None else "the model's earlier sites"

    def _exclude(self, site: str, reason: str) -> None:
        """Record why a site does not fit. Only its first reason is kept."""
        self.mismatches.setdefault(site, reason)

    def merge(self) -> RunSchema | None:
        """Return the merged schema, or None if a site has other columns or another task than the rest."""
        schemas = list(self._sites.values())
        self._compare_embeddings()
        names = self._merge_names()
        has_classes = self._choose_task()
        if self.mismatches:
            return None

        encodings = [schema.encoding for schema in schemas]
        encoding = self._earlier.encoding if self._earlier else _find_majority(encodings)
        columns = self._merge_columns(names, encoding)

        # The encoding of categories matters only if there is a categorical column.
        if any(column.levels is not None for column in columns):
            self._compare_encodings(encoding)

        target = next((schema.target for schema in schemas if schema.target), "")
        return structs.replace(
            schemas[0],
            names=names,
            columns=tuple(columns),
            classes=self._merge_classes(target) if has_classes else None,
            target=target,
            variables=self._merge_variables(),
            encoding=encoding,
            missing=max((schema.missing for schema in schemas), key=_BY_TOLERANCE.index),
            keeps_default_na=all(schema.keeps_default_na for schema in schemas),
            date_format=_get_only({schema.date_format for schema in schemas}),
        )

    def _merge_columns(self, names: Vocabulary, encoding: str) -> list[ColumnSchema]:
        """Return the merged schema of each column, in the order of ``names``."""
        ordered = {site: schema.order_columns(names.ranks) for site, schema in self._sites.items()}

        columns = []
        for index, name in enumerate(names.names):
            subject = f"column {_quote([name])}" if name else f"feature column {index + 1}"
            by_site = {site: site_columns[index] for site, site_columns in ordered.items()}
            earlier_column = None if self._earlier is None else self._earlier.columns[index]
            merged = self._merge_column(subject, by_site, earlier_column, encoding)
            if any(column.is_absent for column in by_site.values()):  # an optional column that some site lacks
                merged = structs.replace(merged, is_absent=True)
            columns.append(merged)
        return columns

    def _compare_encodings(self, encoding: str) -> None:
        """Exclude the sites that encode categories in another way than ``encoding``."""
        for site, schema in self._sites.items():
            if schema.encoding != encoding:
                self._exclude(
                    site,
                    f"it encodes categories with {_ENCODING_OPTIONS[schema.encoding]}, but {self._others} with"
                    f" {_ENCODING_OPTIONS[encoding]}; set the same option at all nodes",
                )

    def _compare_embeddings(self) -> None:
        """Exclude the sites that embed images or texts with another pretrained model.

        Their features have the same names, but another meaning.
        """
        by_site = {site: frozenset(schema.embeddings.items()) for site, schema in self._sites.items()}
        expected = _find_majority(by_site.values())
        if self._earlier is not None:
            expected = frozenset(self._earlier.embeddings.items())

        for site, embeddings in by_site.items():
            if embeddings != expected:
                self._exclude(
                    site, f"it has other [embeddings] than {self._others}; use the same checkpoints and embed_whole"
                )

    def _merge_names(self) -> Vocabulary:
        """Return the run's columns, and exclude the sites that have others."""
        vocabularies = [schema.names for schema in self._sites.values()]
        names = self._earlier.names if self._earlier else find_most_common(vocabularies)

        # As in a simulation, a header in capitals takes the spelling of one that is not.
        if _is_in_capitals(names) and self._earlier is None:
            preferred = [other for other in vocabularies if other.is_complete and not _is_in_capitals(other)]
            blank = structs.replace(names, names=("",) * len(names.names))
            names = complete_names(blank, [*preferred, names])

        # A name that one site keeps back may be disclosed by another.
        names = complete_names(names, vocabularies)

        for site, schema in self._sites.items():
            if schema.names.identity != names.identity:
                self._exclude(site, self._explain_other_columns(schema.names, names))
        return names

    def _explain_other_columns(self, site_names: Vocabulary, names: Vocabulary) -> str:
        """Return how a site's columns differ from the run's ``names``, as far as the disclosed names show."""
        site_keys = set(map(fold, site_names.disclosed))
        run_keys = set(map(fold, names.disclosed))
        extra = [name for name in site_names.disclosed if names.is_complete and fold(name) not in run_keys]
        absent = [name for name in names.disclosed if site_names.is_complete and fold(name) not in site_keys]

        if extra and absent:
            return (
                f"its table has the column {_quote(extra)} where {self._others} have {_quote(absent)}; rename it in the"
                " node's column mapping, or name the common columns as the plan's features"
            )
        if extra:
            return (
                f"its table has the column {_quote(extra)}, which {self._others} lack; name the common columns as the"
                " plan's features, list it in optional_columns, or exclude it at the node with drop="
            )
        if absent:
            return (
                f"its table lacks the column {_quote(absent)}, which {self._others} have; name the common columns as the"
                " plan's features, list it in optional_columns, or exclude it at the other nodes with drop="
            )
        return (
            f"the names of its {len(site_names.names)} feature columns differ from the {len(names.names)} of"
            f' {self._others}; to see which, every node\'s share must include "columns"'
        )

    def _choose_task(self) -> bool:
        """Return whether the run has classes, and exclude the sites with the other kind of target."""
        by_site = {site: schema.classes is not None for site, schema in self._sites.items()}
        has_classes = self._earlier.classes is not None if self._earlier else _find_majority(by_site.values())

        kinds = {True: "classes", False: "real numbers"}
        for site, schema in self._sites.items():
            if by_site[site] != has_classes:
                target = f"target {_quote([schema.target])}" if schema.target else "target"
                self._exclude(
                    site,
                    f"its {target} is read as {kinds[not has_classes]}, but that of {self._others} as"
                    f" {kinds[has_classes]}; set task=regression or task=classification at all nodes",
                )
        return has_classes

    def _merge_column(
        self, subject: str, by_site: Mapping[str, ColumnSchema], earlier: ColumnSchema | None, encoding: str
    ) -> ColumnSchema:
        """Merge the sites' schemas of one column. ``subject`` names the column in a message."""
        kind, columns = self._choose_kind(subject, by_site, earlier)
        na_values = _merge_na_values(columns.values())
        if kind != "categories":
            merged = self._merge_numbers(subject, columns, earlier)
            return structs.replace(merged, na_values=na_values)

        # At a site that lacks the column, every row has the level that stands for a missing value.
        levels = {site: column.levels for site, column in by_site.items() if column.levels is not None}
        for site in _list_untyped_sites(by_site):
            levels[site] = make_vocabulary([MISSING_CATEGORY])

        earlier_levels = None if earlier is None else earlier.levels
        merged_levels = self._merge_levels(f"categories of {subject}", levels, earlier_levels, are_classes=False)
        if encoding != "ordinal" and len(merged_levels.names) > MAX_CATEGORIES:
            site_with_most_levels = max(levels, key=lambda site: len(levels[site].names), default=next(iter(by_site)))
            self._exclude(
                site_with_most_levels,
                f"with it, {subject} has more than {MAX_CATEGORIES} categories; exclude the column, or recode it",
            )

        # A string that is one of the levels cannot also mark a missing value.
        markers = tuple(marker for marker in na_values if marker not in merged_levels.names)
        return ColumnSchema(levels=merged_levels, na_values=markers)

    def _choose_kind(
        self, subject: str, by_site: Mapping[str, ColumnSchema], earlier: ColumnSchema | None
    ) -> tuple[str, dict[str, ColumnSchema]]:
        """Decide whether a column holds numbers, dates or categories, and exclude the sites with another kind.

        Return the kind, and the column's schema at each site that fits.
        """
        kinds = {site: _name_kind(column) for site, column in by_site.items()}

        # Where one site writes "no" and "yes", another's 0 and 1 mean the same.
        if earlier is not None and earlier.levels:
            vocabularies = [earlier.levels]
        else:
            vocabularies = [column.levels for column in by_site.values() if column.levels is not None]
        if any(map(has_truth_values, vocabularies)):
            kinds |= {site: "categories" for site, column in by_site.items() if column.is_binary}

        # A site that has no type for the column does not vote, and fits any kind.
        untyped_sites = _list_untyped_sites(by_site)
        known_kinds = [kind for site, kind in kinds.items() if site not in untyped_sites]
        kind = _name_kind(earlier) if earlier else _find_majority(known_kinds or kinds.values())
        kinds |= dict.fromkeys(untyped_sites, kind)

        for site in by_site:
            if kinds[site] != kind:
                self._exclude(site, self._explain_other_kind(subject, kinds[site], kind))

        return kind, {site: column for site, column in by_site.items() if kinds[site] == kind}

    def _explain_other_kind(self, subject: str, site_kind: str, kind: str) -> str:
        if {site_kind, kind} == {"numbers", "dates"}:
            other_remedy = "if it is empty at some site, list it in dates under [preparation]"
        else:
            other_remedy = (
                "if numbers stand for categories, list these in the plan's codebook, which also makes a site with"
                " value labels read its codes"
            )
        return (
            f"its {subject} holds {site_kind}, but that of {self._others} holds {kind}; convert it in the node's"
            f" column mapping, or {other_remedy}"
        )

    def _merge_numbers(
        self, subject: str, by_site: Mapping[str, ColumnSchema], earlier: ColumnSchema | None
    ) -> ColumnSchema:
        """Merge the schemas of a column of numbers or dates, and exclude the sites with another unit or scale."""
        columns = list(by_site.values())
        if not columns:
            return ColumnSchema()

        # The digest identifies the fill and the scale that a site's codebook gives the column.
        if earlier is not None and self._keeps_scales:
            digest = earlier.scale_digest
        else:
            digest = _find_majority(column.scale_digest for column in columns)

        if earlier is not None and earlier.unit:
            unit = earlier.unit
        else:
            stated_units = [column.unit for column in columns if column.unit]
            unit = _find_majority(stated_units or [""])

        for site, column in by_site.items():
            if column.scale_digest != digest:
                self._exclude(
                    site,
                    f"its codebook gives {subject} another fill or scale than that of {self._others}; use one codebook,"
                    " best the plan's",
                )
            if column.unit and not are_same_unit(column.unit, unit):
                self._exclude(
                    site,
                    f"its {subject} is in {_quote([column.unit])}, but that of {self._others} in {_quote([unit])}; convert"
                    " it in the node's column mapping",
                )

        # A format on which the sites differ is left open, so that a new table must make its own clear.
        dates: Any = ""
        if any(column.dates for column in columns):
            date_formats = {column.dates for column in columns} - {"", "unambiguous"}
            dates = _get_only(date_formats) or "unambiguous"

        return ColumnSchema(
            dates=dates,
            embedding=columns[0].embedding,
            scale_digest=digest,
            scale=next((column.scale for column in columns if column.scale and column.scale_digest == digest), None),
            unit=unit,
            decimal=_get_only({column.decimal for column in columns} - {""}),
            thousands=_get_only({column.thousands for column in columns} - {""}),
        )

    def _merge_variables(self) -> Variables | None:
        """Merge the plan's derived variables, and the formats of the columns from which they are computed."""
        by_site = {site: schema.variables for site, schema in self._sites.items() if schema.variables is not None}
        if not by_site:
            return None

        # All sites copy the definitions from one plan, so the majority only keeps one of them from changing the model.
        definitions = _find_majority(variables.definitions for variables in by_site.values())
        reference = next(variables for variables in by_site.values() if variables.definitions == definitions)

        inputs = {}
        for name in reference.inputs:
            formats = {site: each.inputs[name] for site, each in by_site.items() if name in each.inputs}
            merged = self._merge_numbers(f"column {_quote([name])}", formats, None)
            inputs[name] = structs.replace(merged, na_values=_merge_na_values(formats.values()))
        return Variables(definitions, inputs, reference.categorical)

    def _merge_classes(self, target: str) -> Vocabulary:
        by_site = {site: schema.classes for site, schema in self._sites.items() if schema.classes is not None}
        subject = f"classes of {_quote([target])}" if target else "classes"
        earlier = None if self._earlier is None else self._earlier.classes
        return self._merge_levels(subject, by_site, earlier, are_classes=True)

    def _merge_levels(
        self, subject: str, by_site: Mapping[str, Vocabulary], earlier: Vocabulary | None, *, are_classes: bool
    ) -> Vocabulary:
        """Merge the categories of a column, or the classes of the target. ``subject`` names them in a message."""
        if earlier is None:
            merged, unmatched = merge_vocabularies(by_site, are_classes=are_classes)
        else:
            merged = complete_names(earlier, by_site.values())
            unmatched = self._match_earlier(subject, by_site, merged)

        # These sites have undisclosed levels that may differ from the merged ones.
        for site in unmatched:
            if by_site[site].is_withheld:
                cause = "it does not disclose them"
            else:
                cause = "too few of its people hold one for it to be disclosed"
            self._exclude(
                site, f"its {subject} differ from those of {self._others}, and {cause}; list all in the plan's codebook"
            )

        return _name_numbered_classes(merged) if are_classes else merged

    def _match_earlier(self, subject: str, by_site: Mapping[str, Vocabulary], earlier: Vocabulary) -> list[str]:
        """Compare the sites' levels with those of an existing model.

        A site that discloses a level which the model lacks is excluded. Return the sites whose undisclosed levels may
        differ from the model's.
        """
        unmatched = []
        for site, vocabulary in by_site.items():
            if vocabulary.identity == earlier.identity:
                continue

            unknown = list_unknown(earlier, vocabulary.disclosed)
            has_more = len(vocabulary.names) > len(earlier.names)
            if unknown:
                self._exclude(
                    site,
                    f"its {subject} include {_quote(unknown)}, which the model lacks; recode it in the node's column"
                    " mapping, or train a new model",
                )
            elif vocabulary.is_withheld or (has_more and not earlier.is_partial):
                unmatched.append(site)
        return unmatched


def _name_numbered_classes(classes: Vocabulary) -> Vocabulary:
    """Fill in the names of undisclosed classes if they are simply numbered from 0 or from 1.

    This reveals nothing new, because the digest and the number of the classes already give such names away.
    """
    count = len(classes.names)
    if classes.is_complete or count > MAX_INFERRED_CLASSES:
        return classes

    # The digest of 0 and 1 is also that of "no" and "yes", for which they are fitting names.
    numberings = [make_vocabulary([str(first + index) for index in range(count)]) for first in (0, 1)]
    if all(name.isdigit() for name in classes.disclosed):
        return complete_names(classes, numberings)
    return classes


def _is_in_capitals(header: Vocabulary) -> bool:
    return "".join(header.names).isupper()


def _list_untyped_sites(by_site: Mapping[str, ColumnSchema]) -> list[str]:
    """Return the sites that lack a column, and have no type for it.

    An absent column has levels, and so a type, only if the plan declares it categorical.
    """
    return [site for site, column in by_site.items() if column.is_absent and column.levels is None]


def _merge_na_values(columns: Iterable[ColumnSchema]) -> tuple[str, ...]:
    """Return the strings that mark a missing value in any of the columns, each once."""
    return tuple(dict.fromkeys(marker for column in columns for marker in column.na_values))


def _name_kind(column: ColumnSchema) -> str:
    if column.levels is not None:
        return "categories"
    return "dates" if column.dates else "numbers"


def are_same_unit(first: str, second: str) -> bool:
    """Return whether two sites may share a column whose cells end in these units."""
    try:
        require_same_units("", {"first": first, "second": second})
    except DataError:
        return False
    return True


def _find_majority[T: Hashable](values: Iterable[T]) -> T:
    """Return the most common value; of several, the one that comes first."""
    ((value, _),) = Counter(values).most_common(1)
    return value


def _get_only(values: set[Any]) -> str:
    """Return the single element of a set, or an empty string if it has none or several."""
    return str(next(iter(values))) if len(values) == 1 else ""


def _quote(names: Sequence[str]) -> str:
    listing = ", ".join(repr(name[:_MAX_NAME_CHARS]) for name in names[:_MAX_LISTED])
    if len(names) > _MAX_LISTED:
        listing += f" and {len(names) - _MAX_LISTED} more"
    return listing
