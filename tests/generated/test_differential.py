"""Each subject equals an outside implementation on each kind of table."""

from dataclasses import replace

import pytest

from hansa.errors import HansaError
from tests.generated.subject import assert_close
from tests.generated.subjects import SUBJECTS, list_stable_components
from tests.generated.tables import KINDS, generate

pytestmark = pytest.mark.filterwarnings("ignore:.*standardize=global")
NEEDS = {
    **dict.fromkeys(("long_codes", "leading_zeros", "rare_category"), ("code",)),
    **dict.fromkeys(("string_classes", "event_sorts_first", "rare_class", "one_class_party"), ("event",)),
    **dict.fromkeys(("missing", "skew", "ties", "special_code", "tiny_scale", "huge_scale", "large_offset"), ("x",)),
    **dict.fromkeys(("collinear", "dates"), ("z",)),
    "strings": ("code", "arm"),
    "large_target": ("amount",),
}
"""The columns that a kind of table changes; a subject that reads none of them would repeat its plain case."""
CASES = [
    (name, kind)
    for name, subject in SUBJECTS.items()
    for kind in KINDS
    if subject.oracle
    and not subject.exempt.keys() & kind.split("+")
    and (kind not in NEEDS or {*NEEDS[kind]} & {*subject.columns})
]


@pytest.mark.slow(except_for=["comparison.anova-ties", "fedavg.sklearn-collinear", "gaussian_mixture-collinear"])
@pytest.mark.filterwarnings("ignore::DeprecationWarning:lifelines")
@pytest.mark.essential(cover=[list_stable_components])
@pytest.mark.grid(cover=["name", lambda name, kind: (SUBJECTS[name].covers[0], kind)])
@pytest.mark.parametrize(("name", "kind"), CASES)
def test_equals_oracle(name, kind, tmp_path):
    subject, table = SUBJECTS[name], generate(kind)
    assert_close(subject.run(table, tmp_path), subject.oracle(table), subject.tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["vertical_regression.linear", "secureboost.squared_error"])
def test_few_integer_targets_are_numbers(name, tmp_path):
    """The source reads them as classes, whose indices differ from the values."""
    table = generate("plain")
    table = table.assign(amount=table.frame.amount.round().clip(3, 7).astype(int) ** 2 - 8)
    assert_close(SUBJECTS[name].run(table, tmp_path), SUBJECTS[name].oracle(table), SUBJECTS[name].tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["regression.logistic", "regression.poisson", "cox"])
def test_separation_names_the_column(name, tmp_path):
    """No finite estimate exists if nobody with a marker has the event."""
    table = generate("plain")
    marked = (table.frame.id % 10 == 0).astype(int)
    table = table.assign(z=marked, event=table.frame.event * (1 - marked), visits=table.frame.visits * (1 - marked))
    with pytest.raises(HansaError, match="marker"):
        SUBJECTS[name].run(replace(table, names={"z": "marker"}), tmp_path)
