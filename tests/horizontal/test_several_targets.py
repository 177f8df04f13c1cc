"""A plan with ``targets`` trains one logistic output for each finding, in a simulation and on nodes."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.core.examples import UNKNOWN_LABEL
from hansa.deployment.machine.granting import _parse_binding
from hansa.deployment.wire.definitions import summarize_study
from hansa.errors import DataError, PlanError
from hansa.simulation.plan_data import load_data
from hansa.starter.head import format_head
from tests.data.embedded_sites import SITES, install_backbones, write_site
from tests.deployment.approved_runs import POLICY
from tests.deployment.federation import drive
from tests.deployment.reviewed_runs import approve, require_completion, submit
from tests.deployment.table_sites import fetch_run, start_sites

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

TARGETS = ["Mass", "Edema", "Effusion", "Hernia"]
VARIABLES = """
[variables]
Edema = "NULLIF(COALESCE(Edema, 0), -1)"
Effusion = '''CONTAINS('|' || findings || '|', '|Effusion|')'''
"""
LINEAR = 'protocol = { name = "fedavg", rounds = 3 }\nlearner.name = "linear"'
PRIVACY = '[privacy]\nepsilon = 8\nunit = "example"'


@pytest.fixture(autouse=True)
def sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()
    for seed, site in enumerate(SITES):
        make_table(seed, 600 - 100 * seed).to_csv(f"sites/{site}.csv", index=False)


def make_table(seed, rows):
    """Return findings as yes and no, as CheXpert writes them, and in one cell. Hernia is rare."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(rows, 3))
    has = rng.random((rows, 3)) < 1 / (1 + np.exp(1 - 2 * x))
    return pd.DataFrame(x, columns=["a", "b", "c"]).assign(
        Mass=np.where(has[:, 0], "yes", "no"),
        Edema=np.where(rng.random(rows) < 0.1, -1.0, np.where(has[:, 1], 1.0, rng.choice([0.0, np.nan], rows))),
        findings=np.where(has[:, 2], rng.choice(["Effusion", "Nodule|Effusion"], rows), "No Effusion"),
        Hernia=(np.arange(rows) < 5).astype(int),
    )


def make_plan(*parts, method=LINEAR, variables=VARIABLES):
    top = [f"targets = {TARGETS}", 'data.source = "sites/*.csv"']
    return hs.plan.parse("\n".join([*top, *parts, method, variables]), {})[0]


def make_head(*, private):
    head = format_head([600, 500, 400], classes=2, embeddings=0, columns=3, private=private, targets=len(TARGETS))
    return make_plan('features = ["a", "b", "c"]', method=head + PRIVACY if private else head)


@pytest.mark.slow
def test_head_equals_one_vs_rest_regressions():
    plan = make_head(private=False)
    run = hs.simulate(plan)
    data = load_data(plan)
    x = np.concatenate([data.shard(site).train.x for site in range(3)])
    y = np.concatenate([data.shard(site).train.y for site in range(3)])

    probabilities = run.artifact().predict_proba(pd.DataFrame(x, columns=["a", "b", "c"]))
    scaled = x / x.std(axis=0)
    for name, labels in zip(TARGETS, y.T, strict=True):
        is_known = labels >= 0
        expected = LogisticRegression(alpha=run.metrics["chosen_l2"] * len(x)).fit(scaled[is_known], labels[is_known])
        np.testing.assert_allclose(probabilities[name], expected.predict_proba(scaled)[:, 1], atol=0.02)

    assert "Target 'Edema': AUC" in run.summary()


@pytest.mark.slow
@pytest.mark.parametrize("private", [False, True])
def test_nodes_train_and_hide_a_rare_finding(tmp_path, private):
    bindings = {site: _parse_binding(f"rows=sites/{site}.csv")[1] for site in SITES}
    plan = make_plan(method=f"{LINEAR}\n[[aggregation]]\nname = 'secure_sum'\n{PRIVACY if private else ''}")

    async def scenario():
        async with start_sites(tmp_path, bindings, policy=POLICY) as fed:
            run = await submit(fed, plan)
            await approve(fed, run)
            await require_completion(fed, run)
            await fetch_run(fed, run, tmp_path / "fetched")

    drive(scenario())
    report = Path("fetched/report.html").read_text().replace("&#39;", "'")
    if private:  # the noise decides which findings have an AUC
        assert all(f"'{name}'" in report for name in TARGETS)
    else:
        assert "Target 'Effusion': AUC" in report
        assert "No AUC for 'Hernia', so the mean leaves that out: fewer than" in report

    new = make_table(9, 300)
    probabilities = hs.read_model("fetched/model.safetensors").predict_proba(new[["a", "b", "c"]])
    assert list(probabilities) == TARGETS
    assert roc_auc_score(new.findings.str.contains("^(?:.*[|])?Effusion"), probabilities["Effusion"]) > 0.8


@pytest.mark.slow
@pytest.mark.parametrize("private", [False, True])
def test_images_alone_predict_the_findings(tmp_path, monkeypatch, private):
    install_backbones(tmp_path, monkeypatch)
    for site in SITES:
        table = write_site(site, 200)
        table.assign(dark=table.label == "dark", old=table.age > 50).to_csv(f"sites/{site}.csv", index=False)

    head = format_head([200] * 3, classes=2, embeddings=1, columns=0, private=private, targets=2)
    top = 'targets = ["dark", "old"]\nfeatures = ["path"]\ndata.source = "sites/*.csv"'
    text = f'{top}\nembeddings.path = "hf:eye"\n{head}{PRIVACY if private else ""}'
    run = hs.simulate(hs.plan.parse(text, {})[0])

    new = write_site("east", root="new")
    assert roc_auc_score(new.label == "dark", run.artifact().predict_proba("new/east.csv")["dark"]) > 0.95


def test_cells_are_read_by_the_stated_rule_and_are_no_features():
    data = load_data(make_plan())
    assert data.features == ("a", "b", "c")

    shard = data.shard(0)
    y = np.concatenate([shard.train.y, shard.test.y])
    table = pd.read_csv("sites/north.csv")
    positives = [table.Mass == "yes", table.Edema == 1, table.findings != "No Effusion", table.Hernia]
    assert (y == 1).sum(axis=0).tolist() == [column.sum() for column in positives]
    assert (y < 0).sum(axis=0).tolist() == [0, (table.Edema == -1).sum(), 0, 0]


def test_an_uncertain_label_needs_a_definition():
    with pytest.raises(DataError, match=r"'Edema' holds -1 .*NULLIF"):
        load_data(make_plan(variables=VARIABLES.replace('"NULLIF(COALESCE(Edema, 0), -1)"', '"Edema"')))


@pytest.mark.slow
@pytest.mark.parametrize("cohort", ["", "cohort.nobody = 'a > 99'"])
def test_no_row_causes_an_error_under_dp(cohort):
    variables = VARIABLES.replace('"NULLIF(COALESCE(Edema, 0), -1)"', '"Edema"')
    data = load_data(make_plan(cohort, method=f"{LINEAR}\n{PRIVACY}", variables=variables).for_parties(3))
    assert set(np.unique(data.shard(0).train.y)) == ({0} if cohort else {UNKNOWN_LABEL, 0, 1})


def test_a_node_reviews_each_target():
    plan = make_plan()
    definitions = summarize_study(plan.study)
    assert set(definitions.columns) == {"Mass", "Edema", "findings", "Hernia"}
    assert "targets: Mass, Edema, Effusion, Hernia" in definitions.list_lines()


@pytest.mark.parametrize(
    ("setting", "method", "error"),
    [
        ('features = ["a", "mass"]', LINEAR, "gives the target 'Mass' away"),
        ('features = ["a", "findings"]', LINEAR, "gives the target 'Effusion' away"),
        ('preparation.task = "regression"', LINEAR, "task does not apply"),
        ("", 'protocol.name = "boosting"\nlearner.name = "boosted_trees"', 'use the learner "linear"'),
        ("", LINEAR.replace("linear", "softmax"), 'use the learner "linear"'),
        ("", LINEAR.replace("fedavg", "fedlc"), "several targets.*use FedAvg"),
    ],
)
def test_a_plan_that_cannot_train_them_is_refused(setting, method, error):
    with pytest.raises(PlanError, match=error):
        make_plan(setting, method=method).for_parties(3)
