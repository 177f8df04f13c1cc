"""Tables of labels in the layouts of public collections. The diagnoses are drawn by lot for each patient."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.config.checkpoints import pin
from hansa.data.images.lookup import FileFinder
from hansa.errors import DataError
from hansa.simulation.plan_data import load_data
from hansa.starter import draft
from tests.data.embedded_sites import SITES, install_backbones
from tests.data.images.image_files import write_dicom

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

PATIENTS = 30
IMAGES_EACH = 3


@pytest.fixture(autouse=True)
def backbones(tmp_path, monkeypatch):
    install_backbones(tmp_path, monkeypatch)
    monkeypatch.setattr(draft, "pin", lambda name: pin("eye"))


def name_like_chest_xray14(patient, index):
    name = f"{patient:08}_{index:03}.png"
    return f"images_{patient % 3:03}/images/{name}", {"Image Index": name, "Patient ID": patient}


def name_like_chexpert(patient, index):
    path = f"train/patient{patient:05}/study{index}/view1_frontal.png"
    return path, {"Path": f"CheXpert-v1.0-small/{path}"}


def name_like_ham10000(patient, index):
    stem = f"ISIC_{10 * patient + index:07}"
    return f"HAM10000_images_part_{1 + index % 2}/{stem}.png", {"lesion_id": f"HAM_{patient:07}", "image_id": stem}


def name_like_dicom_export(patient, index):
    path = f"DICOM/IM{(7919 * (10 * patient + index)) % 100_003:06}"
    return path, {"file": path.replace("/", "\\")}


LAYOUTS = [name_like_chest_xray14, name_like_chexpert, name_like_ham10000, name_like_dicom_export]


def write_sites(layout):
    """Write nearly equal images for each patient, so that a patient on both sides of the split gives the diagnosis away."""
    rng = np.random.default_rng(0)
    for number, site in enumerate(SITES):
        rows = []
        for patient, diagnosis in enumerate(rng.permutation(["ill", "well"] * (PATIENTS // 2)), 100 * (number + 1)):
            anatomy = rng.integers(0, 250, (4, 4))
            for index in range(IMAGES_EACH):
                path, cells = layout(patient, index)
                file = Path("sites", site, path)
                file.parent.mkdir(parents=True, exist_ok=True)
                pixels = (anatomy + rng.integers(0, 2, (4, 4))).astype(np.uint8)
                if file.suffix:
                    Image.fromarray(pixels).save(file)
                else:
                    write_dicom(file, pixels, PatientID=f"P{patient}")
                rows.append(
                    {**cells, "age": rng.integers(20, 90), "healthy": int(diagnosis == "well"), "dx": diagnosis}
                )

        pd.DataFrame(rows).sample(frac=1, random_state=0).to_csv(f"sites/{site}/labels.csv", index=False)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_unedited_plan_trains_on_the_images_alone_and_keeps_patients_together(layout):
    write_sites(layout)
    plan = hs.starter_plan("sites/*/labels.csv", "dx")
    assert list(plan.features) == list(plan.embeddings) and len(plan.features) == 1

    data = load_data(plan)
    for shard in map(data.shard, range(len(SITES))):
        assert len(shard.train) + len(shard.test) == PATIENTS * IMAGES_EACH
        distances = np.linalg.norm(shard.test.x[:, None] - shard.train.x, axis=2)
        assert distances.min() > 0.2

    (assessment,) = hs.simulate(plan, progress=False).assessments
    low, high = assessment.interval
    assert low < 0.5 < high


def test_a_private_plan_counts_the_patients_of_dicom_files():
    write_sites(name_like_dicom_export)
    shard = load_data(hs.starter_plan("sites/*/labels.csv", "dx", private=True)).shard(0)
    assert len(set(shard.train.persons)) == len(shard.train) // IMAGES_EACH


@pytest.mark.parametrize(("diagnosis", "private"), [("zebra fever", True), ("ill|well|zebra fever", False)])
def test_one_patients_many_images_make_no_diagnosis_common(diagnosis, private):
    write_sites(name_like_chexpert)
    table = pd.read_csv("sites/north/labels.csv")
    is_rare = table.Path.str.contains("patient0010[01]")
    table.assign(dx=table.dx.mask(is_rare, diagnosis)).to_csv("sites/north/labels.csv", index=False)
    assert is_rare.sum() > 5

    plan = hs.starter_plan("sites/*/labels.csv", "dx", private=private)
    assert "well" in plan.to_toml() and "zebra" not in plan.to_toml()


def test_other_columns_are_used_on_request():
    write_sites(name_like_ham10000)
    plan = hs.starter_plan("sites/*/labels.csv?features=image_id,age", "dx")
    assert list(plan.features) == ["image_id", "age"]
    assert list(hs.starter_plan("sites/*/labels.csv?encode=healthy", "dx").features) == ["image_id", "healthy"]


def start_with_findings(add_columns, targets, **options):
    """Return the predictions of a starter whose tables have the findings ``mass`` and ``edema``, and the truth."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(900, 2))
    table = pd.DataFrame(x.round(2), columns=["size", "fluid"])
    truth = pd.DataFrame(x + 0.3 * rng.normal(size=x.shape) > 0.5, columns=["mass", "edema"])
    for index, site in enumerate(SITES):
        table.assign(**add_columns(truth))[index::3].to_csv(f"{site}.csv", index=False)

    plan = hs.starter_plan("*.csv", targets, **options)
    assert list(plan.features) == ["size", "fluid"]
    return hs.simulate(plan, progress=False).artifact().predict_proba(table), truth


def as_in_reports(truth):
    is_uncertain = truth.index % 10 == 0
    return {name: np.select([is_uncertain, truth[name]], [-1.0, 1.0], np.nan) for name in truth}


def as_lists(truth):
    return {"labels": [" | ".join(truth.columns[row]) or "No Finding" for row in truth.to_numpy()]}


@pytest.mark.parametrize(
    ("add_columns", "targets", "private"),
    [
        (lambda truth: truth.astype(int), ["mass", "edema"], True),
        (as_in_reports, ["mass", "edema"], False),
        (as_lists, "labels", False),
    ],
)
def test_each_finding_gets_an_output(add_columns, targets, private):
    probabilities, truth = start_with_findings(add_columns, targets, private=private)
    for name in truth:
        assert roc_auc_score(truth[name], probabilities[name]) > 0.95


def test_empty_cells_mean_no_finding_although_one_finding_is_never_combined():
    cells = ["mass", "edema", "mass|edema", "hernia", *[None] * 6] * 10
    table = pd.DataFrame({"dose": np.sin(np.arange(100)), "labels": cells})
    variables = hs.starter_plan(table, "labels").variables
    assert set(variables) == {"mass", "edema", "hernia"}
    assert all("COALESCE" in expression for expression in variables.values())


def test_no_means_absent_although_the_starter_has_seen_only_yes_and_empty_cells():
    sample = pd.DataFrame({"dose": np.sin(np.arange(60)), "mass": ["yes", None] * 30, "edema": [0, 0, 1] * 20})
    variables = hs.starter_plan(sample, ["mass", "edema"]).variables

    sample.assign(mass=["yes", "no", None] * 20).to_csv("site.csv", index=False)
    data = hs.data.load("csv:site.csv", target="edema", missing="mean").partition(hs.data.IID(), parties=2)
    plan = hs.Plan(Analysis(query=Statistics(("mass",))), variables=variables)
    answer = hs.simulate(plan, data).results["server"]
    assert answer["mean"]["mass"] == pytest.approx(1 / 3)


def test_commas_in_the_names_of_classes_make_no_list():
    table = pd.DataFrame({"dose": np.sin(np.arange(60)), "dx": ["diabetes, type 1", "diabetes, type 2", "none"] * 20})
    assert hs.starter_plan(table, "dx").target == "dx"


def test_a_plan_that_would_lose_its_images_is_refused():
    write_sites(name_like_chest_xray14)
    for file in Path("sites/west").rglob("*.png"):
        file.unlink()

    with pytest.raises(DataError, match=r"'Image Index'.* at west"):
        hs.starter_plan("sites/*/labels.csv", "dx")
    assert not hs.starter_plan("sites/*/labels.csv?drop=Image Index", "dx").embeddings


@pytest.mark.parametrize(
    ("cell", "file"),
    [
        ("a/1.png", "a/1.png"),
        ("2.jpg", "a/2.jpg"),
        ("2", "a/2.jpg"),
        ("D:\\export\\b\\1.png", "b/1.png"),
        ("b/1", "b/1.png"),
        ("1.png", None),
        ("c/2.jpg", None),
        ("notes", None),
    ],
)
def test_a_cell_finds_only_a_file_that_is_unique(cell, file):
    for path in map(Path, ("scans/a/1.png", "scans/b/1.png", "scans/a/2.jpg", "scans/notes.txt")):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    found = Path(FileFinder(Path("scans")).find(cell))
    assert found == Path("scans", file) if file else not found.exists()
