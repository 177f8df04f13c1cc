"""Generates the reference of ``node.toml`` and ``hub.toml`` from the dataclasses of their tables."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any, Final

from docs.tools.docstrings import convert_inline_markup
from hansa.config import schema
from hansa.config.programs import Program
from hansa.config.sandbox import Sandbox
from hansa.config.settings import REQUIRED, settings
from hansa.config.toml import inline
from hansa.core.disclosure import DisclosureRules
from hansa.data.site.binding import Binding
from hansa.deployment.guard.policy.table import NODE_WIDE, Policy
from hansa.deployment.machine.effective_settings import write_setting
from hansa.deployment.machine.settings import HubSettings, NodeSettings, template_gateway, template_node
from hansa.deployment.process.address import Address

ADDRESS: Final = "reference/hub-and-node-settings.md"
TITLE: Final = "node.toml and hub.toml"

INTRODUCTION: Final = f"""\
# {TITLE}

A machine's settings are in one file in its home, and whatever the file omits has the default on this page. Sizes are bytes or strings
such as `"8GB"` or `"512MiB"`. Durations are seconds or strings such as `"15min"` or `"7d"`. Relative paths start at the file's folder.

Changes to `[data]`, `[policy]` and `[programs]` [apply at once](../deploy/policy.md#changing-the-policy). All others apply from the next start.

`hansa doctor --settings` prints the settings with which the machine would start in your shell's environment, and marks those that the file
or a variable sets. It masks passwords, and whatever else may hold a credential, such as a webhook's URL or a program's arguments.
With `--json` it prints the `file`, the `settings`, and the `origins` of the marked ones.

## Variables

A container's ports, mounts and GPUs are fixed outside this file, so environment variables override a few settings. An option on the command line overrides both.

| Variable | Setting |
|---|---|
| `HANSA_METRICS_LISTEN`, `HANSA_LOG_FORMAT` | `metrics_listen` and `log_format` |
| `HANSA_HUB_LISTEN`, `HANSA_HUB_ADDRESS` | a hub's `listen` and `address` |
| `HANSA_TUNNEL_LISTEN`, and so on | each key of a hub's `[tunnel]` |
| `HANSA_LIMITS_GPUS` | a node's `[limits] gpus` |
| `HANSA_GATEWAY_LISTEN`, and so on | each key of a node's `[gateway]` |

Write a list in JSON. An empty variable is ignored. If `HANSA_HOME` is set, the variables apply only to that home. The start-up log names those that apply.

With `HANSA_GATEWAY_LISTEN`, `hansa gateway` adds a new gateway's `[policy]` and `[limits]` to a file that lacks them.

## node.toml

A new node gets this file.

```toml
{template_node()}```

A new gateway gets this one:

```toml
{template_gateway()}```

The following settings stand at the top of the file, before the first table.
"""

_OPTIONAL_TABLES: Final = {
    (NodeSettings, "data"): ("data.NAME", Binding),
    (HubSettings, "data"): ("data.NAME", Binding),
    (NodeSettings, "programs"): ("programs.NAME", Program),
    (Program, "sandbox"): ("sandbox", Sandbox),
}
"""The header and the class of each table that is absent by default."""
_WITH_HEADINGS: Final = (Policy, DisclosureRules, Binding)
"""The classes whose descriptions are too long for the cells of a table."""


def read_descriptions(kind: type) -> dict[str, str]:
    """Return all paragraphs of each entry in a class's docstring as Markdown, in their order there."""
    docstring = convert_inline_markup(inspect.getdoc(kind) or "").replace("``", "`")
    entries = re.findall(r"^ {4}(\w[\w, ]*): (.*)((?:\n+ {8}.*)*)", docstring, re.MULTILINE)
    return {
        name: first_line[0].upper() + first_line[1:] + textwrap.dedent(rest)
        for names, first_line, rest in entries
        for name in names.split(", ")
    }


def render_table(table: Any, prefix: str, rendered: set[type]) -> Iterator[str]:
    """Yield the lines for a table's settings, followed by its own tables.

    Args:
        table: a dataclass, or an instance of it that holds the defaults.
        prefix: the start of the headers of its own tables.
        rendered: the classes that the page has already, to which this one is added.
    """
    kind = table if isinstance(table, type) else type(table)
    if kind in rendered:
        yield "Its settings are those of the same table in [node.toml](#nodetoml)."
        return
    rendered.add(kind)

    if kind not in _WITH_HEADINGS:
        yield from ("| Setting | Default | Description |", "|---|---|---|")

    # A setting without a description fails here, and so fails the build.
    descriptions = read_descriptions(kind)
    ordered = sorted(settings(kind), key=lambda setting: list(descriptions).index(setting.name))

    subtables = []
    for setting in ordered:
        name = setting.name
        about = descriptions[name]
        if kind is Policy and name in NODE_WIDE:
            about += "\n\nIt holds across all submitters, so no rule can change it."

        default = setting.default if table is kind else getattr(table, name)
        shown = _render_default(schema.resolve_hints(kind)[name], default)
        if (kind, name) in _OPTIONAL_TABLES:
            subtables.append((*_OPTIONAL_TABLES[kind, name], about))
        elif is_dataclass(default) and not isinstance(default, Address):
            subtables.append((name, default, about))
        elif kind in _WITH_HEADINGS:
            yield from (f"#### `{name}`", "", "Required." if default is REQUIRED else f"Default: {shown}.", about, "")
        else:
            yield f"| `{name}` | {shown} | {' '.join(about.split())} |"

    for header, subtable, about in subtables:
        yield from ("", f"### `[{prefix}{header}]`", "", about, "")
        yield from render_table(subtable, f"{prefix}{header}.", rendered)


def _render_default(hint: Any, default: Any) -> str:
    if default is REQUIRED:
        return "required"
    plain = write_setting(hint, default)
    return "unset" if plain is None else f"`{inline(plain)}`"


def pages() -> dict[str, str]:
    """Return the Markdown of the page by its address."""
    rendered: set[type] = set()
    node = render_table(NodeSettings(), "", rendered)
    hub = render_table(HubSettings, "", rendered)
    return {ADDRESS: "\n".join([INTRODUCTION, *node, "", "## hub.toml", "", *hub, ""])}


def navigation() -> list[dict[str, Any]]:
    """Return the entry of the reference section."""
    return [{TITLE: ADDRESS}]
