"""A plan's ``[embeddings]`` in the reader, in a simulation and in predictions."""

import warnings
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli.local.file_evaluation import evaluate_file
from hansa.core.embedding_progress import watch_progress
from hansa.data.embedding import features
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import DataError, HansaError, PlanError
from hansa.export import export
from hansa.remote import evaluation_plan
from hansa.remote.plan_source import read_source
from tests.data.embedded_sites import PRIVACY, SITES, WIDTH, install_backbones, list_leaks, make_plan, write_site

BOTH = {"source": "sites/*.csv", "embeddings": {"path": "eye", "note": "ear"}}
TREES = {"learner": "boosted_trees", "protocol": "boosting"}


@pytest.fixture(autouse=True)
def encoder(tmp_path, monkeypatch):
    return install_backbones(tmp_path, monkeypatch)


def read(source, plan, **options):
    return prepare_site(Binding(source, options=options), DataRequest.of(plan)).examples


def test_class_folder_equals_table_of_paths(encoder):
    table = write_site("north")
    pixels = np.array([np.asarray(Image.open(f"sites/{path}")).ravel() for path in table.path])
    expected = encoder.encode(pixels / 255 - 0.5)
    expected *= 3 / np.linalg.norm(expected, axis=1, keepdims=True)

    for source in ("folder:sites/north?size=8", "sites/north/", "images:sites/north", "sites/north.csv?drop=age,note"):
        data = read(source, make_plan())
        np.testing.assert_allclose(data.x, expected, atol=1e-5)
        assert [data.classes[label] for label in data.y] == list(table.label)
    assert encoder.seen == len(table)


def test_whole_cells_are_embedded_unless_the_plan_declines():
    whole, declining = make_plan(), make_plan("embed_whole = false")

    assert [plan.study.embed_whole for plan in (whole, declining)] == [True, False]
    assert hs.plan.parse(whole.to_toml(), {})[0] == whole != declining
    assert hs.plan.parse(declining.to_toml(), {})[0] == declining

    with pytest.raises(PlanError, match="this plan has none"):
        replace(whole, embeddings={})


@pytest.mark.slow
def test_a_model_keeps_the_features_on_which_it_was_trained(encoder, monkeypatch):
    def load(ref, device, whole):
        assert device == "auto"
        encoder.crops = not whole
        return encoder, WIDTH

    monkeypatch.setattr(features, "_load", load)
    for site in SITES:
        write_site(site)
    write_site("east", root="new")

    with pytest.warns(UserWarning, match="crops each image.*embed_whole"):
        cropped = hs.simulate(make_plan("embed_whole = false"), folder="cropped")
    hs.simulate(make_plan(), folder="whole")
    export(hs.read_run("whole"), "whole.safetensors")

    inputs = {}
    for path, whole in {
        "cropped/model.safetensors": False,
        "whole/model.safetensors": True,
        "whole.safetensors": True,
    }.items():
        inputs[whole] = hs.read_model(path).predictor.encode("new/east.csv").x
        assert encoder.crops != whole
        assert (model_file.read_metadata(Path(path))["hansa.format"] == "hansa.model/4") == whole

        scoring = evaluation_plan.make_plan(evaluation_plan.read_finished_model(Path(path)), target="label")
        with warnings.catch_warnings(action="ignore"):
            np.testing.assert_allclose(read("new/east.csv", scoring).x, inputs[whole], atol=1e-6)
    assert not np.allclose(inputs[False], inputs[True], atol=0.01)

    with pytest.raises(HansaError, match="embed_whole = false"):
        hs.simulate(replace(make_plan(), inputs={"model": "run:cropped"}), inputs={"model": cropped})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "is_whole"), [("", True), ("embed_whole = true", True), ("embed_whole = false", False)]
)
@pytest.mark.parametrize(("source", "base"), [("folder:sites/*", "eye"), ("text:notes.csv", "ear")])
def test_the_hub_reads_a_submitted_plan_alike(setting, is_whole, source, base):
    lines = [setting, 'protocol = "fedavg"', f'data.source = "{source}"']
    lines.append(f'learner = {{ name = "pretrained", base = "hf:{base}" }}')
    Path("plan.toml").write_text("\n".join(lines))

    submitted = read_source(Path("plan.toml"), [], print)
    assert hs.plan.parse(submitted.text, {})[0].digest == submitted.plan.digest
    assert hs.plan.parse(submitted.text, {})[0].study.embed_whole == is_whole


@pytest.mark.slow
def test_progress_is_coarse_and_tells_nothing_of_the_cache():
    write_site("north", people=23)
    first, second = [], []
    with watch_progress(first.append):
        read("sites/north.csv", make_plan(**BOTH))

    write_site("north", people=46)
    with watch_progress(second.append):
        read("sites/north.csv", make_plan(**BOTH))
    assert first == second == list(range(0, 100, 10))


def test_plan_keeps_its_digest_as_text_and_covers_the_checkpoint():
    plan = make_plan()
    assert hs.plan.parse(plan.to_toml(), {})[0].digest == plan.digest == make_plan(source="folder:sites/*").digest
    assert replace(plan, checkpoints={"eye": "sha256:" + "0" * 64}).study.digest != plan.study.digest


@pytest.mark.parametrize("settings", [(), (PRIVACY,)])
def test_a_subfolder_is_a_person(settings):
    write_site("north", images_each=3)
    shard = read("sites/north/", make_plan(*settings)).shard(0)
    assert set(shard.train.persons).isdisjoint(shard.test.persons)
    assert len({*shard.train.persons, *shard.test.persons}) == 40
    assert shard.train.shape == (WIDTH,)


def test_a_folder_keeps_its_own_test_set_and_class_names():
    for name, people in (("train", 20), ("val", 14)):
        write_site(name, people, root="north")
        Path(f"north/{name}.csv").unlink()
        Path(f"north/{name}/dark").rename(f"north/{name}/NA")

    data = read("north/", make_plan())
    assert (len(data.shard(0).train), len(data.shard(0).test), set(data.classes)) == (20, 14, {"NA", "light"})


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ("variables.PATH = \"'other.png'\"", "only a stored column"),
        ('features = ["age"]', "does not list"),
        ('optional_columns = ["path"]', "every site must have it"),
        ('preparation.drop = ["path"]', "drop names this column"),
        ("codebook.path.mean = 1", "names this column"),
        ('embeddings.label = "hf:ear"', "is the target"),
        ("embeddings.note = 3", "folder of a checkpoint"),
    ],
)
def test_contradictory_plans_are_rejected(setting, error):
    with pytest.raises(PlanError, match=error):
        make_plan(setting)


@pytest.mark.parametrize("options", [{"drop": "path"}, {"ids": "path"}, {"person": "path"}, {"split_by": "group:path"}])
def test_a_hidden_column_opens_no_file(encoder, options):
    write_site("north")
    with pytest.raises(DataError, match="does not offer"):
        read("sites/north.csv", make_plan(), **options)
    assert not encoder.seen


def test_unsuitable_folders_are_rejected():
    write_site("north")
    with pytest.raises(DataError, match="reads texts"):  # the path would give the class away
        read("sites/north/", make_plan(embeddings={"path": "ear"}))
    with pytest.raises(DataError, match="neither transform"):
        read("sites/north/", make_plan(), transform="masks:hide_name")


@pytest.mark.parametrize("settings", [(), (PRIVACY,)])
def test_damaged_files_are_named_and_empty_cells_are_missing(settings):
    table = write_site("north")
    Path("sites", table.path[3]).write_bytes(b"no image")
    table.loc[5, "note"] = ""
    table.loc[6, "note"] = "12"
    table.to_csv("sites/north.csv", index=False)

    with pytest.warns(UserWarning, match=f"skipping 1 row .*{table.path[3]}"):
        data = read("sites/north.csv", make_plan(*settings, **BOTH))
    assert list(data.x[:39, WIDTH]) == list(table.age.drop(3))
    np.testing.assert_array_equal(data.x[4, -WIDTH:], 0 if settings else np.nan)
    assert data.x[5, -WIDTH:].any()
    assert set(data.origin.raw.undeclared or ()) == ({"age", "label"} if settings else set())


def test_an_empty_private_cohort_is_no_error():
    write_site("north")
    data = read("sites/north.csv", make_plan(PRIVACY, 'cohort.nobody = "age > 200"', **BOTH))
    assert data.x.shape[1] == 2 * WIDTH + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "choices"),
    [((), {}), ((), BOTH), ((), TREES), ((PRIVACY,), TREES), ((PRIVACY,), {}), ((PRIVACY,), BOTH)],
)
def test_a_simulated_model_predicts_and_is_evaluated(settings, choices):
    for site in SITES:
        write_site(site, people=120)
    new = write_site("east", root="new")
    hs.simulate(make_plan(*settings, **choices), folder="run")

    model = hs.read_model("run/model.safetensors")
    assert np.mean(model.predict("new/east.csv") == new.label) >= 0.95
    assert model.predict({**new.iloc[0], "path": f"new/{new.path[0]}"}) == ["dark"]

    export(hs.read_run("run"), "run/card.md")
    assert not list_leaks("run")
    for name in ("report.html", "card.md"):
        text = Path("run", name).read_text()
        assert "path[" not in text
        assert f"{WIDTH} features from" in text

    finished = evaluation_plan.read_finished_model(Path("run"))
    assessment = evaluate_file(finished, Path("new/east.csv"))
    assert assessment.rows == len(new)
    if choices is not BOTH:
        assert evaluate_file(finished, Path("new/east")) == assessment

    scored = read("new/east.csv", evaluation_plan.make_plan(finished))
    np.testing.assert_allclose(scored.x, model.predictor.encode("new/east.csv").x, atol=1e-6)


@pytest.mark.slow
def test_folders_and_single_images_are_predicted():
    for site in SITES:
        write_site(site)
    new = write_site("east", people=4, root="new")
    run = hs.simulate(make_plan(), folder="run")

    assert run.predict("new/east/light") == ["light", "light"]
    assert run.predict(f"new/{new.path[0]}") == ["dark"]
    assert run.predict(pd.DataFrame({"PATH": ["new/" + new.path[0], None]})) == ["dark", None]

    Path("new", new.path[1]).write_bytes(b"no image")
    with pytest.warns(UserWarning, match=new.path[1]):
        result = run.artifact().infer("new/east")
    assert result.values == ["dark", None, "light", "light"]
    assert [f"east/{path}" for path in result.table.columns["path"]] == list(new.path)
    with pytest.warns(UserWarning, match="skipping"), pytest.raises(DataError, match="cannot be read"):
        run.predict("new/east", strict=True)

    with pytest.warns(UserWarning, match="cannot hold the backbone of 'path'"):
        export(run, "model.onnx")

    for backbone in ("eye", "other-eye"):
        text = make_plan(embeddings={"path": backbone}).to_toml()
        Path(f"{backbone}.toml").write_text(f'{text}\n[inputs]\nmodel = "file:run/model.safetensors"')
    assert hs.simulate(hs.Plan.load("eye.toml")).predict("new/east/light") == ["light", "light"]
    with pytest.raises(HansaError, match=r"other \[embeddings\]"):
        hs.simulate(hs.Plan.load("other-eye.toml"))


@pytest.mark.parametrize(("embeddings", "warns"), [({"note": "ear"}, True), ({"path": "eye"}, False)])
def test_equal_texts_cause_the_warning_of_equal_rows_but_equal_file_names_do_not(embeddings, warns):
    tables = {site: write_site(site) for site in SITES}
    for site in SITES:
        tables["north"][["note", "label"]].to_csv(f"sites/{site}.csv", index=False)

    source = "sites/*.csv" if "note" in embeddings else "folder:sites/*/"
    plan = make_plan('preparation.split_key = "auto"', source=source, embeddings=embeddings)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        hs.simulate(plan, progress=False)

    assert any("100% of the rows equal" in str(warning.message) for warning in caught) == warns
