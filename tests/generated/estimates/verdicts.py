"""Compares each estimate that a study prints under a new node's rules with the one that it has without any."""

import math
import re
import tempfile
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import NamedTuple

from scipy.stats import norm

import hansa as hs
from hansa.analytics import Analysis
from tests.generated.estimates.reference import estimate_in_r, remove_named_people

EQUAL = "equal"
LEFT_OUT = "left out"
HIDDEN = "hidden"
REFUSED = "refused"

_INTERACTION = " interaction_p_value"
_NODE = """
[data.rows]
source = "csv:rows.csv"

[policy]
submitters = ["ada"]
data = ["rows"]
protocols = ["analysis"]
per_site_output = {per_site_output}
"""


class Estimate(NamedTuple):
    """A printed number and its standard error. A p-value has none."""

    value: float
    error: float | None
    is_rounded: bool

    def is_near(self, exact):
        """Return whether it is within half a standard error. For a p-value, that is half a unit of its normal deviate."""
        if exact.error is None:
            return abs(norm.isf(self.value / 2) - norm.isf(exact.value / 2)) <= 0.5
        return abs(self.value - exact.value) <= 0.5 * exact.error

    def equals(self, expected):
        """Return whether it is another program's number, up to that program's convergence and its own last digit."""
        scale = self.error or 1.0
        tolerance = 0.002 * scale
        if self.is_rounded:
            last_place = 10.0 ** Decimal(repr(self.value)).normalize().as_tuple().exponent
            tolerance += 0.5 * min(last_place, self.error or 0.1)
        return expected is not None and abs(self.value - expected) <= tolerance


def run_study(case):
    """Return the study's answer under the profile ``checked``, and that with ``min_rows = 1``."""
    data = hs.data.load({name: rows.drop(columns="centre") for name, rows in case.patients.groupby("centre")})
    plan = hs.Plan(Analysis(query=case.make_query()), aggregation=hs.secure_sum())
    with tempfile.TemporaryDirectory() as folder:
        node = Path(folder, "node.toml")
        node.write_text(_NODE.format(per_site_output=str(case.design == "meta").lower()))
        checked = hs.simulate(plan, data, node=str(node), progress=False)

    exact = hs.simulate(hs.Plan(Analysis(query=case.make_query(), min_rows=1)), data, progress=False)
    return [run.raise_if_failed().results["server"] for run in (checked, exact)]


def judge_means(checked, exact):
    """Return the verdict on each mean. No rule leaves a person out of one."""
    verdicts = {}
    for name, mean in exact["mean"].items():
        printed = checked["mean"][name]
        error = exact["std"][name] / math.sqrt(exact["count"][name])
        assert not abs(printed - mean) > 0.5 * error, f"the mean of {name} is {printed}, and not {mean}"
        verdicts["mean", name] = HIDDEN if math.isnan(printed) else EQUAL
    return verdicts


def judge_model(case, checked, exact):
    """Return the verdict on each estimate of either answer, by (unit, term). A changed one fails an assertion."""
    printed = list_estimates(case, checked)
    unchecked = list_estimates(case, exact)
    refit = cache(lambda: _refit_without_named_people(case, checked))

    refused = [name for name, table in checked.tables.items() if table.kind == "withheld"]
    verdicts = {key: REFUSED if checked.kind == "withheld" or key[0] in refused else HIDDEN for key in unchecked}
    for key, estimate in printed.items():
        if key in unchecked and estimate.is_near(unchecked[key]):
            verdicts[key] = EQUAL
            continue

        # Without the rules, a rare level often separates the outcome. There is then only R to compare with.
        in_r, has_fewer_people = refit()
        expected = in_r.get(key)
        assert estimate.equals(expected), f"{key} is {estimate}, not {unchecked.get(key)} or R's {expected}\n{checked}"
        verdicts[key] = LEFT_OUT if has_fewer_people else EQUAL
    return verdicts


def list_estimates(case, answer):
    """Return the estimates that an answer shows. A unit is a site, a group, a method of pooling, or all rows."""
    if case.design == "pooled":
        return {("all", term): estimate for term, estimate in _read_lines(answer)}
    if case.design == "meta":
        return {(unit, "treated"): estimate for unit, estimate in _read_lines(answer)}

    estimates = {(unit, term): line for unit, table in answer.tables.items() for term, line in _read_lines(table)}
    is_rounded = any(estimate.is_rounded for estimate in estimates.values())
    for name, p_value in answer.notes.items():
        if name.endswith(_INTERACTION) and not math.isnan(p_value):
            estimates["interaction", name.removesuffix(_INTERACTION)] = Estimate(p_value, None, is_rounded)
    return estimates


def _read_lines(table):
    for label, text in zip(table.rows, table.get_texts("coefficient"), strict=True):
        value = table["coefficient"][label]
        if math.isfinite(value):
            yield label, Estimate(value, table["standard_error"][label], is_rounded=bool(text))


def _refit_without_named_people(case, answer):
    """Return R's estimates, and whether they leave anyone out.

    Every site and group is fitted, so an answer that drops one cannot equal them.
    """
    has_fewer_people = False
    rows_by_unit = {}
    for unit, rows, remarks, count in _list_fits(case, answer):
        remaining = remove_named_people(rows, case.covariates, remarks)
        assert count in (None, len(remaining)), f"{unit} has {count} rows, and not {len(remaining)}\n{answer}"
        rows_by_unit[unit] = remaining
        has_fewer_people |= len(remaining) < len(rows)
    return estimate_in_r(case, rows_by_unit), has_fewer_people


def _list_fits(case, answer):
    """Yield the unit, the complete rows, the remarks and the printed number of rows of each fit behind an answer."""
    complete = case.patients.dropna(subset=list(case.covariates))
    if case.design == "pooled":
        yield "all", complete, answer.sentences, answer.notes["rows"]
    elif case.design == "subgroups":
        for region, rows in complete.groupby("region"):
            table = answer.tables[f"region={region}"]
            yield f"region={region}", rows, table.sentences, table.notes.get("rows")
    else:
        for centre, rows in complete.groupby("centre"):
            remarks = [text for text in answer.sentences if centre in text or not re.search(r"centre\d", text)]
            yield centre, rows, remarks, answer["rows"].get(centre)
