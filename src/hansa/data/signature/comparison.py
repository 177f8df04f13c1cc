"""The comparison of what the sites mean by their columns, for ``hansa init``, a simulation, the hub and each node.

Tables can fit one schema and still disagree: in the codes of the outcome, in the names of levels, in a unit, or in a code for
missing values. Only an owner knows what a value means, so the comparison names the site and the column, and changes nothing.

*Disclosure*: a hub compares only the names that the sites have shared. A node compares its numbers with summaries that it
receives for training anyway, and tells only its owner.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from hansa.config.toml import inline
from hansa.core.examples import Shard
from hansa.core.model.scaling import UNSCALED, Scaling
from hansa.core.table.run_schema import Differences
from hansa.core.table.spelling import fold, parse_boolean
from hansa.core.tensor import Array
from hansa.data.federated import FederatedData
from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.signature.affine import Affine, list_columns
from hansa.data.signature.class_codes import find_other_classes, find_other_levels
from hansa.data.signature.magnitudes import Magnitudes, find_codes, format_code
from hansa.data.signature.site_schema import get_target, has_schema
from hansa.data.signature.site_values import SiteValues, sample_numbers
from hansa.errors import join_names

_MAX_LISTED: Final = 6
_CONVERT: Final = "if the units differ, convert the column in the site's column mapping"


def compare_sites(sites: Mapping[str, SiteValues], *, max_mapping_chars: int = 4000) -> Differences:
    """Return where the sites seem to mean different things. A longer mapping is cut to the target's entry."""
    columns: list[str] = []
    for name, levels in _group_by_column({site: values.levels for site, values in sites.items()}):
        columns += _compare_levels(name, levels)
    for name, numbers in _group_by_column({site: values.numbers for site, values in sites.items()}):
        columns += _compare_units(name, numbers)
        columns += _list_codes(name, numbers)

    return Differences(tuple(_compare_classes(sites, max_mapping_chars)), tuple(columns))


def review_codes(data: FederatedData) -> list[str]:
    """Return a warning for a node's owner on each column with a code such as -999. This needs no other site."""
    if not has_schema(data) or len(data) != 1:
        return []

    numbers = sample_numbers(data.shard(0), get_target(data))
    codes = {name: find_codes(values) for name, values in numbers.items()}
    return [_describe_codes(name, found) for name, found in codes.items() if found]


def compare_with_pooled(shard: Shard, pooled: Scaling | Sequence[Array]) -> list[str]:
    """Return a warning for a node's owner on each column that seems to be in another unit.

    Args:
        shard: the site's examples.
        pooled: the scaling on which the sites have agreed, or the bin edges of each feature.
    """
    recipe = shard.recipe or {}
    numbers = sample_numbers(shard, target="")
    width = len(pooled.mean) if isinstance(pooled, Scaling) else len(pooled)
    if not numbers or width != shard.train.shape[0]:
        return []

    affine = Affine.of(recipe)
    features = {column.name: column.start for column in list_columns(recipe)}

    texts = []
    for name, values in numbers.items():
        own = Magnitudes.of(values)
        if own is None:
            continue

        factor = _estimate_factor(own, pooled, features.get(name), affine)
        if own.is_other_unit(factor):
            subject = f"column {name!r}" if name else "the target"
            texts.append(
                f"{subject} is typically {_format_number(own.median)} at this site, but far"
                f" {'larger' if factor > 1 else 'smaller'} in much of the other sites' data; {_CONVERT}"
            )
    return texts


def _estimate_factor(own: Magnitudes, pooled: Scaling | Sequence[Array], feature: int | None, affine: Affine) -> float:
    """Return the factor from a site's values to the others'; 1 if it is unknown. ``feature`` is None for the target."""
    if isinstance(pooled, Scaling):
        moments = pooled.target if feature is None else (pooled.mean[feature], pooled.std[feature])
        return 1.0 if moments == UNSCALED else own.estimate_from_moments(*moments)

    if feature is None:
        return 1.0
    return own.estimate_from_edges(pooled[feature] * affine.deviation[feature] + affine.mean[feature])


def _group_by_column[T](sites: Mapping[str, Mapping[str, T]]) -> list[tuple[str, dict[str, T]]]:
    """Return each column's name with its entry at each site. The case of a name does not matter."""
    columns: dict[str, tuple[str, dict[str, T]]] = {}
    for site, entries in sites.items():
        has_case_variants = len(set(map(fold, entries))) < len(entries)
        for name, entry in entries.items():
            _, by_site = columns.setdefault(name if has_case_variants else fold(name), (name, {}))
            by_site[site] = entry
    return list(columns.values())


def _compare_classes(sites: Mapping[str, SiteValues], max_mapping_chars: int) -> Iterator[str]:
    disclosed = {site: [name for name in values.classes if name] for site, values in sites.items()}

    # A site with undisclosed classes may hold all of them, so that the others merely lack some.
    union = {fold(name) for names in disclosed.values() for name in names}
    if any(len(values.classes) >= len(union) for values in sites.values()):
        return

    found = find_other_classes(disclosed)
    if found is None:
        return

    usual = _order_classes(disclosed[found.reference])
    for site in found.sites:
        own = _order_classes(disclosed[site])
        target = sites[site].target or sites[found.reference].target
        subject = f"the outcome {target!r}" if target else "the outcome"
        yield (
            f"site '{site}' codes {subject} as {_quote(own)}, but site '{found.reference}' as {_quote(usual)}. If these are"
            " different classes, list them all as its categories in the plan's [codebook]."
            f" {_suggest_mapping(sites[site], own, usual, max_mapping_chars)}"
        )


def _order_classes(names: Sequence[str]) -> list[str]:
    return sorted(sort_categories(names), key=lambda name: not name.isdigit() and parse_boolean(name) is True)


def _suggest_mapping(site: SiteValues, own: Sequence[str], usual: Sequence[str], max_chars: int) -> str:
    """Return the sentence with a site's column mapping. The pairs of codes are for its owner to confirm."""
    if not site.target or site.target not in site.columns:
        return "Otherwise recode the outcome's column in the site's column mapping."

    # Numbers are shifted as a whole, but a word that both sites use means the same.
    are_numbers = all(name.lstrip("-").isdigit() for name in own)
    recode = {} if are_numbers else {name: name for name in own if name in usual}
    sources = [name for name in own if name not in recode]
    targets = [name for name in usual if name not in recode]
    if len(sources) == len(targets):
        recode |= dict(zip(sources, targets, strict=True))
        advice = "Otherwise check which code means which, and add this to the site's binding"
    else:
        recode |= dict.fromkeys(sources, "...")
        advice = "Otherwise fill in what each code means, and add this to the site's binding"

    # A mapping hides every column that it does not list.
    entry = {site.target: {"from": site.target, "recode": recode}}
    mapping = inline({name: {"from": name} for name in site.columns} | entry)
    if len(mapping) > max_chars or not all(site.columns):
        return f'{advice}, with an entry such as age = "age" for each other column: columns = {inline(entry)}'
    return f"{advice}: columns = {mapping}"


def _compare_levels(column: str, by_site: Mapping[str, Sequence[str]]) -> Iterator[str]:
    known = {}
    for site, names in by_site.items():
        # A site that keeps most of its levels back may well share those.
        if 2 * names.count("") < len(names):
            known[site] = [name for name in names if name not in ("", MISSING_CATEGORY)]

    found = find_other_levels(known)
    if found is not None:
        levels = list(dict.fromkeys(name for site in found.sites for name in known[site]))
        yield (
            f"{_name_sites(found.sites)}: column {column!r} holds {_quote(levels)}, but {_quote(known[found.reference])} at"
            f" site '{found.reference}'; if they mean the same, recode them in the site's column mapping"
        )


def _compare_units(column: str, by_site: Mapping[str, Array]) -> Iterator[str]:
    sites = {site: own for site, values in by_site.items() if (own := Magnitudes.of(values)) is not None}
    if len(sites) < 2:
        return

    # If most sites have one unit, the site in the middle is among them.
    reference = sorted(sites, key=lambda site: sites[site].median)[len(sites) // 2]
    usual = sites[reference]

    for site, own in sites.items():
        if own.is_other_unit(own.estimate_from_site(usual)):
            yield (
                f"site '{site}': column {column!r} is typically {_format_number(own.median)}, but"
                f" {_format_number(usual.median)} at site '{reference}'; {_CONVERT}"
            )


def _list_codes(column: str, by_site: Mapping[str, Array]) -> Iterator[str]:
    sites_by_text: dict[str, list[str]] = {}
    for site, values in by_site.items():
        if codes := find_codes(values):
            sites_by_text.setdefault(_describe_codes(column, codes), []).append(site)

    for text, sites in sites_by_text.items():
        yield f"{_name_sites(sites)}: {text}"


def _describe_codes(column: str, codes: Sequence[float]) -> str:
    texts = list(dict.fromkeys(map(format_code, codes)))
    return (
        f"column {column!r} holds {' and '.join(texts)}, far from its other values; if that means a missing value, set"
        f" na_values={','.join(texts)} in the site's source"
    )


def _name_sites(sites: Sequence[str]) -> str:
    return f"{'site' if len(sites) == 1 else 'sites'} {_quote(sites)}"


def _quote(names: Sequence[str]) -> str:
    return join_names([repr(name[:60]) for name in names], _MAX_LISTED)


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2g}"
