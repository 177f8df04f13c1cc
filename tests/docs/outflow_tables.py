"""Parses the manual's tables of what leaves a site, and lists where they differ from the code and from a run."""

import inspect
import pkgutil
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec.inspect
from markdown.extensions.toc import slugify

from hansa.core.protocol import Progress
from tests.docs.planted_sites import walk

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "values-that-leave.md"
SUMMED = ", as a sum"
EVALUATIONS = {"SiteEvaluation", "ModelEvaluated", "TreeRules"}
MASKED = {"Masked", "Remasked", "MaskedShare"}
READERS = {"host": "hosts", "peer": "sites", "region": "edge", "observer": "report"}
"""The manual's word for a role, where the two differ."""


class Row(NamedTuple):
    """A row of a table. ``classes`` has the fields that it lists of each class."""

    classes: dict
    readers: str
    functions: list

    def is_read_by(self, role):
        return READERS.get(role, role) in self.readers.split(", ") or (role, self.readers) == ("hub", "report")


class Table(NamedTuple):
    """A table, with the names and the links in the text above it."""

    protocols: list
    links: list
    rows: list


def parse_tables(page):
    """Return the tables by the anchors of their headings."""
    tables = {}
    for section in page.partition("\n## Every value that leaves")[2].split("\n### ")[1:]:
        introduction = section.partition("\n|")[0]
        lines = [line for line in section.splitlines() if line.startswith("|")]
        if lines:
            anchor = slugify(section.splitlines()[0], "-")
            links = re.findall(r"\]\(#([\w-]+)\)", introduction)
            tables[anchor] = Table(re.findall(r"`(\w+)`", introduction), links, list(map(_parse_row, lines[2:])))
    return tables


def _parse_row(line):
    _, messages, readers, functions = line.strip("| ").split(" | ")
    classes = {
        name: fields.split(", ") if fields else [] for name, fields in re.findall(r"`(\w+)\(?(.*?)\)?`", messages)
    }
    return Row(classes, readers, re.findall(r"`(.+?)`", functions))


def list_rows(tables, anchor):
    """Return a job's rows: those of its own table, of the tables to which it links, and of every job."""
    return [row for name in (anchor, *tables[anchor].links, "every-job") for row in tables[name].rows]


def find_unlisted(rows, outflow, *, is_secure):
    """Return the messages for which no row has the class, the sender and the reader."""
    unlisted = set()
    for message, receiver, functions in outflow:
        kind = type(message).__name__.removesuffix("WithNotes")  # the records of a report repeat its text
        matches = [row for row in rows if kind in row.classes and set(row.functions) & set(functions)]
        if is_secure or kind in MASKED:
            matches = [row for row in matches if row.readers.endswith(SUMMED) == (kind in MASKED)]
        if not any(row.is_read_by(receiver) for row in matches):
            unlisted.add(f"{kind} from {functions[-1]} to {receiver}")
    return unlisted


def find_undeclared_values(rows, outflow, metric_names):
    """Return the fields of the sites' evaluations that no row names, and each key that is not in ``metric_names``.

    A key of a mapping is no field, so a value that travels in one would otherwise escape the tables.
    """
    documented = {(kind, field) for row in rows for kind, fields in row.classes.items() for field in fields}
    undeclared = set()
    for message, _, _ in outflow:
        if type(message).__name__ in EVALUATIONS:
            undeclared |= {f"{kind}.{field}" for kind, field in list_fields(type(message)) - documented}

        if isinstance(message, Progress):  # a server's report, which the tables list as a whole
            continue

        for path, value in walk(message):
            if isinstance(value, Mapping) and path and path[-1].endswith((".metrics", ".sums", ".scalars")):
                undeclared |= {f"{path[-1]}[{key!r}]" for key in value if key not in metric_names}
    return undeclared


def list_declared(plan):
    """Return the class and the receiver of each message that a site may send under a plan. A runtime rejects all others."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    sites = {name for name, role in roles.items() if role.owns_data}
    return {
        (kind.__name__, receiver)
        for receiver, role in roles.items()
        for kind, senders in role.receives.items()
        if sites.intersection(senders)
    }


@cache
def list_fields(kind):
    """Return the class and the name of each field of a message, and of the structs in it."""
    fields = set()
    pending = [msgspec.inspect.type_info(kind)]
    while pending:
        match pending.pop():
            case msgspec.inspect.StructType() as struct:
                fields |= {(struct.cls.__name__, field.name) for field in struct.fields}
                pending += [field.type for field in struct.fields]
            case msgspec.inspect.UnionType(types=types) | msgspec.inspect.TupleType(item_types=types):
                pending += types
            case msgspec.inspect.CollectionType(item_type=item) | msgspec.inspect.DictType(value_type=item):
                pending.append(item)
    return fields


def find_false_claims(rows, outflow, declared):
    """Return the functions, classes and readers of the rows for which there is no evidence.

    Args:
        rows: the rows to check.
        outflow: what all jobs sent. For a message that none sent, it is enough that the function's source creates it.
        declared: the result of :func:`list_declared` for all jobs.
    """
    senders = set()
    receivers = set(declared)
    for kind, receiver, functions in {(type(sent.message), sent.receiver, sent.functions) for sent in outflow}:
        # One call sends a class or its variant, depending on the run.
        names = {each.__name__ for each in (*kind.__mro__, *kind.__subclasses__())}
        if receiver == "hub" or kind.__name__ in EVALUATIONS:
            names |= {struct for struct, _ in list_fields(kind)}
        senders |= {(name, function) for name in names for function in functions}
        receivers.add((kind.__name__, receiver))

    claims = set()
    for row in rows:
        proven = [
            (kind, function)
            for kind in row.classes
            for function in row.functions
            if (kind, function) in senders or re.search(rf"\b{kind}\(|= {kind}\b", _read_source(function))
        ]
        claims |= {f"{name} sends none of its row's messages" for name in set(row.functions) - {f for _, f in proven}}
        claims |= {f"no function of its row sends {name}" for name in set(row.classes) - {kind for kind, _ in proven}}

        if row.readers.endswith(SUMMED) != bool(MASKED & set(row.classes)):
            claims.add(f"only masked messages are read as a sum, unlike {list(row.classes)}")

        roles = {READERS.get(role, role) for kind, role in receivers if kind in row.classes}
        if not roles - {"hub"}:  # a control message, which the hub may pass on
            roles = {"hub", "sites", "report"}
        for reader in set(row.readers.split(", ")) - {*roles, "as a sum"}:
            claims.add(f"{reader} receives none of {list(row.classes)}")
    return claims


@cache
def _read_source(function):
    try:
        return inspect.getsource(pkgutil.resolve_name(f"hansa.{function}"))
    except ImportError, AttributeError:
        return ""
