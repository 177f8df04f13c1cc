"""The manual's tables of what leaves a site agree with what simulated sites and real nodes send."""

import contextlib
import re
import tomllib
import warnings
from functools import cache

import numpy as np
import pytest
from msgspec import UNSET, structs

import hansa as hs
from hansa.config import registry
from hansa.config.stability import load_evidence
from hansa.core.message import encode
from hansa.core.protocol import Withdraw
from hansa.core.tensor import Tensor
from hansa.deployment.wire import packets
from hansa.deployment.wire.catalogue import Catalogue
from hansa.learners.evaluation.site_evaluation import SiteEvaluation
from hansa.vertical import MPCRegression
from hansa.vertical.linear.point_scale import PointSettings
from tests.deployment.federation import drive
from tests.docs import outflow, planted_sites
from tests.docs.outflow_tables import (
    PAGE,
    find_false_claims,
    find_undeclared_values,
    find_unlisted,
    list_declared,
    list_fields,
    list_rows,
    parse_tables,
)
from tests.docs.planted_sites import LAYOUTS, find_planted, walk, write_tables
from tests.docs.stable_jobs import PREDICTIONS, VARIANTS_OF_FEDAVG, list_requests, make_plan

TEXT = PAGE.read_text(encoding="utf-8")
TABLES = parse_tables(TEXT)
ALL_ROWS = [row for table in TABLES.values() for row in table.rows]
METRIC_NAMES = {*registry.BUILT_IN["metrics"], "loss", "steps", *re.findall(r"`(\w+)`", TEXT)}
"""The keys that the jobs' mappings of metrics may have: the metrics themselves, and what the page names."""
JOBS_BY_TABLE = {
    "boosted-trees": ("starter", "open-proposals", "open-trees", "bagging"),
    "private-trees": ("private-trees",),
    "averaged-models": (
        "fedavg",
        "open-fedavg",
        "sampled",
        "penalties",
        "regression",
        "two-servers",
        "hierarchical",
        *VARIANTS_OF_FEDAVG,
    ),
    "private-averaged-models": ("private-starter", "private-fedavg"),
    "scripts-drivers-and-flower-apps": ("script", "driver"),
    "gossip": ("gossip",),
    "queries-and-studies": ("study", "open-query", "private-query"),
    "evaluation-of-a-finished-model": ("evaluation", "open-evaluation", "cross-site"),
    "vertical-alignment": ("psi", "unbalanced_psi"),
    "vertical-correlation": ("joint_correlation",),
    "vertical-trees": ("secureboost",),
    "vertical-regression": ("mpc_regression", "weighted-mpc-sgd"),
    "vertical-transfer": ("transfer_learning",),
    "vertical-prediction": PREDICTIONS,
}
TABLE_BY_JOB = {job: anchor for anchor, jobs in JOBS_BY_TABLE.items() for job in jobs}
STABLE = {name for evidence in load_evidence()["protocols"] if evidence.maturity == "stable" for name in evidence.names}
FLOWER = hs.Plan(hs.driver.FlowerServer(app="project.server:app"), hs.learners.Flower(app="project.client:app"))
"""It needs a whole app to run, so only its declarations are checked."""

NEIGHBOUR = "neighbour"
"""The tables of visits, with another rare diagnosis for the planted patient."""
NODE_JOBS = ("starter", "private-starter", "study", "secureboost", "mpc_regression")
NODE_RUNS = [(job, data) for job in NODE_JOBS for data in (*LAYOUTS, NEIGHBOUR)]
SITE_FEATURE = ("site-feature", "sites")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("what-leaves")
    for layout in LAYOUTS:
        write_tables(folder / layout, layout)
    write_tables(folder / NEIGHBOUR, "visits", planted_sites.OTHER_RARE_LEVEL)
    return folder


@pytest.fixture(scope="module")
def on_nodes(folder):
    """The end and the messages of each run of one federation."""
    with warnings.catch_warnings(action="ignore"):  # they are for the owners, and quote the planted patient
        plans = {}
        for job, data in (*NODE_RUNS, SITE_FEATURE):
            with contextlib.chdir(folder / data):
                plans[job, data] = make_plan(job)

        folders = {data: folder / data for _, data in plans}
        return drive(outflow.run_on_nodes(folder / "homes", folders, plans), patience=600.0)


@cache
def simulate(folder, job):
    with contextlib.chdir(folder), warnings.catch_warnings(action="ignore"):
        inputs = {"model": simulate(folder, "secureboost")[0]} if job in PREDICTIONS else None
        return outflow.simulate(make_plan(job), inputs=inputs, asked=list_requests(job))


def select_outgoing(recorded):
    return [sent for sent in recorded if sent.receiver != "node"]


def select_messages(recorded, kind):
    return [sent.message for sent in recorded if isinstance(sent.message, kind)]


def find_traces(messages):
    return {f"{type(message).__name__} has her {trace}" for message in messages for trace in find_planted(message)}


def find_undocumented(rows, plan):
    """Return what a plan lets a site send, although no row has it."""
    return {
        (kind, role)
        for kind, role in list_declared(plan)
        if not any(kind in row.classes and row.is_read_by(role) for row in rows)
    }


def list_documented_fields(rows):
    return {(kind, field) for row in rows for kind, fields in row.classes.items() for field in fields}


def test_every_stable_protocol_has_a_table():
    assert not STABLE - {name for anchor in JOBS_BY_TABLE for name in TABLES[anchor].protocols}
    assert not find_undocumented(list_rows(TABLES, "scripts-drivers-and-flower-apps"), FLOWER)


def test_every_control_message_and_field_has_a_row():
    rows = TABLES["every-job"].rows
    current = {kind.__name__ for kind in (*packets.TO_HUB, *packets.IN_RUN)}

    assert not current - {kind for row in rows for kind in row.classes}
    assert list_documented_fields(rows) == list_fields(packets.Answer) | list_fields(Catalogue)


@pytest.mark.slow
@pytest.mark.essential(cover=[lambda job: TABLE_BY_JOB[job]])
@pytest.mark.grid(cover=["job", lambda job, layout: (TABLE_BY_JOB[job], layout)])
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("job", TABLE_BY_JOB)
def test_simulated_sites_send_only_what_the_table_lists(folder, job, layout):
    run, by_sites, by_servers = simulate(folder / layout, job)
    rows = list_rows(TABLES, TABLE_BY_JOB[job])

    assert by_sites
    assert get_protocol_name(run.plan) in TABLES[TABLE_BY_JOB[job]].protocols
    assert not find_unlisted(rows, by_sites, is_secure=run.plan.aggregation.is_secure)
    assert not find_undocumented(rows, run.plan)
    assert not find_undeclared_values(ALL_ROWS, by_sites, METRIC_NAMES)

    # Masks hide her from this search, but not from what the server makes of the sums.
    assert not find_traces([*(sent.message for sent in by_sites), *by_servers, run.results.get("server")])


def get_protocol_name(plan):
    return tomllib.loads(plan.to_toml())["protocol"]["name"]


@pytest.mark.slow
@pytest.mark.parametrize(("job", "data"), [(job, layout) for job in NODE_JOBS for layout in LAYOUTS])
def test_nodes_send_only_what_the_table_lists(on_nodes, job, data):
    view, recorded = on_nodes[job, data]

    assert view.status == "completed", view.cause
    assert not find_unlisted(list_rows(TABLES, TABLE_BY_JOB[job]), select_outgoing(recorded), is_secure=True)
    assert not find_undeclared_values(ALL_ROWS, select_outgoing(recorded), METRIC_NAMES)
    assert not find_traces(sent.message for sent in recorded)


@pytest.mark.slow
@pytest.mark.parametrize("job", NODE_JOBS)
def test_no_digest_depends_on_the_rare_level(on_nodes, job):
    """Comparing neighbouring tables finds a digest however it is computed. Only the keyed data version and noise may differ."""

    def remove_survey(schema):
        return schema and structs.replace(schema, survey=UNSET)

    def list_acceptances(data):
        answers = select_messages(on_nodes[job, data][1], packets.Answer)
        accepted = [answer for answer in answers if answer.verdict == "accepted"]
        return {
            repr(structs.replace(each, run="", data_version="", schema=remove_survey(each.schema))) for each in accepted
        }

    assert list_acceptances("visits")
    assert list_acceptances("visits") == list_acceptances(NEIGHBOUR)


@pytest.mark.slow
def test_the_catalogue_names_only_frequent_levels(on_nodes):
    catalogues = select_messages(on_nodes[NODE_RUNS[0]][1], Catalogue)
    levels = {value for path, value in walk(catalogues) if "ColumnEntry.categories" in path and isinstance(value, str)}

    assert levels == {*planted_sites.DIAGNOSES, "no", "yes"}


@pytest.mark.slow
def test_a_feature_that_names_the_site_leaves_only_in_the_acceptance(on_nodes):
    view, recorded = on_nodes[SITE_FEATURE]
    answers = select_messages(recorded, packets.Answer)

    assert view.status == "failed"
    assert any(value in planted_sites.SITES for path, value in walk(answers) if "Constants.values" in path)
    assert not find_unlisted(TABLES["every-job"].rows, select_outgoing(recorded), is_secure=True)


@pytest.mark.slow
def test_the_hub_passes_on_only_the_fields_that_sites_may_read(on_nodes):
    starts = [start for _, recorded in on_nodes.values() for start in select_messages(recorded, packets.Start)]
    passed_on = {tuple(path[-1].split(".")) for path, value in walk(starts) if len(path) > 1 and value}
    readable = list_documented_fields(row for row in TABLES["every-job"].rows if row.is_read_by("sites"))

    assert ("Vocabulary", "names") in passed_on
    assert not passed_on - readable


@pytest.mark.slow
def test_every_row_names_true_senders_and_readers(folder, on_nodes):
    simulations = [simulate(folder / "visits", job) for job in TABLE_BY_JOB]
    starter = MPCRegression(
        encryption="112-bit", oblivious_transfer=True, bands=8, ridge=1.0, scorecard=PointSettings()
    )
    plans = [FLOWER, hs.Plan(starter), *(run.plan for run, _, _ in simulations)]
    messages = [sent for _, by_sites, _ in simulations for sent in by_sites]
    messages += [sent for _, recorded in on_nodes.values() for sent in select_outgoing(recorded)]

    assert set(map(get_protocol_name, plans)) == STABLE
    assert not find_false_claims(ALL_ROWS, messages, set().union(*map(list_declared, plans)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("true", "false"),
    [
        ("`SessionKey`, ", ""),
        ("secure_scores:_contribute", "secure_scores:send_scores"),
        ("secure_scores:_contribute`", "secure_scores:_contribute`, `horizontal.engine.client:gone`"),
        ("secure_scores:_contribute`", "secure_scores:_contribute`, `horizontal.engine.client_evaluation:evaluate`"),
        ("has_competing)` | server |", "has_competing)` | server, as a sum |"),
        ("has_competing)` | server |", "has_competing)` | sites |"),
        ("has_competing)` | server |", "has_competing)` | server, sites |"),
    ],
    ids=["no row", "other sender", "unknown function", "idle function", "not masked", "other reader", "extra reader"],
)
def test_a_false_table_is_noticed(folder, true, false):
    run, by_sites, _ = simulate(folder / "patients", "starter")

    def list_faults(text):
        tables = parse_tables(text)
        unlisted = find_unlisted(list_rows(tables, "boosted-trees"), by_sites, is_secure=True)
        return unlisted | find_false_claims(tables["test-metrics"].rows, by_sites, list_declared(run.plan))

    assert not list_faults(TEXT)
    assert list_faults(TEXT.replace(true, false))


@pytest.mark.slow
def test_a_query_on_visits_without_a_person_names_the_rare_level(folder):
    """The manual states this as a known limit."""
    run, _, _ = simulate(folder / "visits", "study-without-person")

    assert find_planted(run.results["server"]) == {"rare level"}


def test_an_undeclared_field_or_key_is_noticed():
    def find(text, metrics):
        rows = [row for table in parse_tables(text).values() for row in table.rows]
        return find_undeclared_values(rows, [(SiteEvaluation(1, metrics, 40), "server", ())], METRIC_NAMES)

    assert not find(TEXT, {"accuracy": 0.5})
    assert find(TEXT, {"notice:left_out:1": 1.0}) == {"SiteEvaluation.metrics['notice:left_out:1']"}
    assert find(TEXT.replace("cells, outliers)", "cells)"), {}) == {"SiteEvaluation.outliers"}


def test_a_leak_is_noticed():
    assert find_planted(Withdraw(1, f"cannot read {planted_sites.NAME}")) == {"name"}
    assert find_planted(encode(Withdraw(1, planted_sites.RARE_LEVEL.lower()))) == {"rare level"}
    assert find_planted({"maximum": Tensor(np.float32([1, planted_sites.EXTREME_VALUE]))}) == {"extreme value"}
