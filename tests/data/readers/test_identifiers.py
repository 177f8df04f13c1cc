"""An owner is warned of a likely identifier that the binding neither hides nor names as its person."""

import numpy as np
import pytest

from hansa.data.site.binding import Binding
from hansa.data.site.request import DataRequest
from hansa.deployment.operations.doctor.loading import check_data
from hansa.deployment.worker.data.read_warnings import collect_warnings
from hansa.deployment.worker.review.measuring import measure

ROWS = np.arange(90)
RANDOM = np.random.default_rng(0).integers(10_000, 99_000, 90)
IDENTIFIERS = {
    "mrn": ROWS // 3,
    "PatientID": [f"P{row // 2}" for row in ROWS],
    "surname": [f"family {row % 25}" for row in ROWS],
    "nhs_number": RANDOM,
    "Fallnummer": 5000 + ROWS,
}
ORDINARY = {"income": RANDOM, "year": 1900 + ROWS, "ward_id": ROWS % 15, "phone": ROWS % 2, "icd_code": ROWS % 30}


def write_table(folder, name):
    rows = [f"{value},{row % 7},{row % 2}" for row, value in enumerate((IDENTIFIERS | ORDINARY)[name])]
    (folder / "table.csv").write_text("\n".join([f"{name},dose,ill", *rows]))
    return f"csv:{folder / 'table.csv'}?target=ill"


def is_warned(source, form="table", **options):
    with collect_warnings() as warnings:
        measure(Binding(source, options=options), DataRequest(form=form), check=lambda *_: [])
    return any("may identify people" in warning for warning in warnings)


@pytest.mark.parametrize("name", [*IDENTIFIERS, *ORDINARY])
def test_review_warns_of_identifiers_that_plans_can_read(tmp_path, name):
    source = write_table(tmp_path, name)

    assert is_warned(source, "features") == (name in IDENTIFIERS)
    assert not is_warned(source, "features", person=name)
    assert not is_warned(source, "features", drop=name)

    # This query reads no column, so only a repeated key matters.
    assert is_warned(source) == (name in ("mrn", "PatientID"))


@pytest.mark.slow
def test_training_and_the_doctor_warn_too(tmp_path):
    source = write_table(tmp_path, "mrn")
    assert is_warned(source, form="features")

    _, warning = check_data({"visits": Binding(source)}, is_node=True)
    assert warning.verdict == "warning" and "'mrn'" in warning.text
