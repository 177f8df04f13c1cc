"""Recognizes unit conversions and ratios, such as ``(age - 60) / 10`` and ``weight / (height / 100) ** 2``.

Their constants only set the unit and the origin, so an analyst cannot use them to choose whose value is extreme. That is
possible with a pole, as in ``1 / (age - 96.999)``, with a high power, with a condition, or with a difference of columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

_MAX_FACTORS: Final = 3
_MAX_SCALE: Final = 1e9
_MAX_SHIFT: Final = 1e4
"""In the column's own unit. With larger constants, rounding errors could act as a condition or hide a leverage."""


class Monomial(NamedTuple):
    """The form ``scale * product + shift``, where the product has a stored column for each of the ``powers`` 1 and -1."""

    powers: tuple[int, ...] = ()
    scale: float = 1.0
    shift: float = 0.0


STORED_COLUMN: Final = Monomial((1,))


def combine_monomials(operator: str, operands: Sequence[Monomial | None]) -> Monomial | None:
    """Return the form of an operation's result, or None if it has another form. The operators are named as in SQL.

    >>> centred = combine_monomials("-", [STORED_COLUMN, Monomial(scale=60.0)])
    >>> combine_monomials("/", [centred, Monomial(scale=2.0)])
    Monomial(powers=(1,), scale=0.5, shift=-30.0)
    >>> print(combine_monomials("/", [STORED_COLUMN, centred]))
    None
    """
    if not all(map(_is_within_limits, operands)):
        return None

    result = _apply(operator, operands)
    return result if _is_within_limits(result) else None


def _apply(operator: str, operands: Sequence[Monomial | None]) -> Monomial | None:
    match operator, operands:
        case "NEGATE", [operand]:
            return _apply("*", [operand, Monomial(scale=-1.0)])
        case "-", [left, right]:
            return _apply("+", [left, _apply("NEGATE", [right])])
        case "/", [left, right]:
            return _apply("*", [left, _apply("POWER", [right, Monomial(scale=-1.0)])])
        case "+", [Monomial((1,)) as term, Monomial((), number)] | [Monomial((), number), Monomial((1,)) as term]:
            return term._replace(shift=term.shift + number)
        case "*", [Monomial() as term, Monomial((), number)] | [Monomial((), number), Monomial() as term]:
            return Monomial(term.powers, term.scale * number, term.shift * number)
        case "*", [Monomial(shift=0) as first, Monomial(shift=0) as second]:
            return Monomial(first.powers + second.powers, first.scale * second.scale)
        case "POWER", [Monomial(shift=0) as base, Monomial((), exponent)] if abs(exponent) in (1, 2, 3):
            powers = tuple(power if exponent > 0 else -power for power in base.powers)
            return Monomial(powers * int(abs(exponent)), base.scale**exponent)
    return None


def _is_within_limits(form: Monomial | None) -> bool:
    if form is None or len(form.powers) > _MAX_FACTORS:
        return False
    return 1 / _MAX_SCALE <= abs(form.scale) <= _MAX_SCALE and abs(form.shift / form.scale) <= _MAX_SHIFT
