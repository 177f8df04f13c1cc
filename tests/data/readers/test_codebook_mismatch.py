"""A plan's codebook never fails on a value, and under DP it cannot change the public number of examples."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.config.source_strings import Source
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.data.codebook import add_plan_codebook
from hansa.data.site.request import DataRequest
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.data.binding import Binding, read
from hansa.errors import DataError
from hansa.learners import DPSGDConfig, Softmax

ROWS = [f"{30 + row % 50},{'ab'[row % 3 == 0]},{('no', 'yes')[row % 2]}" for row in range(59)]
OVERFLOW = {"age": {"deviation": 96.5 / 3.4028234e38}}
WARDS = {"ward": {"categories": ["a", "b"]}}
CLASSES = {"died": {"categories": ["no", "yes"]}}
RARE_CLASSES = {"died": {"categories": ["unsure", "other"]}}


def write_table(folder, first_row):
    (folder / "table.csv").write_text("\n".join(["age,ward,died", first_row, *ROWS]))
    return f"csv:{folder / 'table.csv'}?target=died"


def load_with_plan_codebook(source, codebook):
    return hs.data.load(source, **add_plan_codebook(Source.parse(source), {}, codebook))


def test_overflow_is_clipped(tmp_path):
    with pytest.warns(UserWarning, match="1 of 60 values of column 'age'.*clipped"):
        dataset = load_with_plan_codebook(write_table(tmp_path, "97,a,no"), OVERFLOW)
    assert dataset.x[0, 0] == np.finfo(np.float32).max > dataset.x[1:, 0].max()


@pytest.mark.parametrize(("encoding", "expected"), [("onehot", [[0, 0], [0, 1]]), ("ordinal", [[0], [1]])])
def test_unlisted_category_is_zero(tmp_path, encoding, expected):
    source = write_table(tmp_path, "50,z,no") + f"&categories={encoding}"
    with pytest.warns(UserWarning, match="1 of 60 rows, first 'z'.*zero"):
        assert load_with_plan_codebook(source, WARDS).x[:2, 1:].tolist() == expected

    with pytest.raises(DataError, match="not among the codebook's categories"):
        hs.data.load(source, codebook=WARDS)  # the owner's own codebook stays strict


def test_warning_explains_the_category_of_an_empty_cell(tmp_path):
    source = write_table(tmp_path, "50,,no") + "&missing=mean"
    with pytest.warns(UserWarning, match="An empty cell counts as the category 'missing'"):
        load_with_plan_codebook(source, WARDS)


def test_row_of_an_unlisted_class_is_left_out(tmp_path):
    with pytest.warns(UserWarning, match="first 'unsure'.*left out"):
        dataset = load_with_plan_codebook(write_table(tmp_path, "97,a,unsure"), CLASSES)
    assert len(dataset) == 59 and dataset.x[:, 0].max() < 97


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("codebook", [{}, OVERFLOW, WARDS, CLASSES, RARE_CLASSES])
def test_dp_sgd_has_the_same_schedule_for_tables_of_one_size(tmp_path, codebook):
    learner = Softmax(batch_size=47, dp_sgd=DPSGDConfig(noise_multiplier=1.0))
    for first_row in ("50,a,no", "97,a,no", "50,z,no", "50,a,unsure", ",a,no", "word,a,no"):
        binding = read(Binding(write_table(tmp_path, first_row)).plain(codebook))
        train = loading.load(
            binding, True, DataRequest(dp_unit="example"), entries={"@split_secret": b"secret".hex()}
        ).train

        params = learner.init(Key.root(0), train)
        update = learner.fit(params, train, LocalWork(), Key.of_secret(bytes(32)))
        assert (update.weight, update.scalars["steps"]) == (48, 2), first_row
