"""All parties agree on the test rows of each kind of split, and no fitting step of any protocol depends on those rows."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.simulation.inputs import SavedStates
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.vertical import (
    PSI,
    FeatureSelection,
    InformationValue,
    JointCorrelation,
    MPCRegression,
    SecureBoost,
    Split,
    SplitLearning,
    TransferLearning,
    VerticalRegression,
)
from hansa.vertical.engine.split import choose_at_random, choose_stratified

ROWS = 120
_RNG = np.random.Generator(np.random.Philox(3))
TABLE = pd.DataFrame(_RNG.normal(size=(ROWS, 3)), columns=["income", "bill", "calls"]).assign(
    id=np.arange(ROWS),
    day=_RNG.permutation(ROWS) // 2,
    family=np.arange(ROWS) // 4,
    sample=np.where(np.arange(ROWS) % 3, "train", "test"),
)
TABLE["default"] = (TABLE.income + TABLE.bill + _RNG.normal(size=ROWS) > 1).astype(int)
TOY: dict[str, Any] = {"security_level": "toy"}
SPLIT_LEARNING = SplitLearning(epochs=1)


def load(table: pd.DataFrame = TABLE, guest: str = "random", host: str = "random", **options: Any) -> dict[str, Any]:
    """Return the parties' tables with these values of ``split_by``; the host's rows are in reverse order."""
    guest_columns = ["id", "income", "default", *guest.split(":")[1:]]
    host_columns = ["id", "bill", "calls", *host.split(":")[1:]]
    return {
        "guest": hs.data.load(table[guest_columns], ids="id", target="default", split_by=guest, **options),
        "host": hs.data.load(table[host_columns][::-1], ids="id", split_by=host, **options),
    }


def run(protocol: Any, data: dict[str, Any], **inputs: Any) -> Any:
    plan = hs.Plan(protocol, inputs={name: f"run:{name}" for name in inputs})
    return try_simulate(plan, data, inputs=inputs)


def list_test_ids(finished: Any, rows: int = ROWS) -> list[int]:
    """Return the ids of a run's test rows, after checking that both parties hold out the same ones."""
    held_out = {}
    for party, result in finished.raise_if_failed().results.items():
        alignment = getattr(result, "alignment", result)
        held_out[party] = alignment.sort_training_first()[alignment.count_training_rows(0.2) :]

    assert held_out["guest"].tolist() == (rows - 1 - held_out["host"]).tolist()
    return sorted(held_out["guest"].tolist())


def explain(failed: Any) -> str:
    assert failed.status == "failed"
    return f"{failed.error} {failed.failures}"


@pytest.mark.parametrize("stratify", [False, True])
@pytest.mark.parametrize("seed", [0, 1])
def test_folds_partition_the_rows(stratify: bool, seed: int) -> None:
    labels = np.repeat([0, 1, 2], [71, 23, 9])
    splits = [Split(folds=4, fold=fold, seed=seed, stratify=stratify) for fold in range(4)]
    if stratify:
        masks = np.array([choose_stratified(split, labels, bytes(32)) for split in splits])
        counts = np.array([np.bincount(labels[mask]) for mask in masks])
        assert np.ptp(counts, axis=0).max() <= 1
    else:
        masks = np.array([choose_at_random(split, len(labels)) for split in splits])

    assert (masks.sum(axis=0) == 1).all() and np.ptp(masks.sum(axis=1)) <= 1


@pytest.mark.parametrize("labels", [np.repeat([0, 1], [190, 10]), np.linspace(0, 1, 200) ** 4])
def test_stratified_rows_have_the_shares_of_all_rows(labels: Array) -> None:
    masks = [choose_stratified(Split(stratify=True, seed=seed), labels, bytes(32)) for seed in range(5)]
    assert all(mask.sum() == 40 for mask in masks)
    assert len({mask.tobytes() for mask in masks}) == 5
    if labels.dtype.kind == "i":
        assert all(labels[mask].sum() == 2 for mask in masks)
    else:
        assert all((mask.reshape(10, 20).sum(axis=1) == 4).all() for mask in masks)


def test_stratified_order_is_unknown_without_the_guests_ids() -> None:
    labels = np.arange(200) % 2
    first, second = (choose_stratified(Split(stratify=True), labels, bytes([byte] * 32)) for byte in (0, 1))
    assert (first & second).sum() < 20


@pytest.mark.slow
def test_seed_changes_the_test_rows_and_zero_is_the_default() -> None:
    by_seed = [list_test_ids(run(PSI(split=Split(seed=seed)), load())) for seed in range(3)]
    assert len({tuple(ids) for ids in by_seed}) == 3
    assert by_seed[0] == list_test_ids(run(SPLIT_LEARNING, load()))


@pytest.mark.slow
@pytest.mark.parametrize("party", ["guest", "host"])
def test_split_by_of_any_party_chooses_the_test_rows(party: str) -> None:
    def hold_out(split_by: str, **settings: Any) -> pd.DataFrame:
        return TABLE.iloc[list_test_ids(run(PSI(split=Split(**settings)), load(**{party: split_by})))]

    assert hold_out("time:day").index.equals(TABLE.index[TABLE.day >= 48])
    assert hold_out("column:sample").index.equals(TABLE.index[TABLE["sample"] == "test"])

    folds = [hold_out("group:family", folds=3, fold=fold) for fold in range(3)]
    assert sorted(pd.concat(folds).id) == list(range(ROWS))
    assert all((part.family.value_counts() == 4).all() for part in (*folds, hold_out("group:family")))


@pytest.mark.slow(except_for=["align0-sources0-hold out different rows"])
@pytest.mark.parametrize(
    ("align", "sources", "message"),
    [
        (PSI(split=Split()), {"guest": "time:day", "host": "column:sample"}, "hold out different rows"),
        (PSI(split=Split(folds=3)), {"guest": "time:day"}, "fixes the test rows"),
        (PSI(split=Split(stratify=True)), {"host": "group:family"}, "Split.stratify and split_by"),
        (PSI(split=Split(folds=ROWS + 1)), {}, "Split.folds"),
        (PSI(split=Split(test=0.05), min_intersection=90), {"guest": "column:sample"}, "fewer than 90 training rows"),
    ],
)
def test_impossible_splits_are_rejected(align: PSI, sources: dict[str, Any], message: str) -> None:
    assert message in explain(run(align, load(**sources)))


def test_contradictory_settings_are_rejected() -> None:
    for settings in ({"fold": 1}, {"folds": 1}, {"folds": 3, "fold": 3}, {"folds": 3, "test": 0.5}, {"test": 1.0}):
        with pytest.raises(ConfigError, match=r"Split\."):
            Split(**settings)
    with pytest.raises(ConfigError, match=r"MPCRegression\.test"):
        MPCRegression(test=0.3, align=PSI(split=Split(folds=3)))
    with pytest.raises(ConfigError, match="label_epsilon"):
        FeatureSelection(label_epsilon=1.0, align=PSI(split=Split(stratify=True)))

    stratified = run(PSI(split=Split(stratify=True)), load())
    assert "label_epsilon is void" in explain(run(SplitLearning(label_epsilon=1.0), load(), alignment=stratified))


FITS = {
    "selection": (FeatureSelection(woe_encode=True, bins=5, **TOY), lambda part: (part.values, part.read.weighted)),
    "information_value": (InformationValue(bins=5, **TOY), lambda part: part.table()["value"].tolist()),
    "correlation": (JointCorrelation(**TOY), lambda part: part.table()["inflation"].tolist()),
    "he_regression": (VerticalRegression(epochs=1, **TOY), lambda part: (part.center, part.scale, part.weights)),
    "mpc_regression": (MPCRegression(epochs=1), lambda part: (part.center, part.scale, part.weights)),
    "secureboost": (
        SecureBoost(trees=replace(SecureBoost().trees, rounds=1, min_samples_leaf=5), **TOY),
        lambda part: {name: column.tolist() for name, column in part.table().items()},
    ),
    "split_learning": (SPLIT_LEARNING, lambda part: (part.center, part.bottom.flat.tolist())),
    "transfer_learning": (
        TransferLearning(**TOY),
        lambda part: (part.center, part.scale, part.weights),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FITS)
def test_no_fit_depends_on_the_test_rows(name: str) -> None:
    protocol, get_fit = FITS[name]
    is_test = TABLE["sample"] == "test"
    with_gaps = TABLE.assign(income=TABLE.income.mask(TABLE.id % 7 == 0), bill=TABLE.bill.mask(TABLE.id % 5 == 0))
    changed = with_gaps.copy()
    changed.loc[is_test, ["income", "bill", "calls"]] += 5.0
    changed.loc[is_test, "default"] = 1 - changed.default[is_test]

    original, other = (
        run(protocol, load(table, "column:sample", missing="mean")).raise_if_failed() for table in (with_gaps, changed)
    )
    for party in ("guest", "host"):
        assert get_fit(original.results[party]) == get_fit(other.results[party])


@pytest.mark.slow
@pytest.mark.parametrize("standardize", ["none", "party"])
def test_prediction_imputes_the_mean_of_the_training_rows(standardize: str) -> None:
    is_test = TABLE["sample"] == "test"
    with_gaps = TABLE.assign(bill=(TABLE.bill + 5 * is_test).mask(TABLE.id % 5 == 0))
    filled = with_gaps.fillna({"bill": with_gaps.bill[~is_test].mean()})

    predictions = []
    for table in (with_gaps, filled):
        data = load(table, "column:sample", missing="mean", standardize=standardize)
        model = run(MPCRegression(), data).raise_if_failed()
        predicted = run(hs.vertical.JointPrediction(), data, model=model).raise_if_failed()
        predictions.append(predicted.results["guest"].values.array)

    np.testing.assert_allclose(*predictions, atol=1e-3)


@pytest.mark.slow
def test_training_takes_the_split_of_its_selection_or_alignment() -> None:
    align = PSI(split=Split(folds=3, fold=1, stratify=True))
    aligned = run(align, load())
    selection = run(FeatureSelection(bins=5, **TOY), load(), alignment=aligned)
    assert selection.results["host"].table()["name"].tolist() == ["bill", "calls"]
    assert aligned.results["host"].table()["test"].sum() == ROWS // 3
    assert list_test_ids(run(SPLIT_LEARNING, load(), columns=selection)) == list_test_ids(aligned)

    other_fold = replace(SPLIT_LEARNING, align=PSI(split=Split(folds=3, fold=2, stratify=True)))
    assert "fitted on test rows" in explain(run(other_fold, load(), columns=selection))
    assert (
        not run(replace(SPLIT_LEARNING, test=0.0), load(), columns=selection).raise_if_failed().metrics.get("test_ks")
    )


@pytest.mark.slow
def test_rows_that_the_selection_saw_are_never_tested() -> None:
    selection = run(FeatureSelection(bins=5, **TOY), load())
    unseen = list_test_ids(run(PSI(split=Split()), load()))
    assert list_test_ids(run(SPLIT_LEARNING, load(), columns=selection)) == unseen
    assert "fitted on test rows" in explain(run(replace(SPLIT_LEARNING, test=0.5), load(), columns=selection))

    # A selection that has held out the last rows of the shared order records no split that the training could take over.
    by_place = run(FeatureSelection(bins=5, align=PSI(split_key="none"), **TOY), load())
    with pytest.warns(UserWarning, match="become training rows"):
        larger = run(replace(SPLIT_LEARNING, test=0.5), load(), columns=by_place)
    assert set(list_test_ids(larger)) <= set(list_test_ids(run(PSI(), load())))
    assert "become training rows" in " ".join(record.note for record in larger.history)

    assert "fitted on test rows" in explain(run(SPLIT_LEARNING, load(guest="time:day"), columns=selection))
    on_all_rows = run(FeatureSelection(bins=5, align=PSI(split=Split(test=0.0)), **TOY), load())
    assert "fitted on test rows" in explain(run(replace(SPLIT_LEARNING, test=0.3), load(), columns=on_all_rows))


@pytest.mark.slow
def test_stored_selection_without_its_rows_is_warned_of() -> None:
    selection = run(FeatureSelection(bins=5, **TOY), load())
    stored = {party: msgspec.structs.replace(result, seen=None) for party, result in selection.results.items()}
    with pytest.warns(UserWarning, match="fitted on the test rows too"):
        run(SPLIT_LEARNING, load(), columns=SavedStates(stored)).raise_if_failed()


@pytest.mark.slow
def test_split_survives_interruptions() -> None:
    plan = hs.Plan(SplitLearning(epochs=2, align=PSI(split=Split(stratify=True), deadline=20.0), deadline=20.0))
    data = {role: hs.data.Columns({role: table}) for role, table in load().items()}
    laws.resumes_identically(plan, data)
    laws.never_deadlocks(plan, data, examples=3)


def load_families(parties, guest_split="random"):
    """Return tables in which some parties name the family as each row's person."""
    options = {party: {"person" if party in parties else "drop": "family"} for party in ("guest", "host")}
    guest = TABLE[["id", "income", "default", "family", "day"]]
    return {
        "guest": hs.data.load(guest, ids="id", target="default", split_by=guest_split, **options["guest"]),
        "host": hs.data.load(TABLE[["id", "bill", "family"]][::-1], ids="id", **options["host"]),
    }


@pytest.mark.slow
@pytest.mark.parametrize("parties", [["guest"], ["host"], ["guest", "host"]])
def test_splits_and_folds_hold_out_whole_persons(parties):
    data = load_families(parties)
    folds = [list_test_ids(run(PSI(split=Split(folds=3, fold=fold)), data)) for fold in range(3)]
    assert sorted(np.concatenate(folds)) == list(range(ROWS))

    for ids in [*folds, list_test_ids(run(SPLIT_LEARNING, data))]:
        assert set(TABLE.family[ids].value_counts()) == {4}


@pytest.mark.slow
def test_split_by_precedes_another_partys_persons():
    with pytest.warns(UserWarning, match="some persons of 'host' have training rows too"):
        finished = run(PSI(split=Split()), load_families(["host"], "time:day"))
    assert list_test_ids(finished) == TABLE.id[TABLE.day >= 48].tolist()
