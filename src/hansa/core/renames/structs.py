"""Former names of the fields of a ``msgspec.Struct``.

A struct's constructor and ``msgspec.structs.replace`` are written in C, and accept only the names of real fields. Each renamed field
therefore becomes two. The one with the former name holds the value, so that messages and pickles stay as they were. The one with the
standard name only receives a keyword argument, which ``__post_init__`` moves to the first; it is then unset, and is never encoded.
Both names read the first field's slot directly.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec import NODEFAULT, UNSET, StructMeta
from msgspec.structs import force_setattr

from hansa.core.renames.classes import add_other_names
from hansa.core.renames.signatures import with_former_names
from hansa.core.renames.table import FormerNames

_MOVE_KEYWORD: Final = """
    if self._keyword_{standard} is not UNSET:
        force_setattr(self, "{former}", self._keyword_{standard})
        force_setattr(self, "_keyword_{standard}", UNSET)
"""
_REQUIRE_FIELD: Final = """
    if self.{former} is UNSET:
        raise TypeError("Missing required argument '{standard}'")
"""


class RenamedStruct(StructMeta):
    """The metaclass of a struct that is written with the standard names of its fields, and accepts the former ones too.

    >>> class Step(msgspec.Struct, metaclass=RenamedStruct, former_names=FormerNames(fields={"lr": "rate"})):
    ...     lr: float
    >>> Step(rate=0.1), Step(lr=0.2).rate, msgspec.json.encode(Step(lr=0.3))
    (Step(lr=0.1), 0.2, b'{"rate":0.3}')
    """

    __former_names__: FormerNames
    _required: frozenset[str]
    _move_keywords: Callable[[Any], None]

    def __new__(
        mcs,
        name: str,
        bases: tuple[type, ...],
        namespace: dict[str, Any],
        *,
        former_names: FormerNames | None = None,
        **options: Any,
    ) -> RenamedStruct:
        """Create a struct with renamed fields or, without ``former_names``, a subclass of one."""
        if former_names is None:
            if "__post_init__" in namespace:
                namespace["__post_init__"] = _move_keywords_before(namespace["__post_init__"])
            subclass = super().__new__(mcs, name, bases, namespace, **options)
            add_other_names(subclass, FormerNames(members=subclass.__former_names__.members))
            return subclass

        # The fields with the standard names are keyword-only, and live in a base class of their own.
        renamed = former_names.fields
        annotations = namespace["__annotations__"]
        keyword_fields = [(standard, annotations[standard], UNSET) for standard in renamed]
        keywords = msgspec.defstruct(
            f"_{name}Keywords", keyword_fields, bases=bases, module=namespace["__module__"], kw_only=True, **options
        )

        # The class's own fields get the former names. A required field gets a default too, because its value may arrive
        # under the other name.
        required = frozenset(former for standard, former in renamed.items() if standard not in namespace)
        for standard, former in renamed.items():
            namespace[former] = namespace.pop(standard, UNSET)
        namespace["__annotations__"] = {renamed.get(field, field): hint for field, hint in annotations.items()}

        move_keywords = _compile_keyword_mover(renamed, required)
        namespace.update(__post_init__=move_keywords, _move_keywords=move_keywords, __repr__=_repr)
        namespace.update(__former_names__=former_names, _required=required)

        struct = super().__new__(mcs, name, (keywords,), namespace, **options)

        # Each keyword field's slot moves to a private name, so that the standard name can read the slot with the value.
        for standard, former in renamed.items():
            setattr(struct, f"_keyword_{standard}", vars(keywords)[standard])
            setattr(struct, standard, vars(struct)[former])
        add_other_names(struct, FormerNames(members=former_names.members))
        return struct

    # msgspec.structs.fields and inspect.signature read the following. They describe the struct without its keyword fields.

    @property
    def __struct_fields__(self) -> tuple[str, ...]:  # type: ignore[override]
        return tuple(field for field in super().__struct_fields__ if field not in self.__former_names__.fields)

    @property
    def __struct_defaults__(self) -> tuple[Any, ...]:  # type: ignore[override]
        defaults = super().__struct_defaults__
        optional_fields = super().__struct_fields__[-len(defaults) :]
        return tuple(
            NODEFAULT if field in self._required else default
            for field, default in zip(optional_fields, defaults, strict=True)
            if field not in self.__former_names__.fields
        )

    @property
    def __signature__(self) -> inspect.Signature:
        renamed = self.__former_names__.fields
        standard_names = {former: standard for standard, former in renamed.items()}

        parameters = []
        for field, parameter in super().__signature__.parameters.items():
            if field not in renamed:
                default = parameter.empty if field in self._required else parameter.default
                parameters.append(parameter.replace(name=standard_names.get(field, field), default=default))
        return with_former_names(inspect.Signature(parameters), renamed)

    def __dir__(self) -> list[str]:
        former = {*self.__former_names__.fields.values(), *self.__former_names__.members.values()}
        return [name for name in super().__dir__() if name not in former]


def _compile_keyword_mover(renamed: Mapping[str, str], required: frozenset[str]) -> Callable[[Any], None]:
    """Return the ``__post_init__`` that moves each standard keyword's value to the field with the former name.

    It runs several times per client and round. It is compiled without a loop, because a loop would allocate an iterator each time.
    """
    source = "def move_keywords(self):"
    for standard, former in renamed.items():
        source += _MOVE_KEYWORD.format(standard=standard, former=former)
        if former in required:
            source += _REQUIRE_FIELD.format(standard=standard, former=former)

    namespace: dict[str, Any] = {"UNSET": UNSET, "force_setattr": force_setattr}
    exec(source, namespace)  # noqa: S102 - the source holds only names from hansa.core.renames.table
    move_keywords: Callable[[Any], None] = namespace["move_keywords"]
    return move_keywords


def _move_keywords_before(post_init: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a subclass's ``__post_init__``, preceded by the inherited step that it would otherwise override."""

    def move_and_check(self: Any) -> None:
        self._move_keywords()
        post_init(self)

    return move_and_check


def _repr(self: Any) -> str:
    """Return a struct's ``repr`` with the standard names of its fields."""
    kind = type(self)
    standard_names = {former: standard for standard, former in kind.__former_names__.fields.items()}
    values = [f"{standard_names.get(field, field)}={getattr(self, field)!r}" for field in kind.__struct_fields__]
    return f"{kind.__name__}({', '.join(values)})"
