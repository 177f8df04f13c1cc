"""The choice of a run's model, model files by themselves, and warm starts that match columns and classes by name."""

from __future__ import annotations

import json
import shutil
import warnings
from itertools import cycle

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli import main
from hansa.errors import ConfigError, DataError, ResumeError

pd = pytest.importorskip("pandas")
pytestmark = pytest.mark.filterwarnings("ignore:.*standardize=global", "ignore:the data is encoded as")
H = hs.horizontal


SPLIT_AS_LOADED = {"split_key": "none"}
"""The tests score the rows that the loaded data holds out."""


def make_table(seed=0, rows=120):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(50, 10, rows), "town": rng.choice(["x", "y", "z"], rows)})
    table["dose"] = rng.normal(2, 1, rows)
    score = (table.age - 50) / 10 + (table.town == "y")
    return table.assign(
        ill=np.select([score < -0.3, score < 0.8], ["low", "mid"], "top"), site=["a", "b"] * (rows // 2)
    )


def load(table, **options):
    return hs.data.load(table, target="ill", party="site", **options).partition(hs.data.ByColumn("site"))


def make_plan(rounds=3, **more):
    learner = hs.learners.Softmax(optimizer=hs.SGD(0.1))
    return hs.Plan(hs.FedAvg(rounds=rounds, cohort=2), learner, preparation=SPLIT_AS_LOADED, **more)


def run_command(capsys, *words):
    with pytest.raises(SystemExit) as exit_info:
        main([str(word) for word in words])
    output = capsys.readouterr()
    return exit_info.value.code or 0, output.out, output.err


def get_probabilities(model, table):
    return pd.DataFrame(model.predict_proba(table)).sort_index(axis=1).to_numpy()


PERSONALIZED = [H.Ditto, H.IFCA, H.APFL, H.FedPer, H.FedRep, H.LGFedAvg, H.FedBABU, H.PFedMe, H.PerFedAvg]


@pytest.mark.slow(except_for=["IFCA"])
@pytest.mark.parametrize("kind", [*PERSONALIZED, hs.decentralized.DecentralizedSGD])
def test_party_selects_its_personalized_model(kind, tmp_path, capsys):
    table, learner = make_table(), hs.learners.MLP(hidden=(4,))
    data = load(table)
    protocol = kind(rounds=2, cohort=2) if kind in PERSONALIZED else kind(rounds=2)
    plan = hs.Plan(protocol, learner, preparation=SPLIT_AS_LOADED)
    run = hs.simulate(plan, data, folder=tmp_path / "run")
    saved, train = hs.read_run(run.folder), data.shard(1).train
    own = run.personal("b", train)
    assert saved.personal("b").equals(own) and run.artifact(party="b").params.equals(own)
    table.to_csv(tmp_path / "new.csv", index=False)
    command = ("predict", run.folder, tmp_path / "new.csv", "--json", "--probabilities")
    code, output, notice = run_command(capsys, *command, "--party", "b")
    logits = learner.predict(own, train.x)
    expected = np.exp(logits[:, 0]) / np.exp(logits).sum(axis=1)
    assert (code, notice) == (0, "")
    np.testing.assert_allclose(np.array(json.loads(output)["probability_low"])[train.rows], expected, atol=1e-5)
    assert "personalized model with --party" in run_command(capsys, *command)[2]
    assert "no site 'c'" in run_command(capsys, *command, "--party", "c")[2]
    assert run_command(capsys, "export", run.folder, tmp_path / "b.safetensors", "--party", "b")[0] == 0
    assert "hansa.lineage" not in model_file.read_metadata(tmp_path / "b.safetensors")
    assert hs.read_model(tmp_path / "b.safetensors").predict(table) == json.loads(output)["prediction"]


def test_best_model_is_that_of_the_best_round(tmp_path, capsys):
    plan = hs.Plan(hs.FedAvg(rounds=6, cohort=2), hs.learners.Softmax(optimizer=hs.SGD(0.5)))  # unscaled: it diverges
    run = hs.simulate(plan, load(make_table()), folder=tmp_path / "run")
    assert not run.best.equals(run.params) and hs.read_run(run.folder).artifact(best=True).params.equals(run.best)
    assert run_command(capsys, "export", run.folder, tmp_path / "best.safetensors", "--best")[0] == 0
    assert hs.read_model(tmp_path / "best.safetensors").predict(make_table()) == run.predict(make_table(), best=True)


def test_model_file_holds_no_statistics_of_single_parties(tmp_path):
    run = hs.simulate(make_plan(), load(make_table(), standardize="party"), folder=tmp_path / "run")
    assert b"deviation" not in (run.folder / model_file.FILE).read_bytes()
    with pytest.raises(ConfigError, match="stay with the parties"):
        hs.read_model(run.folder / model_file.FILE).predict(make_table())


def test_model_file_imports_code_only_if_trusted(tmp_path):
    run = hs.simulate(make_plan(), load(make_table()), folder=tmp_path / "run")
    learner = {"name": "torch", "model": "hospital:net"}
    model_file.update_metadata(run.folder / model_file.FILE, {model_file.LEARNER: json.dumps(learner)})
    with pytest.raises(ConfigError, match=r"needs 'hospital:net'.*--trust-code"):
        hs.read_model(run.folder / model_file.FILE)


def test_rows_with_missing_values_are_skipped_even_if_alone():
    run = hs.simulate(make_plan(), load(make_table(), missing="drop"))
    assert run.predict(make_table()[:1].assign(age=np.nan)) == [None]
    with pytest.raises(DataError, match="'w'"):
        run.predict(make_table().assign(town="w"), strict=True)


def test_parties_loaded_separately_share_one_preprocessor():
    tables = {"a": make_table(1).drop(columns="site"), "b": make_table(2, 60).drop(columns="site")}
    for table in tables.values():
        table.loc[0, "age"] = np.nan
    data = hs.data.from_parties({n: hs.data.load(t, target="ill", missing="mean") for n, t in tables.items()}, test=0.0)
    features = hs.simulate(make_plan(), data).artifact().transform(tables["a"])
    assert features[0, 0] == pytest.approx(0, abs=1e-6)  # the pooled mean, standardized

    # The slope between two rows gives the scale, and with it the mean that stands for the gap.
    ages = tables["a"].age.to_numpy()
    std = (ages[2] - ages[1]) / (features[2, 0] - features[1, 0])
    assert ages[1] - std * features[1, 0] == pytest.approx(pd.concat(tables.values()).age.mean(), abs=0.05)

    frames = hs.data.from_parties({n: (t[["age", "dose"]][1:], t.ill[1:]) for n, t in tables.items()})
    assert hs.simulate(make_plan(), frames).artifact().transform(tables["a"][1:]).shape == (119, 2)


@pytest.mark.slow
def test_prediction_of_a_row_ignores_its_batch():
    torch = pytest.importorskip("torch")

    class Centered(torch.nn.Linear):
        def forward(self, x):
            return super().forward(x - x.mean(dim=0) / 2)

    table, learner = make_table(), hs.learners.Torch(model=Centered(5, 3), engine="sequential")
    model = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner), load(table, standardize="global")).artifact()
    np.testing.assert_allclose(get_probabilities(model, table)[:2], get_probabilities(model, table[:2]), atol=1e-6)


def test_surplus_output_is_never_the_prediction():
    torch = pytest.importorskip("torch")
    module, table = torch.nn.Linear(5, 5), make_table()
    module.bias.data[4] = 1000.0
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Torch(model=module, engine="sequential"))
    model = hs.simulate(plan, load(table, standardize="global")).artifact()
    assert set(model.predict(table)) <= set(model.predict_proba(table))


GLOBAL, PARTY = {"standardize": "global"}, {"standardize": "party"}
CHANGES = {
    "reordered columns": (GLOBAL, lambda table: table[table.columns[::-1]], GLOBAL),
    "other moments": (GLOBAL, lambda table: table[table.age > 45], GLOBAL),
    "scaling omitted": (GLOBAL, lambda table: table, {}),
    "other codebook": ({"codebook": {"age": {"mean": 50, "deviation": 9}}}, lambda t: t, {"codebook": {"dose": {"mean": 2}}}),
    "first category absent": (GLOBAL | {"drop_first": True}, lambda table: table[table.town != "x"], {"drop_first": True}),
    "ordinal codes shift": (GLOBAL | {"categories": "ordinal"}, lambda t: t[t.town != "x"], {"categories": "ordinal"}),
    "first class absent": (GLOBAL, lambda table: table[table.ill != "low"], GLOBAL),
    "last class absent": (GLOBAL, lambda table: table[table.ill != "top"], GLOBAL),
    "reordered classes": (GLOBAL, lambda table: table, GLOBAL | {"codebook": {"ill": {"categories": ["top", "low", "mid"]}}}),
    "per site": (PARTY, lambda table: table[table.age > 45][table.columns[::-1]], PARTY),
}  # fmt: skip


@pytest.mark.slow(except_for=["last class absent-folder", "other moments-folder"])
@pytest.mark.parametrize(("change", "route"), list(zip(CHANGES, cycle(["file", "folder", "run"]), strict=False)))
def test_warm_start_keeps_the_meaning_of_the_weights(change, route, tmp_path):
    options, alter, later_options = CHANGES[change]
    first = hs.simulate(make_plan(), load(make_table(), **options), folder=tmp_path / "first")
    party, table = "b" * (options == PARTY), alter(make_table(1)).reset_index(drop=True)
    file = first.folder / model_file.FILE
    inputs = {"run": {"model": first}, "folder": {}, "file": {"model": file if party else shutil.copy(file, tmp_path)}}
    plan = make_plan(1, inputs={} if route == "file" else {"model": "run:first"})
    data = load(table, **later_options)
    later = hs.simulate(plan, data, inputs=inputs[route], folder=tmp_path / "later")
    rows = [(name, table.iloc[data.shard(index).test.rows]) for index, name in enumerate(data.names)]
    correct = [first.predict(test, party=name if party else "") == test.ill for name, test in rows]
    assert later.curve("test_accuracy")[0][1] == pytest.approx(np.concatenate(correct).mean())
    assert later.signature.classes == first.signature.classes
    np.testing.assert_allclose(
        later.artifact(party=party).transform(table), first.artifact(party=party).transform(table)
    )


@pytest.mark.parametrize(
    ("alter", "message"),
    [
        (
            lambda table: table.rename(columns={"age": "years"}),
            "only the data has 'years', and only the model has 'age'",
        ),
        (lambda table: table.replace("low", "least"), "classes differ: only the data has 'least'"),
        (lambda table: table.replace("x", "w"), "categories of column 'town' differ: only the data has 'w'"),
        (lambda table: table.assign(town=1.5), "'town' is numeric in the data"),
    ],
)
def test_true_differences_are_named(alter, message, tmp_path):
    first, data = hs.simulate(make_plan(), load(make_table()), folder=tmp_path / "first"), load(alter(make_table()))
    with pytest.raises(ConfigError, match=message):
        hs.simulate(make_plan(inputs={"model": "run:first"}), data, inputs={"model": first})
    with pytest.raises(ResumeError, match=message):
        hs.simulate(make_plan(4), data, folder=first.folder, resume=True)


def test_warm_start_with_a_new_category_suggests_a_new_model():
    first = hs.simulate(make_plan(), load(make_table()))
    table = make_table()
    table.loc[:30, "town"] = "new"

    with pytest.raises(ConfigError, match=r"remove \[inputs\] model to train a new model.*whose shape is unchanged"):
        hs.simulate(make_plan(inputs={"model": "run:first"}), load(table), inputs={"model": first})


def test_warm_start_ignores_the_case_of_names():
    first = hs.simulate(make_plan(), load(make_table(), **GLOBAL))
    table = make_table().rename(columns={"age": "AGE"}).replace({"x": "X", "top": "Top"})
    later = hs.simulate(make_plan(inputs={"model": "run:first"}), load(table, **GLOBAL), inputs={"model": first})
    assert later.curve("test_accuracy")[0][1] == first.metrics["test_accuracy"]


def test_resume_matches_columns_and_explains_other_rows(tmp_path):
    table = make_table()
    hs.simulate(make_plan(2), load(table), folder=tmp_path / "run")
    with pytest.raises(ResumeError, match=r"different data \(96 training rows, not 80\)"):
        hs.simulate(make_plan(4), load(table[:100]), folder=tmp_path / "run", resume=True)
    with pytest.warns(UserWarning, match="encoded as for the earlier model"):
        resumed = hs.simulate(make_plan(4), load(table[table.columns[::-1]]), folder=tmp_path / "run", resume=True)
    with warnings.catch_warnings(action="error"):
        assert resumed.params.equals(hs.simulate(make_plan(4), load(table)).params)
