"""Rewords remarks and refusals for a reader who has not seen the plan.

A remark has two readers. A co-author must learn how it qualifies a number, and the analyst also which setting changes that.
Answers keep the analyst's text, which may come from a stored run. This module derives the
co-author's from it, clause by clause: it leaves out advice, and puts each setting into words. A clause that states a fact
is never left out, so an unknown remark stays visible.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, final

CHECK_CODING: Final = "; check how the column is coded there."
"""The end of a remark on a value of the plan that is rare or absent at some sites."""

_VERBS: Final = "add|ask|check|choose|correct|end|exclude|extend|fit|give|invite|leave|list|lower|merge|pass|raise|remove|set|take|upgrade|use|write"
_ADVICE: Final = re.compile(
    r'with rare_terms = "omit" |'
    rf"(?:(?:to|for|if) [^,]+, )?(?:the nodes' owners can )?(?:{_VERBS}) (?!of |(?:\w+ ){{0,2}}(?:is|are|was|were|has|have) )",
    re.IGNORECASE,
)
"""The start of an imperative. If another verb follows closely, as in "Lower limits are hidden", it is none."""
_VALUE: Final = r"""(?: ?= ?(?:"[^"]*"|\[[^]]*\]|\w+(?:\.\d+)?))"""
_PHRASES: Final = {
    rf"\[policy[\w.]*\] \w+{_VALUE}?": "a site's policy",
    r"the policy's per_site_output is not true": "the owner has not allowed results by site",
    r'does not have rare_terms = "omit"': "does not allow that",
    r"has per_site_output = true": "allows results by site",
    r"per_site_output = false": "ban on results by site",
    r"(?<=than )(?:its |their )?min_site_rows": "the site's policy requires",
    r"(?<=policy)'s min_parties": "",
    r"no or (?=fewer than min_rows)": "",
    r" for min_rows\b": "",
    r"(?<=despite )min_rows": "the suppression of small cells",
    r"(?<=fewer than )min_rows = (\d+)": r"\1",
    r"min_rows = (\d+)": r"a minimum cell size of \1",
    r"\(record_level_dp, ": "(",
    r'with strata ?= ?"site"': "stratified by site",
    r"\bridge = ": "a ridge penalty of ",
    r"\bfamily ?= ?": "the family ",
    r"(?<=converge in )(\d+) rounds": r"\1 iterations",
    r"ran out of rounds": "reached its limit",
    r"\blog_likelihood(?= does)": "The log likelihood",
    r"\bp_value\b": "p-value",
}
"""Wordings that read badly if only the setting's name is replaced."""
_SETTINGS: Final = {
    "min_site_rows": "minimum number of rows per site",
    "min_parties": "minimum number of sites",
    "per_site_output": "permission for results by site",
    "record_level_dp": "differential privacy",
    "event_value": "the code of the event",
    "report_at": "the reported times",
}
_IDENTIFIER: Final = re.compile(r"(?<![\w/.-])[a-z][a-z\d]*(?:_[a-z\d]+)+(?![\w/-]|\.\w)")


@final
@dataclass(frozen=True)
class PlainWords:
    """Rewords the remarks of one run.

    >>> PlainWords(min_rows=5).reword("Levels with fewer than min_rows rows are left out; lower min_rows.")
    'Levels with fewer than 5 rows are left out.'

    Args:
        min_rows: the plan's minimum cell size; 0 if it is unknown.
        data_names: the words in the names of the run's columns, levels, analyses and sites, which are no settings.
    """

    min_rows: int = 0
    data_names: frozenset[str] = frozenset()

    def reword(self, remark: str) -> str:
        """Return what a remark states, without the name of any setting; empty if it is only advice."""
        return self.replace_settings(drop_advice(remark))

    def replace_settings(self, text: str) -> str:
        """Return a text with its settings in words."""
        for pattern, phrase in _PHRASES.items():
            text = re.sub(pattern, phrase, text)
        return _IDENTIFIER.sub(self._replace_identifier, text)

    def _replace_identifier(self, match: re.Match[str]) -> str:
        name = match[0]
        if name == "min_rows":
            return str(self.min_rows or "the minimum number of")
        if name in self.data_names:
            return name
        return _SETTINGS.get(name, name.replace("_", " "))


def drop_advice(remark: str) -> str:
    """Return a remark without the clauses that tell the analyst what to do.

    >>> drop_advice("Two people are left out; they are counted. To keep them, take a logarithm.")
    'Two people are left out; they are counted.'
    """
    sentences = []
    for sentence in re.split(r"(?<=[.?]) (?=[A-Z])", remark):
        clauses = sentence.removesuffix(".").split("; ")
        facts = [clause for clause in clauses if not _ADVICE.match(clause)]
        if facts:
            sentences.append("; ".join(facts) + ("." if sentence.endswith(".") else ""))
    return " ".join(sentences)
