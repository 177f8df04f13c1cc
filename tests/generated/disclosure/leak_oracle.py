"""Finds what a query reveals about a planted patient; ``test_planted_patient.py`` describes the method."""

import re

import numpy as np

from hansa.analytics import Answer

WORLDS = range(4)
REFUSALS = (
    "min_rows|too few rows|small cell|shows no value|half of their weight|secure_sum|disclosure|withheld sums|by_site|per_site_output|min_parties"
    "|does not support weights"
)


def observe_table(outcome):
    accounting = outcome.accounting
    counts = [np.nan if count is None else count for _, count in accounting.list_counts()] if accounting else []
    numbers = np.concatenate([np.ravel(outcome.values), list(outcome.notes.values()), counts])
    text = repr((outcome.rows, re.sub(r"\d", "", " ".join(outcome.sentences)), np.isnan(numbers).tolist()))

    # A covariance matrix would make the pairs too many, so only the tables of a compound query and counts are read.
    for table in outcome.tables.values():
        if outcome.kind in ("groups", "study") or table.kind == "level_counts":
            table_text, table_numbers = observe_table(table)
            text += table_text
            numbers = np.concatenate([numbers, table_numbers])
    return text, numbers


def observe(outcome):
    """Return an outcome's text without digits, and its numbers with their pairwise sums and differences."""
    if not isinstance(outcome, Answer):
        return re.sub(r"\d", "", outcome), np.zeros(0)

    text, numbers = observe_table(outcome)
    first, second = np.triu_indices(len(numbers), 1)
    with np.errstate(all="ignore"):
        return text, np.concatenate([numbers, numbers[first] + numbers[second], numbers[first] - numbers[second]])


def find_leak(outcomes):
    """Describe an observation that singles out the patient; ``outcomes[secrets][world]`` are those of one query."""
    texts, numbers = zip(*(zip(*map(observe, by_world), strict=True) for by_world in outcomes), strict=True)
    if len(set(texts[0])) == len(set(texts[1])) == 1 and texts[0] != texts[1]:
        return f"the form of the outcome: {texts[0][0]} or {texts[1][0]}"

    if len({len(values) for by_world in numbers for values in by_world}) > 1:
        return ""
    values = np.array(numbers)  # by secrets, world and observation
    with np.errstate(all="ignore"):
        from_others = np.ptp(values, axis=1).max(axis=0)
        from_patient = np.abs(values[0] - values[1]).min(axis=0)
        is_leak = (from_patient > 1e-6 * (1 + np.abs(values).max(axis=(0, 1)))) & (from_others < 0.01 * from_patient)
    return f"the numbers {values[:, 0, is_leak][:, 0]}" if is_leak.any() else ""
