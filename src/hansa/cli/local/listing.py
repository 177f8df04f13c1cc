"""``hansa list``: the components that a plan can name, and the settings of one."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from itertools import groupby
from operator import itemgetter
from textwrap import wrap
from typing import Annotated, Any, Final

import typer

from hansa.cli.home import hint, terminal
from hansa.cli.local.components import Component, list_components
from hansa.cli.output import Json, Verbose, emit, show
from hansa.config import registry
from hansa.errors import ConfigError, find_closest, nearest

_DEFAULT_WIDTH: Final = 100
"""The line width when the output is not a terminal."""
_MAX_SETTING_WIDTH: Final = 36
_MIN_WIDTH: Final = 60
_CHOICES: Final = """\
Job                               Protocol             With
Predict from tables               boosting             boosted_trees
Train a neural network            fedavg               mlp, torch
Keep your training script         fedavg               script
Train on sites that differ        fedprox, scaffold    mlp, torch
Give each site its own model      ditto                mlp, torch
Run a statistical study           analysis             statistics, regression
Join columns of the same people   secureboost
Train on phones or in browsers    fleet                mlp, torch

To hide each site's update, add the stage secure_sum.
For differential privacy, start with: hansa init --private
"""


def list_entries(
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND|NAME|TERM",
            help=f"A kind ({', '.join(registry.GROUPS)}); a name, optionally after its kind; or a search term, such as 'random forest'.",
        ),
    ] = None,
    json: Json = False,
    *,
    verbose: Verbose = False,
) -> None:
    """List the protocols, learners and other components of plans.

    Without an argument, shows what to choose for which job; -v lists every component instead.

    Stable components come first. The experimental ones work and are tested, but less independently; the manual's page "Maturity" has the evidence.

    With a name, as in 'hansa list fedavg', shows that component's settings and their defaults. A setting without a value is required.
    """
    query = " ".join(words or ())
    if words and query not in registry.GROUPS:
        _look_up(query, json)
        return

    if not (query or json or verbose):
        show(_CHOICES)
        show("\n".join(_wrap(f"Kinds: {', '.join(registry.GROUPS)}", 0)))
        show("Next: hansa list NAME for its settings, hansa list KIND, or hansa list -v")
        return

    # The query is now a kind, or empty for all kinds.
    if query:
        _print_kind(query, json)
    else:
        _print_all_kinds(json)

    if not json:
        hint("\nto see the settings of one, and why it is stable or experimental: hansa list NAME")


def _print_kind(kind: str, json: bool) -> None:
    components = list_components(kind)
    if json:
        emit([component.to_json() for component in components])
    else:
        show(_format_families(components, indent=""))


def _print_all_kinds(json: bool) -> None:
    by_kind = {kind: list_components(kind) for kind in registry.GROUPS}
    if json:
        emit({kind: [component.to_json() for component in components] for kind, components in by_kind.items()})
    else:
        sections = [f"{kind}\n{_format_families(components, indent='  ')}" for kind, components in by_kind.items()]
        show("\n\n".join(sections))


def _look_up(query: str, json: bool) -> None:
    """Print the settings of the components that a query names, or else the components whose documentation mentions it."""
    # A leading kind, as in "protocols fedavg", narrows the search.
    first_word, _, rest = query.partition(" ")
    if first_word in registry.GROUPS:
        kinds = [first_word]
        name = rest
    else:
        kinds = list(registry.GROUPS)
        name = query

    components = _list_all(kinds)
    named = [component for component in components if _has_name(component, name)]
    if named:
        if json:
            emit([component.to_json() for component in named])
        else:
            show("\n\n".join(map(_format_settings, named)))
        return

    # A misspelt kind should get the suggestion below, and not the components that happen to mention the word.
    matches = []
    is_mistyped_kind = len(kinds) > 1 and get_close_matches(name.lower(), registry.GROUPS, cutoff=0.75)
    if not is_mistyped_kind:
        matches = _search(name, components)
        # A phrase such as "metrics of a round" may begin with a kind by accident.
        if not matches and name != query:
            matches = _search(query, _list_all(registry.GROUPS))

    if not matches:
        known_names = [*registry.GROUPS, *(component.name for component in components)]
        if find_closest(name, known_names) is None:
            suggestion = f"kinds: {', '.join(registry.GROUPS)}"
        else:
            suggestion = nearest(name, known_names)
        raise ConfigError(f"no kind or component matches {query!r}; {suggestion}; see: hansa list {kinds[0]}")

    if json:
        emit([match.to_json() for match in matches])
    else:
        _print_mentions(name, matches)


def _list_all(kinds: Iterable[str]) -> list[Component]:
    return [component for kind in kinds for component in list_components(kind)]


def _has_name(component: Component, name: str) -> bool:
    """Return whether a name is the component's, ignoring case and punctuation."""
    return _normalize(name) == _normalize(component.name)


def _print_mentions(term: str, matches: Sequence[Component]) -> None:
    width = max(len(match.name) for match in matches)
    show(f"no component is named {term!r}; these mention it:")
    show(
        "\n".join(
            f"  {match.name:<{width}}  {match.summary} ({_describe_kind(match)}){_origin(match)}" for match in matches
        )
    )
    hint(f"\nto see the settings of one: hansa list {matches[0].name}")


def _describe_kind(component: Component) -> str:
    if component.evidence and component.evidence.maturity == "experimental":
        return f"{component.kind}, experimental"
    return component.kind


def _normalize(text: str) -> str:
    """Return the lower-case letters and digits of a name.

    >>> _normalize("Fed-Avg")
    'fedavg'
    """
    return "".join(filter(str.isalnum, text.lower()))


def _search(term: str, components: Sequence[Component]) -> list[Component]:
    """Return the components that mention a term, ranked by where: name or summary, docstring, module docstring."""
    letters = _normalize(term).removesuffix("s")
    if not letters:
        return []

    # The term matches whole words, in the singular or the plural, with any punctuation between its letters.
    spaced_letters = "[^a-z0-9]*".join(letters)
    pattern = re.compile(rf"(?<![a-z0-9]){spaced_letters}s?(?![a-z0-9])")

    ranked = []
    for component in components:
        details = component.details
        heading = f"{component.name} {component.family} {component.summary}"
        for rank, text in enumerate((heading, details.docstring, details.module_docstring)):
            if pattern.search(text.lower()):
                ranked.append((rank, component))
                break

    return [component for _, component in sorted(ranked, key=itemgetter(0))]


def _format_families(components: Sequence[Component], indent: str) -> str:
    """Format the components' names and summaries, under a heading for each family and maturity."""
    lines = []
    for heading, group in groupby(sorted(components, key=_rank), _format_heading):
        members = list(group)
        width = max(len(member.name) for member in members)
        lines.append(f"{indent}{heading}:")
        lines += [f"{indent}  {member.name:<{width}}  {member.summary}{_origin(member)}" for member in members]

    return "\n".join(lines)


def _rank(component: Component) -> tuple[bool, bool, int]:
    """Return the key that sorts stable components first, then the experimental ones, and those of other packages last."""
    evidence = component.evidence
    is_stable = evidence is not None and evidence.maturity == "stable"
    has_condition = evidence is not None and is_stable and evidence.needs_published_variant
    return not is_stable, has_condition, component.position


def _format_heading(component: Component) -> str:
    if component.evidence is None:
        return component.family
    return f"{component.family} ({component.evidence.label})"


def _format_settings(component: Component) -> str:
    """Format a component's description, followed by its settings."""
    lines = [f"{component.name} ({component.kind}: {component.family}){_origin(component)}"]
    for paragraph in dict.fromkeys((component.summary, component.details.about)):  # the two may be the same
        lines += _wrap(paragraph, 2)
    lines += _wrap(component.details.knowledge, 2)
    if component.evidence:
        lines += _wrap(f"Maturity: {component.evidence.label}. {component.evidence.explain()}", 2)

    rows = [(_format_setting(setting), setting["about"]) for setting in component.details.settings]
    if rows:
        lines += ["", *_format_columns(rows)]

    return "\n".join(line.rstrip() for line in lines)


def _format_columns(rows: Sequence[tuple[str, str]]) -> list[str]:
    """Lay out settings and their descriptions in two columns. A setting that is too wide gets a line of its own."""
    widest = max(len(setting) for setting, _ in rows)
    width = min(widest, _MAX_SETTING_WIDTH)

    lines = []
    for setting, about in rows:
        # The descriptions start after the first column and two spaces on each side of it.
        first_line, *other_lines = _wrap(about, indent=width + 4) or [""]
        if len(setting) <= width:
            lines += [f"  {setting:<{width}}  {first_line.lstrip()}", *other_lines]
        else:
            lines += [f"  {setting}", first_line, *other_lines]
    return lines


def _format_setting(setting: dict[str, Any]) -> str:
    """Return a setting as a plan writes it. A required one has no value, and one that is unset by default reads ``off``."""
    from hansa.plan import inline

    name = setting["name"]
    default = setting["default"]
    if setting["required"]:
        return str(name)
    if default is None:
        return f"{name} = off"
    return f"{name} = {inline(default)}"


def _wrap(text: str, indent: int) -> list[str]:
    width = max(terminal() or _DEFAULT_WIDTH, _MIN_WIDTH)
    return wrap(text, width, initial_indent=" " * indent, subsequent_indent=" " * indent)


def _origin(component: Component) -> str:
    """Return the suffix that names a plugin's package; empty for a built-in component."""
    return "" if component.package == "hansa" else f"  [{component.package}]"
