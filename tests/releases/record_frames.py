"""Records two frames of each message class of the installed release: one with its defaults, and one with every field set.

    python -P tests/releases/record_frames.py > tests/releases/frames/VERSION.json

``test_frames.py`` decodes them with today's classes. This file imports nothing of the tests, so any release can run it.
"""

import json
import re
import sys
from functools import cache
from importlib import import_module
from pathlib import Path

import msgspec
import numpy as np
from msgspec import inspect as types

import hansa
from hansa.core.message import encode

SINGLE_PROGRAM = ("hansa.pool.", "hansa.worker.")
"""Tags that only travel between processes of one installation."""
MAX_DEPTH = 6
"""Nested structs below this depth keep their defaults, which ends recursive types."""
SCALARS = {
    types.BoolType: True,
    types.FloatType: 0.5,
    types.NoneType: None,
    types.AnyType: "any",
}
VALID_FIELDS = {"Vocabulary": {"ranks": (0,)}, "ScoreLayout": {"bins": 3}}
"""By class, the fields for which not every value of their type is valid."""


@cache
def find_classes():
    """Return the message classes by tag."""
    package = Path(hansa.__file__).parent
    classes = {}
    for file in sorted(package.rglob("*.py")):
        if not re.search(r'^    tag = "', file.read_text(encoding="utf-8"), re.MULTILINE):
            continue

        module = import_module(".".join(file.relative_to(package.parent).with_suffix("").parts))
        for value in vars(module).values():
            is_struct = isinstance(value, type) and issubclass(value, msgspec.Struct)
            tag = vars(value).get("tag") if is_struct else None
            if isinstance(tag, str) and tag and not tag.startswith(SINGLE_PROGRAM):
                classes[tag] = value
    return dict(sorted(classes.items()))


def make_sample(info, full, depth=0):
    """Return a value of a type; with ``full``, one that uses no default and no None."""
    match info:
        case types.StructType() | types.DataclassType() | types.NamedTupleType():
            sets_all = full and depth < MAX_DEPTH
            fields = [field for field in info.fields if field.required or sets_all]
            values = {field.name: make_sample(field.type, full, depth + 1) for field in fields}
            return info.cls(**values | VALID_FIELDS.get(info.cls.__name__, {}))
        case types.UnionType() if info.includes_none and not full:
            return None
        case types.UnionType():
            first_type = next(member for member in info.types if member != types.NoneType())
            return make_sample(first_type, full, depth)
        case types.ListType() | types.VarTupleType() | types.FrozenSetType():
            items = [make_sample(info.item_type, full, depth)] * (info.min_length or 1)
            return frozenset(items) if isinstance(info, types.FrozenSetType) else tuple(items)
        case types.TupleType():
            return tuple(make_sample(item_type, full, depth) for item_type in info.item_types)
        case types.DictType():
            return {make_sample(info.key_type, full): make_sample(info.value_type, full, depth)}
        case types.StrType() if info.pattern:
            length = int(re.search(r"(\d+)\}", info.pattern)[1])  # the patterns repeat hex digits or letters
            return "a" * length
        case types.StrType():
            return "text"
        case types.BytesType():
            return b"b" * (info.min_length or 1)
        case types.IntType():
            return max(3, info.ge or 0)
        case types.LiteralType():
            return info.values[-1]
        case types.EnumType():
            return list(info.cls)[-1]
        case types.CustomType() if info.cls.__name__ == "Params":
            return info.cls.of({"weight": np.ones((1, 2), np.float32)})
        case types.CustomType():
            return info.cls(np.arange(2, dtype=np.float32))
    return SCALARS[type(info)]


def main():
    lines = []
    for tag, cls in find_classes().items():
        info = types.type_info(cls)
        frames = {encode(make_sample(info, full)).hex() for full in (False, True)}
        lines.append(f"{json.dumps(tag)}: {json.dumps(sorted(frames))}")
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
