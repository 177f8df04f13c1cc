"""A model's guarantee counts its ancestors: warm starts, chains of runs, searches and unlearning."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli.plan_summary import explanation
from hansa.core.privacy import events
from hansa.core.privacy.claim import DPClaim
from hansa.export.model_card import model_card
from hansa.export.run_model import export
from hansa.learners import GradientBoosting
from hansa.privacy import PrivacyBudget
from hansa.privacy.claims import _account_clients
from hansa.privacy.data_versions import make_fingerprint
from hansa.privacy.lineage import Ancestor, compose, dump_lineage, load_lineage
from hansa.reporting.compare import compare
from hansa.search import tune
from hansa.unlearning import unlearn_party
from hansa.vertical import FeatureSelection, SecureBoost

CLIENT = DPClaim("client", "add/remove", "Gaussian", 1.0, 1e-5)
LOCAL = DPClaim("client", "replace-one", "local Gaussian", 1.0, 1e-5)
EXAMPLE = DPClaim("example", "add/remove", "DP-SGD", 1.0, 1e-5)
LABEL = DPClaim("label", "replace-one", "randomized response", 1.0, 0.0)
NEGATIVE = DPClaim("client", "add/remove", "Gaussian", -1.0, 1e-5)
PLAN = """
[protocol]
name = "fedavg"
rounds = 1
cohort = 3
[learner]
name = "softmax"
[data]
source = "sklearn:iris"
partition = "iid"
parties = 4
"""
BUDGET = '[privacy]\nepsilon = 2.0\nunit = "example"\n'


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_data(table=0, split=0):
    x = np.random.default_rng(table).normal(size=(120, 3)).astype(np.float32)
    return hs.data.arrays(x, (x[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=3, seed=split)


def train(name, private, start=None, data=None, **options):
    named = isinstance(start, str) and start.startswith("run:")
    plan = hs.Plan(
        hs.FedAvg(rounds=1, cohort=3),
        hs.learners.Softmax(batch_size=32),
        privacy=PrivacyBudget(2.0, unit="example") if private else None,
        inputs={"model": start} if named else {},
    )
    inputs = None if named or start is None else {"model": start}
    folder = name and f"runs/{name}"
    return hs.simulate(plan, data or make_data(), inputs=inputs, folder=folder, progress=False, **options)


def read_guarantee(folder):
    return hs.read_run(folder).statement.model_guarantees[0]


@pytest.mark.parametrize(
    ("own", "earlier", "epsilon"),
    [
        (CLIENT, CLIENT, 2), (LOCAL, CLIENT, 3), (EXAMPLE, CLIENT, 3), (EXAMPLE, LOCAL, 2), (LABEL, EXAMPLE, 3),
        (CLIENT, EXAMPLE, None), (CLIENT, LOCAL, None), (EXAMPLE, LABEL, None),
    ],
)  # fmt: skip
def test_ancestor_is_converted_or_voids(own, earlier, epsilon):
    guarantee = compose(own, [Ancestor("run a", "a", (earlier,), ("table",))], ["table"])
    assert guarantee.epsilon == epsilon and bool(guarantee.voided_by) == (epsilon is None)


def test_record_level_epsilon_composes_and_replaces_group_privacy():
    claim = DPClaim("client", "add/remove", "Gaussian", 1.0, 1e-5, replace_epsilon=2.5)
    ancestors = [Ancestor("run a", "a", (claim,))]
    assert compose(claim, ancestors, ()).replace_epsilon == 5.0
    assert compose(claim, [Ancestor("run a", "a", (CLIENT,))], ()).replace_epsilon is None
    guarantee = compose(EXAMPLE, ancestors, ())
    assert (guarantee.epsilon, guarantee.delta) == (3.5, 2e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("epsilon", "expected"),
    [
        (None, "no label-level DP guarantee (replace-one), because it derives from run selection"),
        (3.0, "epsilon 5 at delta 0, label-level, replace-one adjacency, composed with run selection"),
    ],
)
def test_feature_selection_voids_or_composes_with_label_dp(epsilon, expected):
    x = np.random.default_rng(0).normal(size=(60, 3))
    guest = hs.data.arrays(x[:, :1], (x[:, 1] > 0).astype(int), ids=np.arange(60))
    host = hs.data.arrays(x[:, 1:], None, ids=np.arange(60))
    data = {"guest": hs.data.Columns({"guest": guest}), "host": hs.data.Columns({"shop": host})}
    hs.simulate(hs.Plan(FeatureSelection(security_level="toy", label_epsilon=epsilon)), data, folder="runs/selection")
    plan = hs.Plan(
        SecureBoost(trees=GradientBoosting(rounds=1), label_epsilon=2.0, security_level="toy"),
        inputs={"columns": "run:selection"},
    )
    run = hs.simulate(plan, data)
    assert expected in run.summary()


def test_ancestor_without_total_epsilon_is_not_covered():
    unknown = DPClaim("example", "add/remove", "DP-SGD", None, 1e-5)
    guarantee = compose(EXAMPLE, [Ancestor("run a", "a", (unknown,), ("table",))], ["table"])
    assert guarantee.not_covered == ("run a (epsilon unknown)",)


@pytest.mark.slow
def test_chain_composes_in_summary_report_and_card():
    train("a", True, seed=0)
    train("b", True, "run:a", seed=0)
    shutil.rmtree("runs/a")
    run = train("c", True, "run:b", seed=0)
    text = "epsilon 6 at delta 3e-05, example-level, add/remove adjacency, composed with run a, run b"
    card = model_card(hs.read_run("runs/c"))
    for shown in (run.summary(), card, Path("runs/c/report.html").read_text(encoding="utf-8"), run.statement.guarantee):
        assert text in shown
    assert "derived from: run a, a rehearsal whose model is not private, epsilon 2" in card.partition("## Lineage")[2]


@pytest.mark.slow
@pytest.mark.parametrize("route", ["name", "file", "copy", "memory"])
def test_non_private_ancestor_on_same_data_voids(route):
    pilot = train("pilot", False)
    shutil.copy("runs/pilot/model.safetensors", "start.safetensors")
    start = {"name": "run:pilot", "file": "runs/pilot/model.safetensors", "copy": "start.safetensors", "memory": pilot}
    second = train("second", True, start[route], make_data(split=1))
    assert read_guarantee("runs/second").voided_by == ("run pilot",)
    third = train(None, True, second)
    assert "void: the model has no example-level DP guarantee" in third.summary()


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "voided"), [(40, True), (44, False)])
def test_run_on_arrays_recognizes_an_ancestor_that_read_them_lazily(rows, voided):
    torch = pytest.importorskip("torch")

    def load(rows):
        samples = torch.utils.data.StackDataset(torch.arange(2.0 * rows).view(-1, 2), torch.arange(rows) % 2)
        return hs.data.load(samples).partition(hs.data.IID(), parties=2)

    protocol, learner = hs.FedAvg(rounds=1, cohort=2), hs.learners.Torch(model=lambda: torch.nn.Linear(2, 2))
    pilot = hs.simulate(hs.Plan(protocol, learner), load(40).lazy, workers=1)
    private = hs.Plan(protocol, learner, privacy=PrivacyBudget(epsilon=2.0, unit="example"))
    second = hs.simulate(private, load(rows), inputs={"model": pilot}, workers=1)
    assert ("void: the model has no example-level DP guarantee" in second.summary()) == voided


@pytest.mark.slow
def test_other_data_and_unknown_files_are_not_covered():
    train("public", False, data=make_data(table=1))
    train("a", True, "run:public")
    guarantee = read_guarantee("runs/a")
    assert (guarantee.epsilon, guarantee.not_covered) == (2.0, ("run public (no such guarantee)",))
    assert not hs.read_run("runs/a").statement.fingerprints  # a hash of the rows would be an output without noise
    shutil.move("runs/public/model.safetensors", "start.safetensors")
    shutil.rmtree("runs")
    model_file.write(Path("foreign.safetensors"), model_file.read(Path("start.safetensors")))
    run = train("b", True, "foreign.safetensors")
    assert "not covered: the initial model file sha256:" in model_card(hs.read_run("runs/b"))
    assert "model_epsilon" not in run.metrics


@pytest.mark.slow
def test_exported_file_carries_its_lineage_without_any_run_folder():
    train("pilot", False)
    train("a", True, "run:pilot")
    export(hs.read_run("runs/a"), Path("start.safetensors"))
    shutil.rmtree("runs")
    run = train("b", True, "start.safetensors")
    assert read_guarantee("runs/b").voided_by == ("run pilot (as its model file records)",)
    assert (run.metrics["epsilon"], run.metrics["model_epsilon"]) == (2.0, float("inf"))


@pytest.mark.parametrize("text", ["", "[]", "{", '[{"name": 1}]', dump_lineage([Ancestor("a", "", (NEGATIVE,))])])
def test_invalid_lineage_is_an_unknown_origin(text):
    assert [ancestor.claims for ancestor in load_lineage(text, "sha256:0")] == [None]


@pytest.mark.slow
@pytest.mark.parametrize("rates", [(1.0, 1.0), (0.1, 0.2), (1.0, 0.1)])
def test_gaussian_runs_compose_as_in_dp_accounting(rates):
    import dp_accounting as dp

    claims, dp_events = [], []
    for z, q, rounds in zip((6.0, 4.0), rates, (20, 8), strict=True):
        release = events.GaussianEvent(z) if q == 1 else events.PoissonSampled(events.GaussianEvent(z), q)
        claims.append(_account_clients(events.SelfComposed(release, rounds), 1e-5, 1.0, rounds))
        dp_events.append(dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(q, dp.GaussianDpEvent(z)), rounds))
    expected = [
        dp.pld.PLDAccountant(relation, 1e-3).compose(dp.ComposedDpEvent(dp_events)).get_epsilon(1e-5)
        for relation in (dp.NeighboringRelation.ADD_OR_REMOVE_ONE, dp.NeighboringRelation.REPLACE_ONE)
    ]
    ancestors = load_lineage(dump_lineage([Ancestor("run a", "a", claims[1:])]), "sha256:0")
    guarantee = compose(claims[0], ancestors, ())
    assert [guarantee.epsilon, guarantee.replace_epsilon] == pytest.approx(expected, rel=1e-3)
    assert guarantee.delta == 1e-5 and guarantee.epsilon < claims[0].epsilon + claims[1].epsilon
    # A claim without a stored mechanism is added by basic composition.
    mixed = compose(claims[0], [*ancestors, Ancestor("run b", "b", (CLIENT,))], ())
    assert (mixed.epsilon, mixed.delta) == (guarantee.epsilon + 1.0, 2e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "release",
    [
        events.SkellamEvent(5.0, 1000),
        events.SkellamEvent(5.0, 1000, rdp_only=True),
        events.LocalDPEvent(events.GaussianEvent(9.0)),
    ],
)
def test_two_runs_cost_as_much_as_one_of_twice_the_rounds(release):
    half, whole = (_account_clients(events.SelfComposed(release, n), 1e-5, 1.0, n) for n in (10, 20))
    assert compose(half, [Ancestor("run a", "a", (half,))], ()).epsilon == pytest.approx(whole.epsilon, rel=1e-3)


@pytest.mark.slow
def test_search_and_comparison_add_up_label_epsilon():
    rows = list(enumerate(np.random.default_rng(0).normal(size=(60, 2))))
    Path("guest.csv").write_text("id,a,y\n" + "".join(f"{i},{a},{int(b > 0)}\n" for i, (a, b) in rows))
    Path("host.csv").write_text("id,b\n" + "".join(f"{i},{b}\n" for i, (_, b) in rows))
    Path("plan.toml").write_text(
        '[protocol]\nname = "split_learning"\nepochs = 1\nlabel_epsilon = 2.0\n'
        '[data.roles]\nguest = "csv:guest.csv?ids=id&target=y"\nhost = { shop = "csv:host.csv?ids=id" }\n'
        '[search]\ntrials = 3\nepsilon = 5.0\n[search.space]\n"protocol.batch_size" = [8, 16]\n'
    )
    result = tune(Path("plan.toml"), Path("runs/search"))
    total = "epsilon 4 at delta 0, label-level, replace-one adjacency"
    assert (len(result.trials), result.epsilon, result.privacy) == (2, 4.0, total)
    assert read_guarantee("runs/search/trial-1").epsilon == 4.0
    Path("final.toml").write_text(result.plan)
    hs.simulate("final.toml", folder="runs/final", progress=False)
    assert read_guarantee("runs/final").epsilon == 6.0
    assert f"all runs together: {total}" in compare(sorted(Path("runs/search").glob("trial-*"))).text()


@pytest.mark.slow
def test_run_of_0_2_is_read_from_its_prose():
    train("a", True)
    status = json.loads(Path("runs/a/status.json").read_text(encoding="utf-8"))
    old = ("method", "model", "disclosures", "protections", "threats", "settings")
    prose = "DP-SGD: epsilon 1.5 at most for each party, at delta 1e-05, when one example is added or removed"
    status["statement"] = {name: status["statement"][name] for name in old} | {"guarantee": prose}
    Path("runs/a/status.json").write_text(json.dumps(status), encoding="utf-8")
    train("b", True, "run:a")
    assert read_guarantee("runs/b").epsilon == 3.5


@pytest.mark.slow
def test_explain_reads_ancestors_from_run_folders():
    Path("plain.toml").write_text(PLAN)
    Path("next.toml").write_text(f'{PLAN}{BUDGET}[inputs]\nmodel = "run:pilot"')
    assert "not covered: run pilot (origin unknown)" in explanation(hs.Plan.load("next.toml")).text()
    hs.simulate("plain.toml", folder="runs/pilot-*", progress=False)
    assert explanation(hs.Plan.load("next.toml")).data()["model_guarantees"][0]["voided_by"] == ("run pilot-1",)


@pytest.mark.slow
def test_search_composes_in_its_trials_and_its_best_plan():
    space = '[search]\ntrials = 2\nepsilon = 4.0\n[search.space]\n"learner.batch_size" = [8, 16]\n'
    Path("plan.toml").write_text(PLAN + BUDGET + space)
    result = tune(Path("plan.toml"), Path("runs/search"))
    assert [read_guarantee(f"runs/search/trial-{n}").epsilon for n in (1, 2)] == [4.0, 4.0]
    assert result.privacy == "epsilon 4 at delta 2e-05, example-level, add/remove adjacency"
    with Path("runs/search/trial-1/model.safetensors").open("rb") as file:
        assert "search/trial-2" in model_file.read_lineage(file)
    assert hs.read_run("runs/search/trial-1").params.size == 15
    Path("final.toml").write_text(result.plan)
    hs.simulate("final.toml", folder="runs/final", seed=5, progress=False)
    assert read_guarantee("runs/final").epsilon == 6.0


@pytest.mark.slow
def test_unlearning_composes_with_the_original_run():
    Path("plan.toml").write_text(PLAN.replace("cohort = 3", "cohort = 4\nquorum = 0.5") + BUDGET)
    hs.simulate("plan.toml", folder="runs/all", progress=False)
    result = unlearn_party(Path("runs/all"), "client-1", out=Path("runs/without"))
    assert read_guarantee("runs/without").epsilon == 4.0 and "composed with run all" in result.run.summary()


@pytest.mark.parametrize(("dataset", "is_void"), [("dataset:hearts", True), ("dataset:lungs", False)])
def test_equal_version_labels_do_not_make_two_datasets_one(dataset, is_void):
    label = make_fingerprint("north", "March export")
    pilot = Ancestor("run pilot", "1", (), (dataset, label))
    assert bool(compose(CLIENT, [pilot], ("dataset:hearts", label)).voided_by) == is_void
