"""The options of a plan's source that would not take effect at this node, and a learner that cannot read its data.

The checks read only the binding and the policy, so the node refuses before anyone approves. The submitter receives the
reasons, which therefore quote the plan's values and only the kind of the binding.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from msgspec import structs

from hansa.config.source_options import RECIPES, USES, Use, format_value
from hansa.core.table.spelling import fold
from hansa.data import codebook
from hansa.data.raw import Address
from hansa.data.site.binding import RESTRICTED_FOLDER, Binding
from hansa.data.site.plan_source import explain_unsafe, get_own_options, is_same, list_differences
from hansa.deployment.guard.policy.definition_checks import follows_plan_source
from hansa.deployment.guard.policy.table import Policy, abbreviate, importable
from hansa.deployment.wire.plan_summary import resolve_columns
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import DataError
from hansa.plan.language_models import SUPERVISED_TASKS
from hansa.plan.preparation import list_names
from hansa.plan.stated_source import StatedSource

_ASK_OWNER: Final = "ask the node's owner to set the same in the binding"
_REMOVE: Final = "remove it from the plan"
_ALTERNATIVES: Final = {
    "classes": "list them as label.categories under the plan's [codebook] instead",
    "codebook": "move its entries to the plan's [codebook]",
    "person": 'write split_by = "group:COLUMN" under [preparation] instead',
}
_ONLY_FOR_TRAINING: Final = frozenset(
    (
        *("missing", "standardize", "drop_first", "split_by", "split_key", "positive_class", "dates"),
        *("event", "event_value", "competing_value", "horizon", "exposure", "party", "shape"),
    )
)
"""The options that change no column of a query."""


def list_source_obstacles(policy: Policy, binding: Binding, plan: Described, site: str) -> Iterator[str]:
    """Yield a sentence for each option with which the node ``site`` would make other examples than a simulation."""
    scheme = binding.parsed_source.scheme
    kinds = (scheme, RESTRICTED_FOLDER) if binding.restricts_folder else (scheme,)
    for kind, remedy in (plan.unreadable_sources or {}).items():
        if kind in kinds:
            yield f"the plan's learner cannot read the dataset, which is a {kind}: source; {remedy}"
            return

    stated = plan.stated_source
    if not stated:
        return

    if has_embeddings(plan):
        try:
            binding = binding.as_table()
        except DataError as error:
            yield str(error)
            return

        if not binding.parsed_source.is_table:
            yield "the plan's [embeddings] need a table or a folder of classes; ask the node's owner to bind one"
            return

    if binding.is_read_as_text(stated):
        yield from _check_table_as_text(policy, binding, stated, plan, site)
        return

    options = {**binding.options, "classes": binding.classes} if binding.classes else binding.options
    own = Address(binding.parsed_source, options)

    faults = dict(_check_site_options(stated, own, site))
    faults |= dict(_check_query_options(stated, own, plan))
    if stated.trains:
        for option, value in list_differences(stated, stated.options, own).items():
            faults.setdefault(_quote(option, value), _explain(option, value, stated, binding, policy))
        yield from _check_recipe(stated, own)
        yield from _check_codebook(plan.codebook, own)

    for setting, reason in faults.items():
        if reason:
            yield f"the plan's option {setting} would not take effect, because {reason}"


def has_embeddings(plan: Described) -> bool:
    """Return whether a plan embeds a column, and so reads a folder of classes as a table."""
    return plan.summary.definitions is not None and bool(plan.summary.definitions.embeddings)


def names_persons(binding: Binding, plan: Described) -> bool:
    """Return whether a plan's rows may belong to persons: by the binding's column, or by the layout of a class folder."""
    scheme = binding.parsed_source.scheme
    is_class_folder = scheme == "images" or (scheme == "folder" and has_embeddings(plan))
    return is_class_folder or bool(binding.source_options.get("person"))


def apply_bound_task(binding: Binding | None, plan: Described) -> Described:
    """Return a plan whose summary says whether it trains a language model on this binding.

    A plan need not state any source, and then only the node knows that its model will read texts.
    """
    safeguards = plan.summary.safeguards
    if binding is None or binding.parsed_source.scheme != "text" or not safeguards.binding_decides_task:
        return plan

    is_supervised = binding.source_options.get("task") in SUPERVISED_TASKS
    safeguards = structs.replace(safeguards, trains_language_model=not is_supervised)
    return structs.replace(plan, summary=structs.replace(plan.summary, safeguards=safeguards))


def _check_table_as_text(
    policy: Policy, binding: Binding, stated: StatedSource, plan: Described, site: str
) -> Iterator[str]:
    """Examine a table that the plan reads as text. Its source then chooses the inputs and the labels among the columns."""
    if not follows_plan_source(policy):
        yield (
            "the dataset is a table, and the node's policy does not let a plan's source read it as text; ask the node's"
            " owner to bind a text: source"
        )
        return

    try:
        text_binding = binding.as_text(stated)
    except DataError as error:
        yield str(error)
        return

    yield from list_source_obstacles(policy, text_binding, plan, site)


def _quote(option: str, value: Any) -> str:
    return abbreviate(f"{option}={format_value(value)}")


def _explain(option: str, value: Any, stated: StatedSource, binding: Binding, policy: Policy) -> str:
    """Return why an option in which the plan differs from the binding cannot apply, and the remedy; empty if it can."""
    source = binding.parsed_source
    use = Use.MATCHED if stated.code else USES.get(source.scheme, {}).get(option, Use.OWNER)
    if use is Use.OWNER:
        return f"the dataset's source has no such option; {_REMOVE}, or ask the owner to bind a {stated.scheme}: source"
    if use is Use.MATCHED:
        return f"only a binding can set it; {_ALTERNATIVES.get(option, _REMOVE)}, or {_ASK_OWNER}"

    alternative = "state it for all sites, under [preparation]" if source.is_table else _REMOVE
    if (option, value) == ("standardize", "global") and binding.partition is None:
        return f"a node has only its own rows; {alternative}, or use standardize=party"

    is_bound = option in get_own_options(stated, Address(source, binding.options))
    if is_bound and use in (Use.COMPLETES, Use.SELECTS, Use.LOADS):
        return f"the binding sets another value; {alternative}, or {_ASK_OWNER}"
    if use is Use.SELECTS and not follows_plan_source(policy):
        return f"the node's policy does not let a source choose it; {alternative}, or {_ASK_OWNER}"

    reason = explain_unsafe(option, value, importable(policy))
    return f"{reason}; {_ASK_OWNER}" if reason else ""


def _check_site_options(stated: StatedSource, own: Address, site: str) -> Iterator[tuple[str, str]]:
    """Compare the binding with its entry of ``[data.sites]``, or with the closest if none bears the node's name."""
    entries = [stated.by_site[site]] if site in stated.by_site else stated.by_site.values()
    differences = [list_differences(stated, options, own) for options in entries]
    for option, value in min(differences, key=len, default={}).items():
        if stated.trains or option not in _ONLY_FOR_TRAINING:
            yield _quote(option, value), f"it differs among [data.sites]; state it for all sites, or {_ASK_OWNER}"


def _check_query_options(stated: StatedSource, own: Address, plan: Described) -> Iterator[tuple[str, str]]:
    """Find the differences that would change a query's answer. A query reads the table as its owner has bound it."""
    queries = [summary for summary in (plan.summary, *plan.summary.driver_queries) if summary.question]
    if not queries:
        return

    columns = resolve_columns([name for query in queries for name in query.columns], target="")
    target = str(stated.options.get("target", ""))

    def reads(names: Any) -> bool:
        return not columns.isdisjoint(resolve_columns(list_names(names), target=""))

    for option, value in list_differences(structs.replace(stated, in_study=()), stated.options, own).items():
        if option in ("drop", "ids", "encode"):
            matters = reads(value) and option not in stated.in_study
        elif option in ("target", "threshold"):  # a query reads their result under the name "target"
            matters = reads("target") and not stated.target and fold(target) != "target"
        elif option == "task":
            matters = reads([target, "target"]) and option not in stated.in_study
        else:
            matters = option not in _ONLY_FOR_TRAINING

        if matters:
            remedy = f"say it in the query or in the plan's [variables] instead, or {_ASK_OWNER}"
            yield _quote(option, value), f"a query reads the data as its owner has bound it; {remedy}"


def _check_recipe(stated: StatedSource, own: Address) -> Iterator[str]:
    """Find the steps that the binding would add to the plan's recipe, which the model's file must describe in full."""
    if not stated.recipe or own.source.scheme != stated.scheme:
        return

    for option, default in RECIPES[stated.scheme].items():
        if option not in stated.options and not is_same(option, default, own.all_options.get(option, default)):
            yield (
                f"the binding sets the option {option}, and the plan's source does not; state it in the plan, or ask the"
                " node's owner to remove it"
            )


def _check_codebook(entries: Mapping[str, Any], own: Address) -> Iterator[str]:
    """Find the entries of the plan's ``[codebook]`` that the binding's own codebook would silently replace."""
    if not entries or "codebook" not in own.all_options or own.source.scheme not in USES:
        return

    with suppress(DataError):  # the data review tells the owner of an invalid file
        own_entries = {fold(name): entry for name, entry in codebook.read(own.all_options["codebook"]).items()}
        for name, entry in codebook.read(entries).items():
            own_entry = own_entries.get(fold(name), codebook.EMPTY_ENTRY)
            encoding = replace(entry, range=None)  # a range acts through the plan
            if encoding not in (codebook.EMPTY_ENTRY, replace(own_entry, range=None)):
                yield (
                    f"the plan's [codebook] entry {abbreviate(name)} would not take effect, because the binding has its own"
                    f" codebook; {_REMOVE}, or {_ASK_OWNER}"
                )
