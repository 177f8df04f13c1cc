"""The options of a plan's data source that every node must apply, such as an image's size or a text's tokenizer.

A plan's source names the submitter's own sample, whereas a node reads its own files. The submitter's paths and parsing
options are therefore omitted, and the options that decide what an example looks like are sent with the plan.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, final

import msgspec

from hansa.config.checkpoints.names import format_pinned
from hansa.config.source_options import RECIPES, USES, Use, describe_recipe, get_use
from hansa.config.source_strings import Source
from hansa.core.row_keys import SITE_AND_CONTENT
from hansa.plan.data_spec import DataSpec
from hansa.plan.plan import Plan
from hansa.plan.preparation import AUTO, OPTIONS, get_stated_options, is_vertical


@final
class StatedSource(msgspec.Struct, frozen=True):
    """The options that a node must apply, or else refuse the plan.

    Args:
        scheme: the scheme of the plan's source, or ``csv`` if the plan has no source.
        code: the user's code that receives the options; see :func:`get_loader_name`.
        options: those of all sites.
        by_site: the further ones of each entry of ``[data.sites]``, if they differ.
        in_study: the names of the options that the plan's ``[preparation]`` already applies to a table, so that the
            source need not.
        target: the plan's own ``target``, which replaces that of any source.
        trains: whether the plan trains a learner. A node applies no options for a query, so its own binding must
            already match them.
    """

    scheme: str
    code: str
    options: dict[str, Any]
    by_site: dict[str, dict[str, Any]]
    in_study: tuple[str, ...]
    target: str
    trains: bool

    @property
    def recipe(self) -> dict[str, str]:
        """How every node prepares its images or texts; empty if the plan leaves that to each site."""
        names = RECIPES.get(self.scheme, {}).keys()
        differs_by_site = any(names & options.keys() for options in self.by_site.values())
        if differs_by_site or names.isdisjoint(self.options):
            return {}
        return describe_recipe(self.scheme, self.options)

    def without_selecting(self) -> StatedSource:
        """Return the source without the options that choose, weight or label rows."""
        options = {
            key: value for key, value in self.options.items() if get_use(self.scheme, key, value) is not Use.SELECTS
        }
        return msgspec.structs.replace(self, options=options)


def get_loader_name(source: Source) -> str:
    """Return the function or the scheme that receives a source's options; empty if Hansa reads the source itself."""
    if source.scheme in USES:
        return ""

    location = source.location if source.scheme in ("python", "loader") else ""
    return str(Source(source.scheme, location))


def find_stated_source(plan: Plan) -> StatedSource | None:
    """Return what a plan's source states. Vertical roles have their own, and devices bind no data, so both give None."""
    if is_vertical(plan.protocol) or plan.protocol.terms().has_devices:
        return None

    spec = plan.data if plan.data is not None and plan.data.source else DataSpec("csv:")
    source = spec.parsed_source
    scheme = source.scheme
    code = get_loader_name(source)
    trains = "learner" in plan.protocol.uses

    options = _read_written_options(source, spec.options)
    resolved = get_stated_options(plan) if trains else {}
    if trains and source.is_table:
        options = _apply_resolved_options(options, resolved, has_target=bool(plan.study.predicted))

    shared, by_site = _split_by_site(scheme, options, spec.sites)
    if code:
        # An argument that differs by site only locates the submitter's sample, so no node gets it.
        shared = {option: value for option, value in shared.items() if option in options}
        by_site = {}
    if scheme == "text":
        shared = _pin_tokenizer(shared, plan.checkpoints)

    return StatedSource(
        scheme=scheme,
        code=code,
        options=shared,
        by_site=by_site,
        in_study=tuple(resolved) if source.is_table else (),
        target=plan.target,
        trains=trains,
    )


def _read_written_options(source: Source, in_table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options in a source's query string and in its table of options, which takes precedence."""
    in_query = source.options_with_blanks
    if source.scheme == "sql":  # the rest of its query string belongs to the database's URL
        in_query = {option: value for option, value in in_query.items() if option in USES[source.scheme]}

    options = {**in_query, **in_table}
    if options.get("drop_first") == "":  # a flag without a value is set
        options["drop_first"] = "yes"
    return options


def _apply_resolved_options(
    written: Mapping[str, Any], resolved: Mapping[str, Any], *, has_target: bool
) -> dict[str, Any]:
    """Return a table's options, with those for its preparation as the plan has ``resolved`` them.

    If the plan has its own target, that replaces the source's, and the options that no longer apply are dropped.
    """
    unrelated = {option: value for option, value in written.items() if option == "drop_first" or option not in OPTIONS}
    decided = {option: value for option, value in resolved.items() if value not in (AUTO, SITE_AND_CONTENT)}

    options = unrelated | decided
    if has_target:
        options.pop("target", None)
    return options


def _split_by_site(
    scheme: str, common: Mapping[str, Any], sites: Mapping[str, Mapping[str, Any]]
) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return the options that are the same at all sites, and the further ones of each entry of ``[data.sites]``."""
    if not sites:
        return _drop_local_options(scheme, common), {}

    complete = {site: _drop_local_options(scheme, {**common, **own}) for site, own in sites.items()}
    first, *others = complete.values()
    shared = {option: value for option, value in first.items() if all(own.get(option) == value for own in others)}

    by_site = {}
    for site, own in complete.items():
        by_site[site] = {option: value for option, value in own.items() if option not in shared}
    return shared, by_site


def _pin_tokenizer(options: dict[str, Any], checkpoints: Mapping[str, str]) -> dict[str, Any]:
    """Return a text source's options with its tokenizer's digest, if the plan pins that checkpoint."""
    digest = checkpoints.get(str(options.get("tokenizer")))
    if not digest:
        return options
    return {**options, "tokenizer": format_pinned(options["tokenizer"], digest)}


def _drop_local_options(scheme: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options without the empty ones, and without those that only concern the submitter's own files."""
    return {
        option: value
        for option, value in options.items()
        if option != "path" and value != "" and get_use(scheme, option, value) is not Use.OWNER
    }
