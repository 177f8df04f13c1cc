"""Sequences of party names whose lookups take constant time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import final, overload


@final
class Roster(Sequence[str]):
    """The names ``prefix-0`` to ``prefix-(total-1)``, generated lazily.

    >>> names = Roster("client", 1_000_000)
    >>> names[7], names.index("client-999999"), "client-1000000" in names
    ('client-7', 999999, False)
    """

    __slots__ = ("prefix", "total")

    def __init__(self, prefix: str, total: int) -> None:
        self.prefix = prefix
        self.total = total

    def __len__(self) -> int:
        return self.total

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...
    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        if isinstance(index, slice):
            return [f"{self.prefix}-{i}" for i in range(*index.indices(self.total))]
        if not -self.total <= index < self.total:
            raise IndexError(index)
        return f"{self.prefix}-{index % self.total}"

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self._parse_index(name) is not None

    def index(self, value: str, start: int = 0, stop: int | None = None) -> int:
        """Return the index of a name in constant time."""
        number = self._parse_index(value)
        if number is None or number < start or (stop is not None and number >= stop):
            raise ValueError(f"{value!r} is not in this roster")
        return number

    def _parse_index(self, name: str) -> int | None:
        digits = name[len(self.prefix) + 1 :]
        if not digits.isdecimal():
            return None

        # Accept only the canonical spelling: "client-07" is not an alias of "client-7".
        number = int(digits)
        if number < self.total and name == f"{self.prefix}-{number}":
            return number
        return None


@final
class Named(Sequence[str]):
    """A sequence of explicit names with constant-time lookup.

    >>> Named(["cleveland", "hungary"]).index("hungary")
    1
    """

    __slots__ = ("_indices", "_names")

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(names)
        self._indices = {name: index for index, name in enumerate(self._names)}

    def __len__(self) -> int:
        return len(self._names)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...
    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        return self._names[index]

    def __contains__(self, name: object) -> bool:
        return name in self._indices

    def index(self, value: str, start: int = 0, stop: int | None = None) -> int:
        """Return the index of a name in constant time."""
        position = self._indices.get(value)
        if position is None or position < start or (stop is not None and position >= stop):
            raise ValueError(f"{value!r} is not in this roster")
        return position
