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

from hansa.config.text_files import STRING_OR_COMMENT, explain_syntax_error, read_text, reject_escaped_paths
from hansa.errors import ConfigError
from hansa.migrations.settings_files import upgrade_plan

MOST: Final = 1 << 20
"""The maximum input length in characters; parsing that many takes a few seconds."""
PLAN_FORMAT: Final = "hansa.plan/2"
"""The value of ``format`` in a resolved plan, which has got its defaults and so gets no others."""
NONE: Final = "{ none = true }"
"""The spelling of None. TOML has no null, and an omitted setting takes its default, which need not be None."""


_MAX_KEY_SEGMENTS: Final = 16
"""The maximum number of segments in a dotted key, because tomllib's time and memory are quadratic in it."""
_LONG_KEY = re.compile(rf"(?<![\w-])(?:[\w-]++[ \t]*+\.[ \t]*+){{{_MAX_KEY_SEGMENTS}}}")

# Lines are untrusted: adjacent subpatterns must not overlap, or a long line causes catastrophic backtracking (ReDoS).
_HEADER = re.compile(r"(\[\[?)([^\[\]]+)\]\]?\s*(?:#.*)?$")
"""Matches ``[table]`` or ``[[table]]``. Its groups are the opening brackets and the key."""
_ASSIGNMENT = re.compile(r"([A-Za-z0-9_.\-\"' ]+)=")
"""Matches the start of ``key = value``. Its group is the key."""


def tables_of(text: str) -> dict[str, Any]:
    """Parse an untrusted plan.

    Raises:
        ConfigError: as for :func:`parse_toml`, or the plan's protocol is ambiguous.
    """
    return upgrade_plan(parse_toml(text))


def parse_toml(text: str) -> dict[str, Any]:
    """Parse untrusted TOML, in which :data:`NONE` is read as None.

    >>> parse_toml("wait = { none = true }")
    {'wait': None}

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
        tables = tomllib.loads(text)
        return {key: restore_none(value) for key, value in tables.items()}
    except RecursionError:
        raise ConfigError("is not TOML that can be parsed: its lists or tables nest too deep") from None
    except ValueError as error:  # TOMLDecodeError, or an integer with thousands of digits
        raise ConfigError(describe_error(text, error)) from None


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
        numbers: line numbers by dotted path, with list indices in brackets: ``aggregation[0].clip_norm``.
    """

    source: str = ""
    numbers: Mapping[str, int] = field(default_factory=dict)

    @staticmethod
    def of(text: str, source: str) -> Lines:
        """Read the lines of headers and plain assignments; any other key gets the line of its table."""
        return Lines(source, _find_key_lines(text))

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
    """Return the first line of each header and plain assignment, by its dotted path."""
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


def put(data: dict[str, Any], path: str, value: Any) -> None:
    """Set a dotted key in parsed TOML, creating missing tables.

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

    *tables, setting = keys
    if split_index(setting)[1] is not None:
        raise ConfigError(f"{path}: an item of a list cannot be replaced; set one of its settings, or the whole list")

    for key in tables:
        name, index = split_index(key)
        data = data.setdefault(name, {}) if index is None else select_item(data.get(name), index, path)
        if not isinstance(data, dict):
            raise ConfigError(f"{path}: {name!r} is not a table; write the setting in the plan")

    data[setting] = value


def split_index(key: str) -> tuple[str, int | None]:
    """Split one key of a dotted path into its name and its index, if it has one.

    >>> split_index("aggregation[1]"), split_index("protocol")
    (('aggregation', 1), ('protocol', None))
    """
    match = re.fullmatch(r"(\w+)\[([0-9]{1,6})\]", key)
    return (key, None) if match is None else (match[1], int(match[2]))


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
    return "".join(f"{format_key(key)} = {inline(value)}\n" for key, value in table.items())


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
        entries = [f"{format_key(key)} = {inline(item)}" for key, item in value.items()]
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


def format_key(key: str) -> str:
    """Return a key, in quotation marks if TOML needs them."""
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _quote(key)
