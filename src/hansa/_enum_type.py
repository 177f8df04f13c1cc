"""The metaclass of Hansa's public enumerations, which gives their call the same arguments on every version of Python.

``hansa.client`` uses it inside a user's script, so this module must also run on Python 3.9, and imports nothing of Hansa.
"""

from __future__ import annotations

from enum import EnumMeta
from typing import Any


class PublicEnumType(EnumMeta):
    """The type of an enumeration whose members are looked up as on Python 3.11. It does not offer the functional API.

    Hansa's first releases ran on Python 3.11, where ``Color(value, None)`` and ``Color(value, names=None)`` look up ``value``.
    Later versions of Python look up the pair ``(value, None)`` instead, and so raise an error. Programs written against those
    releases must keep working, so this class defines the call itself.
    """

    # Python's own metaclass supplies a fixed `__signature__`, which would hide the arguments that this class accepts.
    # Setting it to None makes `inspect.signature` describe `__call__`.
    __signature__ = None

    def __call__(  # type: ignore[override]
        cls,
        value: Any,
        names: Any = None,
        *,
        module: str | None = None,
        qualname: str | None = None,
        type: type | None = None,
        start: int = 1,
        boundary: Any = None,
    ) -> Any:
        """Return the member that has ``value``.

        Python 3.11 accepts the other arguments in a lookup, so this method does too. It ignores the keyword-only ones.

        Raises:
            TypeError: ``names`` is not None. An enumeration with members cannot be extended.
            ValueError: no member has this value.
        """
        del module, qualname, type, start, boundary
        if names is not None:
            raise TypeError(f"{cls.__name__} cannot be extended with further names; define an enumeration of your own")

        return super().__call__(value)
