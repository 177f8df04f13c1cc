"""Which spellings of a category are one value when sites compare their values by hash.

A simulation reads all files together, and merges spellings such as "Male" and "male " unless some file tells them apart, as it
may with the genotypes AA and aa; see :func:`~hansa.data.readers.detection.categories.align_vocabularies`. Nodes must come to
the same decision without showing their categories.

In the first round, each site chooses the rule that suits its own categories, and adds a few flags to its sums. From their
totals the server derives the rule for all sites. Usually every site has chosen that one. Otherwise the query restarts with it.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import IntEnum
from typing import Final

import numpy as np

from hansa.core.table import Column
from hansa.core.table.spelling import fold_category, is_whole_word, parse_boolean
from hansa.core.tensor import Array


class SpellingRule(IntEnum):
    """How a category becomes the key by which sites compare it. The numbers are sent."""

    UNDECIDED = 0
    """Each site chooses one of the others."""
    EXACT = 1
    """Every spelling is a category of its own."""
    FOLDED = 2
    """Case, whitespace and a final period do not matter."""
    BOOLEAN = 3
    """All words for true are one category, and so are all words for false."""


_RULES: Final = (SpellingRule.EXACT, SpellingRule.FOLDED, SpellingRule.BOOLEAN)
_FACT_COUNT: Final = 4
FLAG_COUNT: Final = _FACT_COUNT + len(_RULES)
"""The length of the result of :func:`flag_spellings`."""


def make_key(text: str, rule: SpellingRule) -> str:
    """Return the key of a category.

    >>> make_key(" Type  II", SpellingRule.FOLDED), make_key("Yes", SpellingRule.BOOLEAN)
    ('type ii', 'true')
    """
    if rule == SpellingRule.EXACT:
        return text

    truth = parse_boolean(text) if rule == SpellingRule.BOOLEAN else None
    return fold_category(text) if truth is None else str(truth).lower()


def holds_flags(column: Column) -> bool:
    """Return whether a numeric column has only the values 0 and 1, which another site may write as no and yes."""
    return column.kind == "integer" and bool(np.isin(column.values[column.valid], (0, 1)).all())


def choose_rule(categories: Collection[str]) -> SpellingRule:
    """Return the rule that suits one site's categories."""
    return _decide(_find_facts(categories))


def flag_spellings(column: Column) -> Array:
    """Return what the server needs to know of a site's column, followed by the rule that the site chose, one-hot."""
    if not column.categories and not column.valid.any():
        return np.zeros(FLAG_COUNT)

    if column.kind == "string":
        facts = _find_facts(column.categories)
        return np.array([*facts, *(rule == _decide(facts) for rule in _RULES)], float)

    # Numbers have no spelling, so only a 0/1 flag is affected by the rule, and only if that is BOOLEAN.
    is_flag = holds_flags(column)
    return np.array([not is_flag, False, False, False, False, is_flag, False], float)


def settle_rule(flag_sums: Array) -> tuple[SpellingRule, bool]:
    """Return the rule for all sites from the sum of :func:`flag_spellings`, and whether each site has already chosen it."""
    is_flagged = (flag_sums > 0.5).tolist()
    common_rule = _decide(is_flagged[:_FACT_COUNT])
    chosen_rules = {rule for rule, is_chosen in zip(_RULES, is_flagged[_FACT_COUNT:], strict=True) if is_chosen}
    return common_rule, chosen_rules <= {common_rule}


def _find_facts(categories: Collection[str]) -> list[bool]:
    """Return the facts that :func:`_decide` needs. Each holds for several sites as soon as it holds for one."""
    truths = [parse_boolean(text) for text in categories]
    has_other_words = None in truths
    has_boolean_word = not has_other_words and any(map(is_whole_word, categories))
    tells_truths_apart = not has_other_words and len(set(truths)) < len(categories)
    tells_spellings_apart = len(set(map(fold_category, categories))) < len(categories)
    return [has_other_words, has_boolean_word, tells_truths_apart, tells_spellings_apart]


def _decide(facts: list[bool]) -> SpellingRule:
    has_other_words, has_boolean_word, tells_truths_apart, tells_spellings_apart = facts

    # Single letters alone, such as T and F, need not be truth values.
    if has_boolean_word and not has_other_words:
        return SpellingRule.EXACT if tells_truths_apart else SpellingRule.BOOLEAN
    return SpellingRule.EXACT if tells_spellings_apart else SpellingRule.FOLDED


def find_other_spellings(label: str, categories: Collection[str]) -> list[str]:
    """Return the categories that a plan's label means although it spells them differently; none if that is ambiguous.

    >>> find_other_spellings("male", ["Female", "Male"]), find_other_spellings("aA", ["AA", "aa"])
    (['Male'], [])
    >>> find_other_spellings("yes", ["N", "Y"])
    ['Y']
    """
    key = fold_category(label)
    matches = [text for text in categories if fold_category(text) == key]

    truth = parse_boolean(label)
    if not matches and truth is not None and choose_rule({label, *categories}) != SpellingRule.FOLDED:
        are_truth_values = all(parse_boolean(text) is not None for text in categories)
        matches = [text for text in categories if are_truth_values and parse_boolean(text) == truth]

    return matches if len(matches) == 1 else []
