"""What the table of a meta-analysis takes over from the sites' models: their counts per arm, and the name of their ratio."""

from __future__ import annotations

import math
from collections.abc import Mapping

from msgspec.structs import replace

from hansa.analytics.inference.level_counts import hide_complements, list_counted_lines
from hansa.analytics.inference.model_display import add_risk_ratios
from hansa.analytics.query import Answer
from hansa.presentation.answer_view import LEVEL_COUNTS
from hansa.presentation.model_layout import COUNT_COLUMNS, RISK_RATIO


def add_site_columns(table: Answer, term: str, models: Mapping[str, Answer], n_sites: int) -> Answer:
    """Return the table of one term with further columns, given the model of each of the ``n_sites`` that has one."""
    if not table.rows:
        return table

    if all(RISK_RATIO in model.names for model in models.values()):
        remarks = [remark.replace("of the rate ratio", "of the risk ratio") for remark in table.sentences]
        table = replace(add_risk_ratios(table), remarks=remarks)

    # The counts would give an estimate that the table hides.
    counts = {}
    for site, model in hide_complements(models, n_sites).items():
        label = f"site={site}" if f"site={site}" in table.rows else site
        if term in list_counted_lines(model) and not math.isnan(table["coefficient"].get(label, math.nan)):
            counts[label] = model.tables[LEVEL_COUNTS]

    columns = table.columns
    for name in COUNT_COLUMNS:
        by_site = {label: lines[name][term] for label, lines in counts.items() if name in lines.names}
        if by_site:
            pooled = sum(by_site.values()) if len(by_site) == n_sites else math.nan
            columns[name] = [by_site.get(label, pooled) for label in table.rows]
    return replace(table, names=list(columns), values=list(columns.values()))
