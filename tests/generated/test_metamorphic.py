"""Each subject's result is invariant to how its table is presented."""

import numpy as np
import pytest

import hansa as hs
from tests.generated.relations import NEEDS, RELATIONS, SAVING
from tests.generated.seeds import seed_of
from tests.generated.subject import assert_close
from tests.generated.subjects import SUBJECTS, list_stable_components
from tests.generated.tables import generate

pytestmark = pytest.mark.filterwarnings("ignore:.*standardize=global")
KINDS = ("plain", "skew+string_classes", "missing+strings", "ties+rare_category", "dates+strings")
READERS = ("regression.logistic", "frequent_values", "fedsgd.softmax", "boosting.log_loss", "information_value")
"""One subject for each way of reading a table. These try every file form, and the others one each."""


def choose_kind(name, relation):
    """Return a seeded choice among the kinds of table to which the subject and the relation both apply."""
    exempt = SUBJECTS[name].exempt.keys()
    kinds = [
        kind
        for kind in KINDS
        if not any({trait, f"{relation}+{trait}"} & exempt for trait in kind.split("+"))
        and (relation not in ("csv_named_months", "sas", "spss", "stata") or "dates" in kind or "dates" in exempt)
    ]
    return kinds[seed_of(name, relation) % len(kinds)]


def list_cases():
    for name, subject in SUBJECTS.items():
        forms = [*SAVING] if name in READERS else [[*SAVING][seed_of(name) % len(SAVING)]]
        for relation in (*RELATIONS, *forms):
            if relation not in subject.exempt and (relation not in NEEDS or NEEDS[relation] in subject.columns):
                yield name, relation, choose_kind(name, relation)


@pytest.mark.slow(except_for=["gosgd-scale_down-ties+rare_category", "gosgd-shift-skew+string_classes"])
@pytest.mark.essential(cover=[list_stable_components])
@pytest.mark.grid(cover=["name", "relation, kind"])
@pytest.mark.parametrize(("name", "relation", "kind"), list(list_cases()))
def test_result_is_invariant(name, relation, kind, tmp_path_factory):
    subject, tables = SUBJECTS[name], (RELATIONS | SAVING)[relation](generate(kind))
    before, after = (subject.run(table, tmp_path_factory.mktemp("table")) for table in tables)
    assert_close(
        after, {"quality": before["quality"]} if relation in subject.approximate else before, subject.tolerance
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["information_value", "secureboost.log_loss", "boosting.log_loss"])
def test_dominant_value_may_be_largest_or_smallest(name, tmp_path_factory):
    table = generate("special_code")
    tables = table, table.rescale("x", -1.0)
    largest, smallest = (SUBJECTS[name].run(table, tmp_path_factory.mktemp("table")) for table in tables)
    score = "value" if name == "information_value" else "quality"
    assert largest[score] == pytest.approx(smallest[score], rel=0.3 if score == "value" else 0.03)


@pytest.mark.parametrize("scheme", ["npz", "libsvm"])
def test_numeric_formats_equal_csv(scheme, tmp_path):
    """These formats have no column names, so the subjects cannot use them."""
    table, file = generate("skew"), tmp_path / f"table.{scheme}"
    x, y = table.frame[["x", "z"]].to_numpy(), table.frame.event.to_numpy()
    if scheme == "npz":
        np.savez(file, x=x, y=y)
    else:
        file.write_text("".join(f"{label} 1:{a} 2:{b}\n" for (a, b), label in zip(x, y, strict=True)))
    seen, expected = (
        hs.data.load(f"{scheme}:{file}"),
        table.load(tmp_path / "table", ["x", "z", "event"], target="event"),
    )
    np.testing.assert_allclose(seen.x, expected.x, rtol=1e-6)
    np.testing.assert_array_equal(seen.y, expected.y)
