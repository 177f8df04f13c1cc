"""Parse untrusted TOML, locate keys by line number for error messages, override single settings, and write TOML.

Users' files are edited with tomlkit, which keeps their comments. Plans are written here, because a node rewrites
untrusted ones and tomlkit is far slower on long lists: 3.8 s against 0.02 s for three columns with 2,000 categories each.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, final

from hansa.config.respell import match_spelling, split_index, to_canonical, to_standard
from hansa.config.spellings import Spelling, renames_in
from hansa.config.text_files import STRING_OR_COMMENT, explain_syntax_error, read_text, reject_escaped_paths
from hansa.errors import ConfigError

MOST: Final = 1 << 20
"""The maximum input length in characters; parsing that many takes a few seconds."""
NONE: Final = "{ none = true }"
"""The spelling of None. TOML has no null, and an omitted setting takes its default, which need not be None."""

_NULL = re.compile(rf"{STRING_OR_COMMENT.pattern}|=[ \t]*+null\b", re.DOTALL)
"""Matches ``= null``. It also matches strings and comments, so that a ``null`` within them is skipped."""
_NULL_FLOAT: Final = "+0e-0_0_0"
"""Stands for the ``null`` of earlier releases while parsing: a float in a spelling that no writer uses."""

_MAX_KEY_SEGMENTS: Final = 16
"""The maximum number of segments in a dotted key, because tomllib's time and memory are quadratic in it."""
_LONG_KEY = re.compile(rf"(?<![\w-])(?:[\w-]++[ \t]*+\.[ \t]*+){{{_MAX_KEY_SEGMENTS}}}")

# Lines are untrusted: adjacent subpatterns must not overlap, or a long line causes catastrophic backtracking (ReDoS).
_HEADER = re.compile(r"(\[\[?)([^\[\]]+)\]\]?\s*(?:#.*)?$")
"""Matches ``[table]`` or ``[[table]]``. Its groups are the opening brackets and the key."""
_ASSIGNMENT = re.compile(r"([A-Za-z0-9_.\-\"' ]+)=")
"""Matches the start of ``key = value``. Its group is the key."""


def tables_of(text: str) -> dict[str, Any]:
    """Parse untrusted TOML.

    :data:`NONE` is read as None, and so is ``null``, which is not TOML but occurs in the plans that 0.2.0 stored.

    >>> tables_of('wait = { none = true }\\nsteps = null\\nname = "a = null"')
    {'wait': None, 'steps': None, 'name': 'a = null'}

    Raises:
        ConfigError: the input is not valid TOML, or exceeds the size or nesting limits.
    """
    if len(text) > MOST:
        raise ConfigError(f"has {len(text):,} characters, but the limit is {MOST:,}")

    text = text.removeprefix("\ufeff")  # a byte order mark
    without_strings = STRING_OR_COMMENT.sub("_", text)
    if _LONG_KEY.search(without_strings):
        raise ConfigError(f"has a key of more than {_MAX_KEY_SEGMENTS} parts; quote it if its dots are not separators")

    try:
        # tomllib has a hook only for floats, so null is written as a special float, which the hook turns into None.
        without_null = _NULL.sub(_replace_null, text)
        tables = tomllib.loads(without_null, parse_float=_parse_float_or_null)
        return {key: restore_none(value) for key, value in tables.items()}
    except RecursionError:
        raise ConfigError("is not TOML that can be parsed: its lists or tables nest too deep") from None
    except ValueError as error:  # TOMLDecodeError, or an integer with thousands of digits
        raise ConfigError(describe_error(text, error)) from None


def _replace_null(match: re.Match[str]) -> str:
    """Rewrite a match of :data:`_NULL` if it is an assignment, and keep a string or comment as it is."""
    return f"= {_NULL_FLOAT}" if match[0].startswith("=") else match[0]


def _parse_float_or_null(number: str) -> float | None:
    return None if number == _NULL_FLOAT else float(number)


def read_toml_text(path: Path) -> str:
    """Return the text of a TOML file that a user wrote.

    Raises:
        ConfigError: it is unreadable, or a Windows path in it would be misread. The message omits the file's name.
    """
    text = read_text(path)
    reject_escaped_paths(text)
    return text


def describe_error(text: str, error: ValueError) -> str:
    """Describe a TOML syntax error, with its likely cause and remedy."""
    position = re.search(r"at line (\d+)", str(error))
    if position:
        line = int(position[1])
    else:  # The error is taken to be on the last line that has text.
        line = text.rstrip().count("\n") + 1
    return f"is not TOML: {error}{explain_syntax_error(text, line)}"


def restore_none(value: Any) -> Any:
    """Return a parsed value with None in place of each :data:`NONE`."""
    if isinstance(value, list):
        return [restore_none(item) for item in value]
    if not isinstance(value, dict):
        return value

    is_none = len(value) == 1 and value.get("none") is True
    if is_none:
        return None
    return {key: restore_none(item) for key, item in value.items()}


@final
@dataclass(frozen=True)
class Lines:
    """The line numbers of a TOML file's tables and keys.

    >>> lines = Lines.of("seed = 1\\n[data.hearts]\\ntest = 0.2\\n", "node.toml")
    >>> lines.find("data.hearts.test"), lines.find("data.hearts.options.target"), lines.find("policy")
    (3, 2, 0)
    >>> lines.place("data.hearts.test"), lines.place("policy")
    ('node.toml line 3', 'node.toml')

    Args:
        source: the file name.
        numbers: line numbers by dotted path, with list indices in brackets: ``aggregation[0].bound``.
    """

    source: str = ""
    numbers: Mapping[str, int] = field(default_factory=dict)

    @staticmethod
    def of(text: str, source: str) -> Lines:
        """Read the lines of headers and plain assignments; any other key gets the line of its table."""
        numbers = _find_key_lines(text)

        # Errors name a setting by its standard spelling, whichever one the file has.
        for path, number in list(numbers.items()):
            numbers.setdefault(_to_standard_path(path), number)

        return Lines(source, numbers)

    def find(self, place: str) -> int:
        """Return the line of ``place``, or of the nearest table around it; 0 where the file has neither."""
        while place:
            if place in self.numbers:
                return self.numbers[place]
            last_key_or_index = max(place.rfind("."), place.rfind("["), 0)
            place = place[:last_key_or_index]
        return 0

    def place(self, place: str) -> str:
        """Return the file's name and, where it is known, the line of ``place``, as the start of an error."""
        line = self.find(place)
        return f"{self.source} line {line}" if line else self.source


def _find_key_lines(text: str) -> dict[str, int]:
    """Return the first line of each header and plain assignment, by its dotted path as the file spells it."""
    numbers: dict[str, int] = {}
    array_lengths: dict[str, int] = {}  # how often each [[header]] has occurred so far
    table_prefix = ""
    for number, line in enumerate(text.splitlines(), start=1):
        line = line.strip()
        header = _HEADER.match(line)
        if header:
            brackets, key = header.groups()
            name = _unquote(key)
            if brackets == "[[":
                index = array_lengths.get(name, 0)
                array_lengths[name] = index + 1
                numbers.setdefault(name, number)
                name = f"{name}[{index}]"

            table_prefix = f"{name}."
            numbers.setdefault(name, number)
            continue

        assignment = _ASSIGNMENT.match(line)
        if assignment:
            numbers.setdefault(table_prefix + _unquote(assignment[1]), number)

    return numbers


def _unquote(key: str) -> str:
    return key.strip().replace('"', "").replace("'", "")


def _to_standard_path(path: str) -> str:
    """Return a dotted path in a hub's or node's file, or in a plan's ``[deployment]``, in the standard spelling."""
    renames = renames_in("hub.toml") | renames_in("node.toml")
    parts = []
    for part in path.split("."):
        key, bracket, index = part.partition("[")
        parts.append(renames.standard(key) + bracket + index)
        # The next key belongs to this table, which has its own renamed keys.
        renames = renames_in(renames.former(key))
    return ".".join(parts)


def put(data: dict[str, Any], path: str, value: Any) -> None:
    """Set a dotted key in parsed TOML, in whichever spelling the file uses, creating missing tables.

    >>> data = {"protocol": {"rounds": 5}}
    >>> put(data, "protocol.stop.target", 0.9)
    >>> data
    {'protocol': {'rounds': 5, 'stop': {'target': 0.9}}}

    An index selects one table of a list, as in ``aggregation[0].clip_norm``.

    Raises:
        ConfigError: the path is malformed or passes through a value that is not a table.
    """
    keys = [key.strip() for key in path.split(".")]
    if not all(keys):
        raise ConfigError(f"{path!r} names no setting; expected TABLE.SETTING")

    *tables, setting = match_spelling(data, keys)
    if split_index(setting)[1] is not None:
        raise ConfigError(f"{path}: an item of a list cannot be replaced; set one of its settings, or the whole list")

    for key in tables:
        name, index = split_index(key)
        data = data.setdefault(name, {}) if index is None else select_item(data.get(name), index, path)
        if not isinstance(data, dict):
            raise ConfigError(f"{path}: {name!r} is not a table; write the setting in the plan")

    data[setting] = value


def select_item(items: Any, index: int, path: str) -> Any:
    """Return the item of a list that an index in the dotted ``path`` selects.

    Raises:
        ConfigError: there is no such item.
    """
    length = len(items) if isinstance(items, list | tuple) else 0
    if index >= length:
        raise ConfigError(f"{path}: there is no item {index}; the plan lists {length}, and the first has the index 0")
    return items[index]


def to_toml(table: Mapping[str, Any]) -> str:
    """Return TOML text for plain data: scalars first, then tables; nested tables inline."""
    assignments = {key: value for key, value in table.items() if not _needs_header(value)}
    blocks = []
    if assignments:
        blocks.append(_format_assignments(assignments))

    for key, value in table.items():
        if key in assignments:
            continue
        if isinstance(value, Mapping):
            blocks.append(f"[{key}]\n{_format_assignments(value)}")
        else:
            blocks += [f"[[{key}]]\n{_format_assignments(item)}" for item in value]

    return "\n".join(blocks)


def _format_assignments(table: Mapping[str, Any]) -> str:
    return "".join(f"{_format_key(key)} = {inline(value)}\n" for key, value in table.items())


def respell_text(text: str, spelling: Spelling) -> str:
    """Return a plan's TOML in the standard or the canonical spelling; comments are lost if anything changes.

    Text that is not valid TOML, or that cannot be written back faithfully, is returned as it is.

    >>> respell_text('aggregation = [{ name = "clip", bound = 1.0 }]', "standard").splitlines()
    ['[[aggregation]]', 'name = "clip"', 'clip_norm = 1.0']
    """
    try:
        tables = tables_of(text)
        respelled = to_standard(tables) if spelling == "standard" else to_canonical(tables)
        if respelled == tables:
            return text

        # The text is untrusted, and an owner approves what is shown, so check that the result means the same.
        written = to_toml(respelled)
        return written if tables_of(written) == respelled else text
    except ConfigError, AttributeError, TypeError:  # to_toml expects a plan's types, and no dates
        return text


def _needs_header(value: Any) -> bool:
    """Return whether a top-level value is a table or a list of tables, which are written under headers."""
    if isinstance(value, list):
        return bool(value) and isinstance(value[0], Mapping)
    return isinstance(value, Mapping)


def inline(value: Any) -> str:
    """Format plain data as an inline TOML value."""
    if value is None:
        return NONE

    if isinstance(value, Mapping):
        if not value:
            return "{}"
        entries = [f"{_format_key(key)} = {inline(item)}" for key, item in value.items()]
        return "{ " + ", ".join(entries) + " }"

    if isinstance(value, list | tuple):
        return "[" + ", ".join(inline(item) for item in value) + "]"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return repr(value)  # Python and TOML also spell inf and nan alike.
    if isinstance(value, int):
        return str(value)

    return _quote(value)


def _quote(text: str) -> str:
    # JSON escapes the same characters as TOML, except DEL. Its surrogate pairs would be invalid TOML.
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _format_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _quote(key)
