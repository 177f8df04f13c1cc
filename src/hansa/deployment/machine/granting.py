"""The edits of ``node.toml`` for ``hansa node --data`` and ``--allow``.

The options are written into the file, so that it stays the only record of what a node allows. They keep the owner's other
settings and comments, and change nothing when they are given again.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import tomlkit

from hansa.config import registry
from hansa.config.connection_strings import redact
from hansa.config.source_strings import Source, add_scheme
from hansa.config.toml import read_toml_text
from hansa.core.platforms import WINDOWS
from hansa.data.site.binding import Binding
from hansa.deployment.guard.policy import ANY, PARTY, Policy
from hansa.deployment.guard.policy.comparison import list_stricter_settings
from hansa.deployment.guard.policy.table import is_listed
from hansa.deployment.machine.settings import BINDING_NAME, NodeSettings, parse, template_node
from hansa.deployment.worker.data.binding import missing_files, resolve_paths
from hansa.errors import ConfigError


def draft_node_file(file: Path, data: Sequence[str], allow: Sequence[str], persons: Mapping[str, str] = {}) -> str:
    """Return the text of ``node.toml`` with datasets bound and submitters allowed; empty if it has them already.

    Args:
        file: the node's file; if it does not exist yet, the text is that of a new node.
        data: the datasets, each as ``NAME=SOURCE``, with paths relative to the working directory.
        allow: the members' names, each with or without its kind.
        persons: the result of :func:`find_person_columns`.

    Raises:
        ConfigError: an option is invalid, a data file is missing, or the file has a setting that an option would undo.
    """
    text = read_toml_text(file) if file.exists() else template_node()
    settings = parse(NodeSettings, text, file)
    document: Any = tomlkit.parse(text)

    bindings = dict(_parse_binding(entry) for entry in data)
    if len(bindings) < len(data):
        raise ConfigError("--data names a dataset twice; give each its own name, or match its files with one pattern")
    for name, binding in bindings.items():
        if _needs_binding(name, binding, settings.data.get(name), file):
            document.setdefault("data", tomlkit.table(is_super_table=True))

            # A header in the middle of dotted keys would capture those after it.
            has_dotted_keys = re.search(r"(?m)^\s*data\.", text)
            document["data"].setdefault(name, tomlkit.inline_table() if has_dotted_keys else {})
            document["data"][name]["source"] = binding.source
            if name in persons:
                _write_person(document["data"][name], binding, persons[name])

    # Options that the rules already satisfy must not widen their grants.
    has_rules = bool(settings.policy.rules)
    needs_grants = not (has_rules and _is_granted(settings.policy, bindings, allow))
    if needs_grants:
        submitters = dict.fromkeys(name for member in allow for name in _list_policy_names(member))
        for setting, names in (("data", list(bindings)), ("submitters", list(submitters))):
            added = [name for name in names if not is_listed(name, getattr(settings.policy, setting))]
            if added:
                document.setdefault("policy", {}).setdefault(setting, [])
                document["policy"][setting].extend(added)  # for a split table, setdefault returns a copy

    edited = tomlkit.dumps(document)
    new_settings = parse(NodeSettings, edited, file)
    if has_rules and needs_grants:
        _require_safe_grants(new_settings.policy, bindings, allow, file)
    return "" if new_settings == settings else edited


def find_person_columns(
    file: Path, data: Sequence[str], find_person_column: Callable[[Mapping[str, Any]], str]
) -> dict[str, str]:
    """Return the column that identifies people, for each table in ``data`` that is new to the file and has one.

    Without it, five visits of one patient would pass ``min_rows = 5``, and epsilon would protect a single visit.
    ``find_person_column`` reads the table of one binding.
    """
    bound = parse(NodeSettings, read_toml_text(file), file).data if file.exists() else {}
    persons = {}
    for name, binding in map(_parse_binding, data):
        has_fields = binding.parsed_source.is_table or binding.parsed_source.scheme == "text"
        if name in bound or not has_fields or binding.source_options.get("person"):
            continue

        column = find_person_column({"source": binding.source})
        if column:
            persons[name] = column
    return persons


def _write_person(table: Any, binding: Binding, column: str) -> None:
    """Name the person column in a new binding. That hides it, so a vertical run can match on it only as the ``ids``."""
    table["person"] = column
    if binding.parsed_source.is_table and not binding.source_options.get("ids"):
        table["options"] = tomlkit.inline_table()
        table["options"]["ids"] = [column]


def _parse_binding(entry: str) -> tuple[str, Binding]:
    """Return the name and the binding, with absolute paths, of a value of ``--data``."""
    name, _, source = entry.partition("=")
    if not source or not BINDING_NAME.fullmatch(name):
        rule = "a name of lower-case letters, digits, '-' and '_'"
        raise ConfigError(f"--data takes NAME=FILE, such as rows=north.csv, with {rule}; got {redact(entry)!r}")

    source = add_scheme(os.path.expanduser(_remove_long_path_prefix(source)))
    path = Path(Source.parse_argument(source).rewrite_query(""))
    if WINDOWS and '"' in str(path) and Source.parse(source).scheme != "sql":
        raise ConfigError(
            f"--data {name}: the path has a quotation mark, which the shell leaves if a quoted path ends with a"
            " backslash; remove that backslash"
        )
    if os.path.isdir(path) and not any(path.glob("*.parquet")):
        source = f"folder:{source}"

    parsed = Source.parse(source)
    if not parsed.is_well_formed or parsed.scheme not in registry.names("sources"):
        raise ConfigError(
            f"--data {name}: the format of {redact(source)!r} is unknown; name it, as in {name}=csv:FILE or"
            f" {name}=text:FILE (see: hansa list sources)"
        )
    return name, resolve_paths(Binding(source), Path.cwd())


def _remove_long_path_prefix(source: str) -> str:
    r"""Return a source without the ``\\?\`` of a long Windows path, whose question mark would start the options."""
    return source.replace("\\\\?\\UNC\\", "\\\\").replace("\\\\?\\", "")


def _needs_binding(name: str, binding: Binding, current: Binding | None, file: Path) -> bool:
    """Return whether a dataset's source must be written, after checking that it can be."""
    if current is not None:
        new = binding.parsed_source
        old = current.parsed_source
        is_same_place = (new.scheme, os.path.realpath(new.location)) == (old.scheme, os.path.realpath(old.location))
        if is_same_place and new.query in ("", old.query):
            return False
        if old.query not in ("", new.query):  # they may hide columns or rows
            raise ConfigError(
                f"--data would discard the options in the source of [data.{name}]; change it in {file}, or use another name"
            )

    missing = missing_files(binding)
    if missing:
        raise ConfigError(f"--data {name}: no such file: {', '.join(missing)}")
    return True


def _list_policy_names(member: str) -> list[str]:
    """Return the entries of ``submitters`` for a member. No two members share a name, so it may stand for either kind."""
    kind, _, name = member.rpartition("/")
    if member != ANY and (kind not in ("", "submitter", "operator") or not PARTY.fullmatch(name)):
        raise ConfigError(f"--allow takes one member's name, such as ada, and can be repeated; got {member!r}")

    if kind or member == ANY:
        return [member.removeprefix("submitter/")]
    return [name, f"operator/{name}"]


def _is_granted(policy: Policy, datasets: Collection[str], members: Sequence[str]) -> bool:
    """Return whether each member may use each dataset. If either kind is not given, any that the policy names will do."""
    any_dataset = [name for variant in policy.variants for name in variant.data]
    any_submitter = [name for variant in policy.variants for name in variant.submitters]

    for submitters in [_list_policy_names(member) for member in members] or [any_submitter]:
        granted = {data for data in datasets or any_dataset for name in submitters if policy.grants(data, name)}
        if not granted or not granted.issuperset(datasets):
            return False
    return True


def _require_safe_grants(policy: Policy, datasets: Collection[str], members: Sequence[str], file: Path) -> None:
    """Check that the grants that were added outside a policy's rules take effect, and escape no stricter terms."""
    stricter = {name for terms in policy.variants for name in list_stricter_settings(policy, terms)}
    if stricter:
        raise ConfigError(
            f"{file} has [[policy.rules]] that set {', '.join(sorted(stricter))}, which a grant by --data or --allow would"
            " lack; add the grant there"
        )
    if not _is_granted(policy, datasets, members):
        raise ConfigError(
            f"{file} grants only in [[policy.rules]]; give both --data and --allow, or add the grant there"
        )
