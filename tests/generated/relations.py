"""Metamorphic relations. Each maps a table to two tables whose results, in the facts' terms, must be equal."""

from dataclasses import replace

import numpy as np

from tests.generated.file_forms import FORMS

NAMES = {
    "x": "Größe (cm)",
    "z": "a dose [mg]",
    "code": "ICD-9",
    "event": "Status",
    "amount": "net, €",
    "site": "Zentrum",
}


def _shuffle(table):
    return replace(table, frame=table.frame.sample(frac=1, random_state=0))


def _regroup(table):
    """Deal the rows to four parties of unequal size, by their outcome."""
    rank = table.frame.amount.rank(method="first", pct=True)
    return table.assign(site=np.array([*"abcd"])[np.searchsorted([0.15, 0.4, 0.65], rank)])


def _duplicate(table):
    weighted = replace(table.assign(w=np.minimum(table.frame.w, 2)), weighted=True)
    rows = weighted.pooled
    copies = rows.id.duplicated()
    rows.loc[copies, "id"] += 10 * len(rows)
    return replace(weighted, frame=rows, weighted=False), weighted


def _after(change):
    return lambda table: (table, change(table))


RELATIONS = {
    "scale_up": _after(lambda table: table.rescale("x", 1e9)),
    "scale_down": _after(lambda table: table.rescale("x", 1e-9)),
    "shift": _after(lambda table: table.rescale("x", shift=1e9)),
    "target_up": _after(lambda table: table.rescale("amount", 1e9)),
    "target_down": _after(lambda table: table.rescale("amount", 1e-9)),
    "target_shift": _after(lambda table: table.rescale("amount", shift=1e9)),
    "reorder_columns": _after(lambda table: replace(table, reversed=True)),
    "reorder_rows": _after(_shuffle),
    "rename_columns": _after(lambda table: replace(table, names=NAMES)),
    "rename_classes": _after(lambda table: table.relabel("event", "well", "ill")),
    "misspell_classes": _after(lambda table: replace(table.relabel("event", "no", "yes"), misspelt=True)),
    "recode_categories": _after(lambda table: table.relabel("code", "7", "07", "007", "0007")),
    "recode_ids": _after(lambda table: replace(table, ids=lambda id: f"{2**60 - 7 * id}")),
    "float_ids": _after(lambda table: replace(table, guest_ids="{}.0".format)),
    "formula_ids": _after(lambda table: replace(table, ids="={}+1".format)),
    "duplicate": _duplicate,
    "regroup": _after(_regroup),
    "training_options": _after(lambda table: replace(table, options={"missing": "mean", "standardize": "party"})),
}
NEEDS = {
    **dict.fromkeys(("scale_up", "scale_down", "shift"), "x"),
    **dict.fromkeys(("target_up", "target_down", "target_shift"), "amount"),
    **dict.fromkeys(("rename_classes", "misspell_classes"), "event"),
    **dict.fromkeys(("recode_ids", "float_ids", "formula_ids"), "id"),
    "recode_categories": "code",
}
"""The column without which a relation changes nothing."""
SAVING = {form: _after(lambda table, form=form: replace(table, form=form)) for form in FORMS if form != "csv"}
