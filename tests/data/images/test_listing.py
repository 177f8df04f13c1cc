"""The files, classes and persons of an image folder, and the split that follows from them."""

import os
import warnings

import numpy as np
import pytest
from PIL import Image
from pydicom import uid
from pydicom.encaps import encapsulate

import hansa as hs
from hansa.data.images.listing import list_images, report_listing
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import DataError
from tests.data.images.image_files import write_deep_png, write_dicom


def write_images(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((2, 2), 4095, np.uint16)).save(folder / name)
    return f"folder:{folder}?size=2"


def collect_report(folder, is_private=False):
    with warnings.catch_warnings(record=True, action="always") as caught:
        report_listing(list_images(folder, is_private=is_private), is_private=is_private)
    return "\n".join(str(warning.message) for warning in caught)


def test_every_file_is_used_or_named_except_litter(tmp_path):
    write_images(tmp_path, "a/1.png")
    write_dicom(tmp_path / "b" / "1.2.840.1")
    (tmp_path / "a" / "loop").symlink_to(tmp_path)
    for name in (".DS_Store", "a/Thumbs.db", "a/._1.png", "b/DICOMDIR", "b/Desktop.ini"):
        (tmp_path / name).write_text("x")
    assert not collect_report(tmp_path)

    others = ("a/cut.png", "a/head.nii.gz", "b/notes.txt", "loose.png", "c/photo.heic")
    (tmp_path / "c").mkdir()
    for name in others:
        (tmp_path / name).write_text("x")

    report = collect_report(tmp_path)
    assert list_images(tmp_path).paths == ("a/1.png", "b/1.2.840.1")
    for phrase in (*others, "skipping 2 files", "volume", "class 'c' is left without"):
        assert phrase in report


def test_losing_one_of_two_classes_is_an_error_except_under_dp(tmp_path):
    source = write_images(tmp_path, "a/1.png", "b/1.png")
    (tmp_path / "b" / "1.png").write_text("x")
    with pytest.raises(DataError, match="only one class"):
        collect_report(tmp_path)
    assert "only one class" in collect_report(tmp_path, is_private=True)

    with warnings.catch_warnings(action="ignore"):
        site = prepare_site(Binding(f"{source}&corrupt=refuse"), DataRequest(dp_unit="client"))
    assert site.divided.sizes.tolist() == [1]


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize(
    ("subfolder", "person"),
    [("p1/visit2", "p1"), ("images/p1", "p1"), ("scan_7", "scan_7"), ("images", ""), ("Ill_PNG/batch 2", "")],
)
def test_which_subfolder_is_a_person(tmp_path, subfolder, person, is_private):
    write_images(tmp_path, f"ill/{subfolder}/1.png", "well/p2/1.png")
    listing = list_images(tmp_path, is_private=is_private)
    assert listing.persons == (person or listing.paths[0], "p2")


def test_a_few_shared_subfolders_are_no_persons_unless_one_file_could_decide_that(tmp_path):
    write_images(tmp_path, "a/2020/1.png", "a/2021/1.png", "b/2020/1.png", "b/2021/1.png")
    with pytest.warns(UserWarning, match="not taken as persons"):
        assert list_images(tmp_path).persons is None
    assert list_images(tmp_path, is_private=True).persons == ("2020", "2021") * 2


def test_the_patient_id_comes_before_the_subfolder(tmp_path):
    for name, patient in {"a/s1/1": "p1", "b/s2/1": "p1", "b/s3/1": "Anonymous", "b/s4/1": "p2"}.items():
        write_dicom(tmp_path / name, PatientID=patient)
    write_images(tmp_path, "b/s4/2.png")
    assert list_images(tmp_path).persons == ("p1", "p1", "s3", "p2", "p2")


def test_sets_above_the_classes(tmp_path):
    write_images(tmp_path, "train/a/p1/1.png", "train/b/p2/1.png", "val/a/p1/2.png", "test/a/3.png")
    listing = list_images(tmp_path)
    assert listing.labels == ("a", "b", "a")
    assert listing.is_test == (False, False, True)
    assert "share 1 person" in collect_report(tmp_path)
    assert "test/a/3.png" in collect_report(tmp_path)
    assert len(list_images(tmp_path, labelled=False).paths) == 4


def list_sides(data):
    sides = (set(), set())
    for shard in map(data.shard, range(len(data))):
        for side, examples in zip(sides, (shard.train, shard.test), strict=True):
            side.update(examples.open().indices if len(examples) else ())
    return sides


@pytest.mark.parametrize("seed", range(4))
def test_a_patient_of_two_classes_stays_on_one_side(tmp_path, seed):
    names = [f"{label}/p{patient}/{index}.png" for label in "ab" for patient in range(6) for index in range(3)]
    source = write_images(tmp_path, *names)
    dataset = hs.data.load(source)

    train, test = list_sides(hs.data.from_parties({"north": dataset}, seed=seed))
    assert test
    assert len(train | test) == len(names)
    assert {names[row].split("/")[1] for row in train}.isdisjoint(names[row].split("/")[1] for row in test)
    assert list_sides(dataset.partition(hs.data.IID(), parties=2, seed=seed)) == (train, test)
    assert list_sides(prepare_site(Binding(source, seed=seed), DataRequest()).examples) == (train, test)


def test_the_only_subfolder_of_a_class_is_not_held_out(tmp_path):
    source = write_images(tmp_path, *(f"{folder}/{index}.png" for folder in ("a/x", "b/y") for index in range(5)))
    with pytest.warns(UserWarning, match="split one by one"):
        assert hs.data.from_parties({"north": hs.data.load(source)}).sizes.tolist() == [8]


@pytest.mark.parametrize("stored_channels", [1, 3])
@pytest.mark.parametrize("channels", [1, 3])
def test_the_folder_source_keeps_twelve_bits(tmp_path, stored_channels, channels):
    ramp = np.arange(4096).reshape(64, 64)
    write_deep_png(tmp_path / "1.png", np.dstack([ramp] * stored_channels))

    x = hs.data.load(f"folder:{tmp_path}", size=64, channels=channels).train.open()[0]
    np.testing.assert_allclose(x.numpy(), np.stack([ramp / 4095] * channels), atol=1e-6)
    assert hs.data.load(f"folder:{tmp_path}", channels=channels, transform=np.array).train.open()[0].max() == 255


def test_missing_codec_is_an_error_without_dp(tmp_path):
    write_images(tmp_path, "a/1.png", "b/1.png")
    write_dicom(tmp_path / "a/2.dcm", syntax=uid.MPEG2MPML, PixelData=encapsulate([b"xx"]))

    with pytest.raises(DataError, match=r"a/2\.dcm: no installed codec"):
        collect_report(tmp_path)
    assert "no installed codec" in collect_report(tmp_path, is_private=True)


def test_unreadable_folder_is_an_error_without_dp(tmp_path, monkeypatch):
    write_images(tmp_path, "a/1.png", "b/1.png", "lost+found/locked/1.png")
    scandir = os.scandir

    def scan_unless_locked(path):  # permissions do not stop root
        if "locked" in os.path.basename(path):
            raise PermissionError(13, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", scan_unless_locked)
    assert not collect_report(tmp_path)

    write_images(tmp_path, "a/locked/2.png")
    with pytest.raises(DataError, match=r"a/locked: .*Permission denied"):
        collect_report(tmp_path)
    assert "a/locked" in collect_report(tmp_path, is_private=True)
