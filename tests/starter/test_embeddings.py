"""Starter plans for images and texts, and their linear model against scikit-learn's."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.cli.local.init import init
from hansa.config import extras
from hansa.config.checkpoints import pin
from hansa.core.backbone import DEFAULT_IMAGE_BACKBONE, ENGLISH_BACKBONE, MULTILINGUAL_BACKBONE
from hansa.errors import DataError, MissingExtra
from hansa.simulation.plan_data import load_data
from hansa.starter import draft
from tests.data.embedded_sites import SECRET, SITES, install_backbones, write_site

ENGLISH = "The patient came in with a cough on day {}"
GERMAN = "Was man in Zimmer {} sah, war also kein Husten"


@pytest.fixture(autouse=True)
def backbones(tmp_path, monkeypatch):
    install_backbones(tmp_path, monkeypatch)
    monkeypatch.setattr(draft, "pin", lambda name: pin("eye" if name in DEFAULT_IMAGE_BACKBONE else "ear"))


def write_folders():
    for site in SITES:
        write_site(site, 16)
        Path(f"sites/{site}.csv").unlink()


def make_table(template, name="note", **others):
    return pd.DataFrame({name: [template.format(row) for row in range(60)], "ill": ["no", "yes"] * 30, **others})


@pytest.mark.parametrize(
    ("words", "images"),
    [
        ("sites/*", 48),
        ("sites/*/", 48),
        ("folder:sites/*", 48),
        ("sites/README.md sites/north sites/south sites/west", 48),
        ("sites/north/ sites/west/", 32),
        ("sites/north", 16),
    ],
)
def test_class_folders_need_no_target(words, images):
    write_folders()
    Path("sites/README.md").write_text("X-rays")
    first, *others = words.split()
    init(Path("study"), data=[first], expanded=list(map(Path, others)))

    plan = hs.Plan.load("study/plan.toml")
    assert plan.embeddings == {"path": DEFAULT_IMAGE_BACKBONE}
    assert list(plan.checkpoints.values()) == [pin("eye")]
    assert SECRET not in plan.to_toml() and "dark" not in plan.to_toml()

    data = load_data(plan)
    shards = map(data.shard, range(len(data.sizes)))
    assert sum(len(shard.train) + len(shard.test) for shard in shards) == images


def test_wrong_level_of_folders_is_pointed_out(recwarn):
    write_folders()
    with pytest.raises(DataError, match="no classes to tell apart in dark"):
        hs.starter_plan("sites/north/*")

    hs.starter_plan("sites")
    assert any("if they are the sites" in str(warning.message) for warning in recwarn)


@pytest.mark.parametrize(
    "other",
    [
        ENGLISH,
        ENGLISH.upper(),
        GERMAN,
        "Hij was in kamer {} en is nu thuis of op het werk",
        "Le patient a une toux depuis {} jours",
        "Пациент жалуется на кашель {} дней",
        "患者主诉咳嗽并伴有发热和胸痛已经持续{}天",
    ],
)
def test_backbone_reads_the_language_of_every_site(other):
    plan = hs.starter_plan([make_table(ENGLISH), make_table(ENGLISH + "."), make_table(other + "!")], "ill")
    assert plan.embeddings == {"note": ENGLISH_BACKBONE if "cough" in other.lower() else MULTILINGUAL_BACKBONE}
    assert hs.starter_plan(make_table(other), "ill").embeddings == plan.embeddings


def test_text_beside_other_features_is_used_on_request():
    table = make_table(ENGLISH, "the note", dose=np.random.default_rng(0).random(60))
    summary = draft.draft_from_tables(table, "ill", Path()).summarize()
    assert "Left out: the note (free text; to use it, add --text 'the note')" in summary
    assert list(hs.starter_plan(table, "ill", text="The Note").features) == ["the note", "dose"]


@pytest.mark.parametrize(
    "template",
    ["Anna van der Berg {}", "{} Old Mill Road, Leeds", "anna{}@example.org", "c0ffee-{}", "JOHN A SMITH {}"],
)
def test_names_and_keys_are_no_text(template):
    with pytest.raises(DataError, match="no column is left"):
        hs.starter_plan(make_table(template, "who"), "ill")


@pytest.mark.parametrize(
    ("column", "error"),
    [("name", "identifiers"), ("dose", "no text"), ("ill", "not a feature"), ("x", "not a feature")],
)
def test_unsuitable_text_is_refused(column, error):
    with pytest.raises(DataError, match=error):
        hs.starter_plan(make_table("Anna Berg {}", "name", dose=0.5), "ill", text=column)


@pytest.mark.slow
def test_a_file_of_only_texts_gets_one_prediction_for_each():
    make_table(ENGLISH).to_csv("notes.csv", index=False)
    run = hs.simulate(hs.starter_plan("notes.csv", "ill"))
    for mark in ",;|\t":
        for rows in ([0, 1], [3, 9, 30], [58, 59]):
            notes = make_table(ENGLISH)[["note"]]
            notes.loc[rows, "note"] += f"{mark} she had no fever"
            notes.to_csv("new.csv", index=False)
            assert len(run.predict("new.csv")) == len(notes)


def test_missing_extra_gives_its_command_and_no_plan(monkeypatch):
    write_folders()
    monkeypatch.setattr(extras, "BACKBONES", extras.Need("backbones", ("absent_module",)))
    with pytest.raises(MissingExtra, match=r"install.*backbones"):
        init(data=["sites/*"])
    assert not Path("plan.toml").exists()


@pytest.mark.slow
@pytest.mark.parametrize("classes", [None, 2, 8])
def test_head_equals_the_pooled_penalized_fit(classes):
    from scipy.special import softmax
    from sklearn.linear_model import LogisticRegression, Ridge

    rng = np.random.default_rng(0)
    for index, site in enumerate(SITES):
        table = write_site(site, 240 // (1 + index))
        score = (table.label == "dark") + table.age / 40 + rng.normal(size=len(table)) / 3
        if classes:  # the last site lacks the lower half of the classes
            score = (
                pd.qcut(score, classes, labels=False).clip(lower=classes // 2 if index == 2 else 0).map("c{}".format)
            )
        table.assign(label=score).to_csv(f"sites/{site}.csv", index=False)

    plan = hs.starter_plan("sites/*.csv", "label")
    run = hs.simulate(plan)
    data = load_data(plan)
    x = np.concatenate([data.shard(site).train.x for site in range(3)])
    y = np.concatenate([data.shard(site).train.y for site in range(3)])
    predicted = plan.learner.predict(run.params, x)

    penalty = run.metrics["chosen_l2"] * len(x)
    if classes:
        rows_of_weights = 2 if classes == 2 else 1  # scikit-learn fits only the difference of two classes
        reference = LogisticRegression(alpha=penalty / rows_of_weights, max_iter=1000).fit(x, y)
        expected = reference.predict_proba(x)
        predicted = softmax(predicted, axis=1)
    else:
        expected = Ridge(penalty / 2).fit(x, y).predict(x)
    np.testing.assert_allclose(predicted.reshape(expected.shape), expected, atol=0.02)
    assert "rounding" not in run.summary()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["sites/*/", "sites/*.csv"])
def test_private_plan_learns_and_does_not_show_the_sizes(source):
    plans = []
    for people in (40, 300):
        shutil.rmtree("sites", ignore_errors=True)
        for site in SITES:
            write_site(site, people)
        plans.append(hs.starter_plan(source, "label", private=True))

    assert plans[0].digest == plans[1].digest
    assert hs.simulate(plans[1]).metrics["test_accuracy"] > 0.9
