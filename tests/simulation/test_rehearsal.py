"""A rehearsal follows a node's rules, and ends by naming what nodes would refuse, withhold or change."""

import pickle
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Cox, PerSite, Regression, Statistics, Study
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.deployment.offline_node import OfflineNode
from hansa.errors import ConfigError, ResumeError
from hansa.learners import Softmax
from hansa.testing import laws
from tests.simulation.site_tables import make_tables

SECURE = hs.clip(1.0) | hs.secure_sum()
STUDY = Study(
    {
        "cox": Cox(formula="age", time="days", event="died", grid=tuple(range(100))),
        "model": Regression(formula="died ~ age + C(grade)", family="logistic"),
    }
)
PLAN_FILE = """
protocol = { name = "analysis", query = { name = "statistics", columns = ["age"] } }
data.source = "csv:*.csv"
"""


def ask(query, *, node="", west=60, tables=None, **settings):
    plan = hs.Plan(Analysis(query=query), aggregation=SECURE, **settings)
    return hs.simulate(plan, hs.data.load(tables or make_tables(west)), node=node)


def make_training(**settings):
    return hs.Plan(hs.FedAvg(rounds=2, cohort=3), Softmax(), target="died", **settings)


def write_node(folder, policy=""):
    (folder / "node.toml").write_text(f'[policy]\nprotocols = ["stable"]\nlearners = ["stable"]\n{policy}\n')
    return folder / "node.toml"


def write_plan(folder):
    for site, table in make_tables().items():
        table.to_csv(folder / f"{site}.csv", index=False)
    (folder / "plan.toml").write_text(PLAN_FILE)


def run_python(folder, *arguments):
    process = subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return process


def find_line(run, *words):
    (line,) = [line for line in run.rehearsal if all(word in line for word in words)]
    return line


def test_default_checker_is_that_of_a_node_that_joins(tmp_path):
    assert OfflineNode(make_training(), None).checker == NEW_NODE_CHECKER
    assert OfflineNode(make_training(), write_node(tmp_path)).checker == NEW_NODE_CHECKER


def test_plan_without_obstacles_gets_one_line():
    run = ask(Statistics(("age",)))

    assert run.rehearsal == ("rehearsal: new nodes would admit this plan",)
    assert run.rehearsal[0] in run.summary() and run.rehearsal[0] in run._repr_html_()
    assert pickle.loads(pickle.dumps(run.rehearsed)) == run.rehearsal


@pytest.mark.slow
def test_study_names_what_is_rounded_and_merged(tmp_path):
    # With one grade missing, the two models differ by one person, so nodes round the one that lacks her.
    tables = make_tables()
    tables["north"]["grade"] = tables["north"]["grade"].replace(3, np.nan)

    for run in (ask(STUDY, tables=tables), ask(STUDY, tables=tables, node=write_node(tmp_path))):
        assert run.results["server"].tables["model"].kind == "regression"
        assert find_line(run, "changed: model", "rounded") and find_line(run, "changed: cox", "grid")


@pytest.mark.slow
def test_study_names_the_model_that_a_rare_level_withholds():
    run = ask(STUDY)

    assert run.results["server"].tables["model"].kind == "withheld"
    assert find_line(run, "withheld: model", "'grade'", "rare_terms")


@pytest.mark.slow
def test_output_per_site_is_an_obstacle_or_costs_one_analysis():
    ages = Statistics(("age",))
    alone = ask(PerSite(ages)).raise_if_failed()
    assert find_line(alone, "refused:", "per_site_output")

    study = ask(Study({"all": ages, "each": PerSite(ages)})).raise_if_failed()
    assert "admit" in study.rehearsal[0] and find_line(study, "withheld: each", "per_site_output")


@pytest.mark.slow
def test_law_of_the_network_applies_the_same_rules():
    plan = hs.Plan(Analysis(query=STUDY.analyses["cox"]), aggregation=SECURE)
    table = hs.data.load(make_tables())

    laws.runs_over_a_network(plan, table.partition(hs.data.ByColumn(table.party)))


def test_small_site_is_mentioned():
    run = ask(Regression(formula="age ~ died + site"), west=4).raise_if_failed()

    assert find_line(run, "1 of 3 sites is missing")


def test_cohort_that_leaves_out_one_person_raises_no_warning():
    run = ask(Statistics(("days",)), cohort={"younger": "age < 99"})

    assert run.rehearsal and not any("warned" in line for line in run.rehearsal)


@pytest.mark.slow
def test_obstacles_are_all_named_and_do_not_stop_training(tmp_path):
    node = write_node(tmp_path, 'max_rounds = 1\nrequire_stages = ["secure_sum"]\nmin_rows = 30')
    plan = make_training(aggregation=hs.mean(), cohort={"adults": "age >= 18"})
    run = hs.simulate(plan, hs.data.load(make_tables(west=20)), node=node)

    assert "refuse" in run.rehearsal[0]
    assert find_line(run, "refused: [policy] max_rounds") and find_line(run, "refused: [policy] require_stages")
    assert find_line(run, "refused: at west", "min_rows") and find_line(run, "changed:", "metrics")


@pytest.mark.slow
def test_levels_are_named_by_the_given_threshold(tmp_path):
    tables = {site: table.assign(ward=["icu"] * 8 + ["day"] * 52) for site, table in make_tables().items()}
    usual, strict = (
        hs.simulate(make_training(), hs.data.load(tables), node=node)
        for node in ("", write_node(tmp_path, "min_rows = 10"))
    )

    assert "ward" not in " ".join(usual.rehearsal)
    assert find_line(strict, "ward", "codebook")


def test_quorum_that_the_hub_raises_is_no_obstacle(tmp_path):
    # Its default quorum is half of a sampled cohort. A secure sum would wait for both sites by itself.
    plan = hs.Plan(hs.Ditto(rounds=1, cohort=2), Softmax(), hs.mean(), target="died")
    run = hs.simulate(plan, hs.data.load(make_tables()), node=write_node(tmp_path, "allow_open_sums = true"))

    assert "admit" in run.rehearsal[0] and find_line(run, "hub", "quorum")


def test_research_run_has_no_rules_and_no_remark():
    pooled = hs.data.load(pd.concat(make_tables().values()), target="died")
    run = hs.simulate(make_training(), pooled.partition(hs.data.IID(), parties=10))

    assert run.checker is None and run.rehearsal == ()


def test_arrays_are_no_tables_of_sites():
    data = hs.data.from_parties({name: (np.eye(20), np.arange(20) % 2) for name in "abc"})
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), Softmax()), data)

    assert run.checker is None and run.rehearsal == ()


def test_rule_for_the_protocol_applies(tmp_path):
    rule = '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["{}"]\nprotocols = ["{}"]\nmin_rows = {}\n'
    node = write_node(tmp_path, rule.format("a", "fedavg", 7) + rule.format("b", "analysis", 9))

    assert ask(Statistics(("age",)), node=node).checker.min_rows == 9


def test_missing_or_invalid_file_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match=r"absent\.toml"):
        ask(STUDY, node=tmp_path / "absent.toml")
    with pytest.raises(ConfigError, match=r"line 4.*min_row"):
        ask(STUDY, node=write_node(tmp_path, "min_row = 3"))


@pytest.mark.slow
def test_run_resumes_only_under_its_rules(tmp_path):
    arguments = {"plan": make_training(), "data": hs.data.load(make_tables()), "folder": tmp_path / "run"}
    hs.simulate(**arguments, node=write_node(tmp_path))
    hs.simulate(**arguments, node=write_node(tmp_path), resume=True)

    with pytest.raises(ResumeError, match="min_rows"):
        hs.simulate(**arguments, node=write_node(tmp_path, "min_rows = 6"), resume=True)


@pytest.mark.slow
def test_commands_end_with_the_verdict(
    tmp_path,
):
    write_plan(tmp_path)
    write_node(tmp_path, "min_parties = 4")

    assert "would admit" in run_python(tmp_path, "-m", "hansa", "analyze", "plan.toml").stderr
    simulated = run_python(tmp_path, "-m", "hansa", "simulate", "plan.toml", "--node", "node.toml")
    assert "refused: [policy] min_parties = 4" in simulated.stdout


@pytest.mark.slow
def test_rehearsal_works_without_the_extra_site(tmp_path):
    write_plan(tmp_path)
    script = """
import sys
sys.modules.update(dict.fromkeys("grpc h11 prometheus_client requests urllib3 pyrage websockets uvicorn cbor2".split()))
import hansa as hs
run = hs.simulate("plan.toml").raise_if_failed()
assert run.checker.checks_training and "hansa.deployment" not in sys.modules
print(run.summary())
"""
    assert "would admit" in run_python(tmp_path, "-c", script).stdout


def make_numbered_tables(columns=3):
    rng = np.random.default_rng(0)
    tables = {site: pd.DataFrame(rng.normal(50, 5, (80, columns))).rename(columns=str) for site in ("a", "b", "c")}
    return {site: table.assign(died=(table["0"] > 50).astype(int)) for site, table in tables.items()}


def test_sites_whose_columns_are_only_numbered_train_the_model_of_named_columns():
    tables = make_numbered_tables()
    named = {site: table.rename(columns={"0": "x", "1": "y", "2": "z"}) for site, table in tables.items()}
    plan = make_training(preparation={"split_key": "none"})

    run = hs.simulate(plan, hs.data.load(tables))
    expected = hs.simulate(plan, hs.data.load(named))

    np.testing.assert_allclose(run.params.flat, expected.params.flat)
    assert run.predict(tables["a"]) == expected.predict(named["a"])


def test_sites_whose_columns_are_only_numbered_need_the_same_ones():
    tables = make_numbered_tables() | {"c": make_numbered_tables(columns=4)["c"]}
    data = hs.data.from_parties({site: hs.data.load(table) for site, table in tables.items()})

    with pytest.raises(hs.errors.DataError, match="'a' and 'c' have other columns"):
        hs.simulate(make_training(), data)
