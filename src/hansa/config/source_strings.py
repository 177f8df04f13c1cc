"""The syntax of a source string, and the one declaration of the schemes that read tables."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import PurePath
from typing import Final, NamedTuple, final
from urllib.parse import parse_qsl

from hansa.config.connection_strings import SQLITE_URL, is_connection_string, list_passwords, redact, split_query


class TableScheme(NamedTuple):
    """A scheme that reads tables.

    Args:
        suffixes: the file suffixes for which a bare path selects the scheme.
        library: the optional module that its reader imports; empty for none.
    """

    suffixes: tuple[str, ...]
    library: str


TABLE_SCHEMES: Final[Mapping[str, TableScheme]] = {
    "csv": TableScheme((".csv", ".tsv", ".tab"), ""),
    "parquet": TableScheme((".parquet", ".pq"), ""),
    "feather": TableScheme((".feather", ".arrow", ".arrows", ".ipc"), ""),
    "jsonl": TableScheme((".jsonl", ".ndjson", ".json"), ""),
    "libsvm": TableScheme((".libsvm", ".svm", ".svmlight"), ""),
    "excel": TableScheme((".xlsx", ".xlsm", ".xls", ".xlsb", ".ods"), "python_calamine"),
    "sas": TableScheme((".sas7bdat", ".xpt"), "pyreadstat"),
    "spss": TableScheme((".sav", ".zsav", ".por"), "pyreadstat"),
    "stata": TableScheme((".dta",), "pyreadstat"),
    "sql": TableScheme((".sqlite", ".sqlite3", ".db"), ""),
    "images": TableScheme((), ""),
}
FILE_SCHEMES: Final = frozenset({*TABLE_SCHEMES, "npz"})
"""The schemes whose location is a file or a glob pattern, except for the database locations of ``sql``."""
FILE_OPTIONS: Final = frozenset({"test", "codebook", "query_file", "catalog"})
"""The options of those schemes whose values are file paths."""
COMPRESSION_SUFFIXES: Final = (".gz", ".bz2", ".xz", ".zip")

_SUFFIXES: Final = {".npz": "npz"} | {end: name for name, scheme in TABLE_SCHEMES.items() for end in scheme.suffixes}
"""The scheme that each file suffix implies."""
_SCHEME: Final = re.compile(r"[^:/\\?]{2,}:")  # one letter is a Windows drive
_DATABASE_URL: Final = re.compile(r"(?:postgres(?:ql)?|sqlite|mysql|mariadb|mssql|oracle)(?:\+\w+)?://")


def find_scheme(path: str) -> str:
    """Return the scheme that a file's suffix implies; empty if the suffix is unknown.

    >>> find_scheme("visits.XLSX"), find_scheme("rows.jsonl.gz"), find_scheme("notes")
    ('excel', 'jsonl', '')
    """
    name = PurePath(path.lower())
    if name.suffix in COMPRESSION_SUFFIXES:
        return _SUFFIXES.get(PurePath(name.stem).suffix, "csv")
    return _SUFFIXES.get(name.suffix, "")


def add_scheme(source: str) -> str:
    """Prefix a bare path with the scheme that its suffix or final slash implies, and a bare database URL with ``sql``.

    >>> add_scheme("wards/*.sav?target=ill"), add_scheme("sklearn:iris")
    ('spss:wards/*.sav?target=ill', 'sklearn:iris')
    """
    if _DATABASE_URL.match(source):
        return f"sql:{source}"
    if _SCHEME.match(source):
        return source

    path, _, _ = source.partition("?")
    scheme = find_scheme(path)
    if not scheme and path.endswith("/"):
        scheme = "folder"
    if path.lower().endswith((".rda", ".rdata", ".rds")):
        scheme = "csv"  # The reader of tables recognizes R's formats, and says how to convert them.
    return f"{scheme}:{source}" if scheme else source


def to_image_table(source: str) -> str:
    """Return the source that reads folders of classes as tables, and any other source unchanged.

    >>> to_image_table("folder:xrays"), to_image_table("sites/*"), to_image_table("sites/*.csv")
    ('images:xrays', 'images:sites/*', 'sites/*.csv')
    """
    explicit = add_scheme(source)

    # A path without a known suffix, such as sites/*, implies no scheme and can only name folders.
    is_path_without_suffix = bool(source) and not _SCHEME.match(explicit)
    if explicit.startswith("folder:") or is_path_without_suffix:
        return f"images:{explicit.removeprefix('folder:')}"
    return source


@final
@dataclass(frozen=True)
class Source:
    """A data source, which users write as ``scheme:location?query``, or as a bare path.

    A plan or a binding parses its sources when it is read, and all other code gets this value. ``str()`` gives its full
    spelling, and :attr:`text` the user's own.

    Args:
        scheme: the kind of source, such as ``csv`` or ``sql``.
        location: a path, a pattern, a connection string or a name, as the scheme defines it.
        query: the options that follow the question mark, as they were written.

    >>> source = Source.parse("sql:postgresql://ann:why?@db/clinic?table=visits")
    >>> source.scheme, source.location, source.query
    ('sql', 'postgresql://ann:why?@db/clinic', 'table=visits')
    >>> source = Source.parse("wards/*.sav?target=ill")
    >>> str(source), source.text
    ('spss:wards/*.sav?target=ill', 'wards/*.sav?target=ill')
    """

    scheme: str
    location: str = ""
    query: str = ""
    _written: str | None = field(default=None, init=False, compare=False)  # `replace` resets it

    @classmethod
    @lru_cache(maxsize=256)  # a plan or a binding holds only the text, and each use gets the same parsed value
    def parse(cls, text: str) -> Source:
        """Return the source that a user's text names. Any text is accepted; see :attr:`is_well_formed`."""
        scheme, _, rest = add_scheme(text).partition(":")

        if scheme == "sql":
            location, query = split_query(rest)
        else:
            location, _, query = rest.partition("?")
        return cls(scheme, location, query)._remember(text)

    @classmethod
    def parse_argument(cls, text: str) -> Source:
        """Parse the argument of a command that inspects the files itself. A path of unknown format gets no scheme.

        >>> source = Source.parse_argument("sites/*?target=ill")
        >>> source.scheme, source.location, source.query
        ('', 'sites/*', 'target=ill')
        """
        if _SCHEME.match(add_scheme(text)):
            return cls.parse(text)

        path, _, query = text.partition("?")
        return cls("", path, query)._remember(text)

    def _remember(self, text: str) -> Source:
        object.__setattr__(self, "_written", text)
        return self

    @property
    def text(self) -> str:
        """The text as the user wrote it. A changed source has its full spelling.

        It includes any password, so a message must pass it through :func:`~hansa.config.connection_strings.redact`.
        """
        return str(self) if self._written is None else self._written

    @property
    def is_well_formed(self) -> bool:
        """Whether the text has or implies the form ``scheme:location``.

        :meth:`parse` also accepts a text such as ``notes``, which does not. It makes that the scheme, with no location.
        """
        return ":" in add_scheme(self.text)

    @property
    def written_scheme(self) -> str:
        """The scheme if the text begins with it and a colon; empty if it is only implied."""
        return self.scheme if self.text.startswith(f"{self.scheme}:") else ""

    @property
    def is_table(self) -> bool:
        """Whether the scheme reads tables."""
        return self.scheme in TABLE_SCHEMES

    @property
    def options(self) -> dict[str, str]:
        """The options in the query that have a value."""
        return dict(parse_qsl(self.query))

    @property
    def options_with_blanks(self) -> dict[str, str]:
        """All options in the query, also those without a value, such as a flag."""
        return dict(parse_qsl(self.query, keep_blank_values=True))

    @property
    def path(self) -> str:
        """The file or the pattern at the end of the location; empty if the location names no file.

        >>> Source("sql", "file:dsn.txt").path, Source("sql", "env:DSN").path, Source("csv", "a.csv").path
        ('dsn.txt', '', 'a.csv')
        """
        if self.scheme == "sql":
            prefix = re.match("file:", self.location) or SQLITE_URL.match(self.location)
            if prefix:
                return self.location[prefix.end() :]
            if self.location.startswith("env:") or is_connection_string(self.location):
                return ""
        return self.location if self.scheme in FILE_SCHEMES else ""

    @property
    def has_password(self) -> bool:
        """Whether the source is a connection string with a password."""
        # A text such as postgres:host=db is not recognized as `sql`, and has its own prefix as its scheme.
        is_database = self.scheme == "sql" or self.scheme.startswith("postgres")
        if not is_database:
            return False

        # `list_passwords` skips a parameter without a value, whereas even an empty password= counts here.
        has_password_key = any(entry.startswith("password=") for entry in self.query.split("&"))
        is_in_query = has_password_key or bool(list_passwords(f"?{self.query}"))
        is_in_location = redact(self.location) != self.location
        return is_in_query or is_in_location

    @property
    def site_path(self) -> str:
        """What follows the scheme, which is how an entry of ``[data.sites]`` writes this source as its ``path``."""
        return self.text.removeprefix(f"{self.scheme}:")

    def with_path(self, path: str) -> Source:
        """Return the source with another :attr:`path`, after the same prefix.

        >>> Source("sql", "sqlite:///*.db", "table=visits").with_path("north.db")
        Source('sql:sqlite:///north.db?table=visits')
        """
        prefix = self.location.removesuffix(self.path)
        return replace(self, location=prefix + path)

    def with_site_path(self, path: object) -> Source:
        """Return the source at the ``path`` of an entry of ``[data.sites]``, with the options of both.

        >>> Source.parse("csv:?target=ill").with_site_path("north.csv?drop=notes")
        Source('csv:north.csv?drop=notes&target=ill')
        """
        at_site = Source.parse(f"{self.scheme}:{path}")
        if not self.query:
            return at_site

        query = f"{at_site.query}&{self.query}" if at_site.query else self.query
        return replace(at_site, query=query)

    def without_query(self) -> Source:
        """Return the source without its options."""
        return replace(self, query="")

    def rewrite_query(self, query: str) -> str:
        """Return the user's text with another query, or with none. What precedes the query keeps its spelling.

        >>> Source.parse("a.csv?target=ill").rewrite_query("target=age")
        'a.csv?target=age'
        """
        start = self.text.removesuffix(f"?{self.query}")
        return f"{start}?{query}" if query else start

    def __str__(self) -> str:
        address = f"{self.scheme}:{self.location}"
        return f"{address}?{self.query}" if self.query else address

    def __repr__(self) -> str:
        # A traceback or a log must not show a database's password.
        return f"Source({redact(str(self))!r})"


def list_linked_sources(options: object) -> list[Source]:
    """Return the sources of the linked tables among a source's options, which need not be valid.

    >>> list_linked_sources({"tables": {"labs": "labs.csv", "drugs": {"source": "sql:env:DSN"}}})
    [Source('csv:labs.csv'), Source('sql:env:DSN')]
    """
    tables = options.get("tables") if isinstance(options, Mapping) else None
    entries = tables.values() if isinstance(tables, Mapping) else ()
    texts = [entry.get("source") if isinstance(entry, Mapping) else entry for entry in entries]
    return [Source.parse(text) for text in texts if isinstance(text, str)]
