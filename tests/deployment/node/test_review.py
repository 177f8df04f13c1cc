"""The review of a pending run, checked against what the approved run then does."""

from __future__ import annotations

import asyncio
import math
import re
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec.structs import replace as replace_struct

pytest.importorskip("grpc")

from hansa import clip, mean, secure_sum
from hansa.deployment.audit_log.activity import LogIndex
from hansa.deployment.audit_log.reader import records
from hansa.deployment.guard.run_facts import BudgetFacts, DataFacts, RoleFacts, RunFacts
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.node import owner_socket
from hansa.deployment.node.review import flows
from hansa.deployment.node.review.guarantee import describe_cost, describe_guarantee
from hansa.deployment.node.review.sections import _describe_scored_models, compare_plans, list_plan_lines, review_run
from hansa.deployment.process.logs import Log
from hansa.deployment.wire.api import RolePlacement
from hansa.deployment.worker.data.binding import Binding
from hansa.privacy.statement import statement
from tests.deployment.federation import ANYTHING, Federation, drive, federation, iris
from tests.deployment.node.reviews import ANALYSIS, FEDAVG, MEAN, NO_RISKS, SECURE, flatten, make_facts, parse
from tests.horizontal.engine.extra_tensors import EXTRAS, make_plan

PRIVACY = '[privacy]\nunit = "example"\nepsilon = {}\ndelta = 1e-5\n'
CODEBOOK = "[codebook]\nage = { range = [30, 150] }\nldl = { range = [0, 10] }\n"
NOISY_ANALYSIS = ANALYSIS.replace(" }", ", low = [20.0], high = [90.0] }") + "record_level_dp = { epsilon = 1.0 }\n"
SECUREBOOST = '[protocol]\nname = "secureboost"\ntrees = { rounds = 1, max_depth = 1, max_bins = 4 }\n'
GOSSIP = '[protocol]\nname = "d_psgd"\nrounds = 1\n[learner]\nname = "softmax"\n'
VERTICAL = {"guest": RolePlacement(("node-1",), "labels"), "host": RolePlacement(("node-0",), "columns")}


@pytest.mark.parametrize(
    ("text", "tone"),
    [
        (FEDAVG + MEAN, "bad"),
        (GOSSIP, "bad"),
        (ANALYSIS + MEAN, "bad"),
        (FEDAVG, "open"),
        (ANALYSIS, "open"),
        (FEDAVG + SECURE, "open"),
        (ANALYSIS + SECURE, "open"),
        (SECUREBOOST, "open"),
        (SECUREBOOST + "label_epsilon = 2.0\n", "open"),
        (FEDAVG + PRIVACY.format(1.0), "good"),
        (FEDAVG + PRIVACY.format(50.0), "open"),
    ],
)
def test_only_moderate_dp_is_good_and_the_threat_model_is_stated(tmp_path: Path, text: str, tone: str) -> None:
    declared = statement(parse(tmp_path, text))
    section = describe_guarantee(declared, make_facts())
    assert section.tone == tone and ("no differential privacy" in section.lead) == (not declared.dp)
    assert declared.threats[0] in flatten(section) and "that of the threat model" not in flatten(section, True)


@pytest.mark.parametrize(("text", "is_exact"), [(ANALYSIS, True), (NOISY_ANALYSIS, False)])
def test_only_an_exact_query_has_the_caveats_of_exact_answers(tmp_path: Path, text: str, is_exact: bool) -> None:
    shown = flatten(describe_guarantee(statement(parse(tmp_path, text + SECURE)), make_facts()))

    assert "Semi-honest parties" in shown
    assert ("differencing attacks" in shown) == is_exact
    assert ("pooled number of rows" in shown) == is_exact


def test_remaining_budget_names_runs_that_it_does_not_count() -> None:
    counted = describe_cost(BudgetFacts(1.5, 3.0, 4.5, 5.0, "", 0), "hearts")
    assert "0.5 then remains" in counted.lead and "without" not in flatten(counted)
    gap = describe_cost(BudgetFacts(1.5, 3.0, 4.5, 5.0, "", 2), "hearts")
    assert "not counted" in gap.lead and "2 earlier runs used hearts without a privacy budget" in flatten(gap)


@pytest.mark.parametrize(
    ("text", "rows", "people", "size"),
    [
        (NOISY_ANALYSIS, 9, 0, "9 rows"),
        (NOISY_ANALYSIS, 30, 1, "1 person"),
        (FEDAVG + PRIVACY.format(1.0), 2, 2, "2 people"),
        (NOISY_ANALYSIS, 10, 10, ""),
        (NOISY_ANALYSIS, None, 0, ""),
        (ANALYSIS, 2, 2, ""),
    ],
)
def test_owner_is_warned_if_noise_admits_fewer_rows_than_min_rows(
    tmp_path: Path, text: str, rows: int | None, people: int, size: str
) -> None:
    data = DataFacts("csv:table.csv", "", rows, (), 0, {}, people=people)
    section = describe_guarantee(statement(parse(tmp_path, text)), make_facts(data, min_rows=10))

    warnings = [item.text for item in section.items if item.label == "Below min_rows" and item.tone == "open"]
    assert len(warnings) == bool(size)
    assert all(f"uses {size} of this site, fewer than min_rows = 10." in warning for warning in warnings)


@pytest.mark.parametrize(
    ("text", "min_rows", "is_stated"), [(NOISY_ANALYSIS, 10, True), (NOISY_ANALYSIS, 1, False), (ANALYSIS, 10, False)]
)
def test_owner_reads_that_noise_replaces_min_rows(tmp_path: Path, text: str, min_rows: int, is_stated: bool) -> None:
    facts = make_facts(DataFacts("csv:table.csv", "", 1000, (), 0, {}), min_rows)
    section = describe_guarantee(statement(parse(tmp_path, text)), replace_struct(facts, is_query=True))

    assert ("Noise replaces this site's min_rows" in flatten(section)) == is_stated


@pytest.mark.parametrize("epsilon", [0.001, 0.3, 1.0, 2.0, 3.0, 5.0, 10.0])
def test_stated_factor_is_a_tight_upper_bound(tmp_path: Path, epsilon: float) -> None:
    text = NOISY_ANALYSIS.replace("epsilon = 1.0", f"epsilon = {epsilon}")
    section = describe_guarantee(statement(parse(tmp_path, text)), make_facts())

    (stated,) = re.findall(r"more than ([\d,.]+) times", flatten(section))
    assert math.exp(epsilon) <= float(stated.replace(",", "")) <= 1.01 * math.exp(epsilon)


@pytest.mark.parametrize("requires_release", [True, False])
def test_owner_reads_whether_the_result_waits_for_release(tmp_path: Path, requires_release: bool) -> None:
    facts = make_facts(DataFacts("csv:table.csv", "", 10, (), 0, {}))
    facts = replace_struct(facts, requires_release=requires_release)
    section = flows.describe_audience(statement(parse(tmp_path, ANALYSIS)), facts, "ada")

    assert ("until you release" in flatten(section)) == requires_release


@pytest.mark.parametrize("aggregator", [mean(), secure_sum()])
@pytest.mark.parametrize("sends_model", [True, False])
def test_owner_reads_the_name_and_meaning_of_each_extra_tensor(aggregator, sends_model: bool) -> None:
    facts = make_facts(DataFacts("csv:table.csv", "", 10, (), 0, {}))
    declared = statement(make_plan(clip(1.0) | aggregator, sends_model=sends_model))
    section = flows.list_outflow(declared, facts, "ada")

    assert ("its model update" in flatten(section)) == sends_model
    assert all(f"'{name}' ({extra.meaning})" in flatten(section) for name, extra in EXTRAS.items())


async def start_nodes(fed: Federation) -> None:
    """Start three nodes with tables. Only the first asks its owner."""
    rows = [(f"p{row}", 30 + row, row * 7 % 11, "yes" if row > 60 else "no") for row in range(120)]
    table = fed.folder / "table.csv"
    table.write_text("id,age,ldl,sick\n" + "".join(",".join(map(str, row)) + "\n" for row in rows))
    data = {
        "hearts": Binding(f"csv:{table}", options={"target": "sick", "drop": ["id"]}),
        "labels": Binding(f"csv:{table}?ids=id&target=sick", options={"drop": ["ldl"]}),
        "columns": Binding(f"csv:{table}?ids=id", options={"drop": ["age", "sick"]}),
    }
    for name in fed.names:
        policy = replace(ANYTHING, approval="manual" if name == "node-0" else "automatic")
        await fed.start_node(name, NodeSettings(data=data, policy=policy))


async def review_and_run(fed: Federation, text: str, **fields):
    """Return the request and its sections, after checking them against the node's audit log of the approved run."""
    node, home = fed.nodes["node-0"], fed.folder / "node-0"
    run = await fed.submit(text, **{"data": "hearts", **fields})
    await fed.until(lambda: node.runs.review(run) is not None)
    (request,) = (await asyncio.to_thread(owner_socket.list_pending, home)).runs
    sections = {section.key: section for section in review_run(request)}
    assert [*sections] == ["who", "data", "leaves", "audience", "guarantee", "cost", "policy"]
    node.offers.approve(run)
    view = await fed.end(run)
    assert view.status == "completed", view.cause
    assert request.facts.min_rows == ANYTHING.min_rows
    assert request.facts.digest == view.digest == parse(fed.folder, text).digest

    hosts = {"observer": "hub"} | {each.party: each.host for each in view.participants}
    sent = [each.fields for each in records(home / "audit.log") if each.kind == "sent" and each.fields["run"] == run]
    announced = {disclosure.tag for disclosure in flows.list_outgoing(request.statement, request.facts)}
    assert sent and {fields["tag"] for fields in sent} <= announced
    for fields in sent:
        assert hosts[fields["receiver"]] in sections["audience"].lead
        assert fields["receiver"] == "observer" or fields["discloses"] in flatten(sections["leaves"], details=True)

    # The nodes have a lenient policy, and the log repeats what the owner was shown.
    assert "published_constructions_only = false" in flatten(sections["policy"])
    index = LogIndex()
    for record in records(home / "audit.log"):
        index.add(record.kind, record.time, record.fields)
    (terms,) = index.get_label(run).terms
    shown_columns = [name for item in sections["data"].items if item.label != "Names shared" for name in item.names]
    table_columns = [name for name in shown_columns if name in ("id", "age", "ldl", "sick")]
    assert (list(terms.columns), terms.rows) == (table_columns, request.facts.data.rows)
    assert not request.facts.requires_release
    assert (terms.question or request.statement.method) in flatten(sections["who"])
    assert terms.approvers == ("owner",)
    assert terms.epsilon == next((claim.epsilon for claim in request.statement.dp), None)

    sections["list"] = flows.list_outflow(request.statement, request.facts, "ada")
    return request, {key: flatten(section) for key, section in sections.items()}


@pytest.mark.slow
def test_review_states_what_the_run_does(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, iris(3), processes=True, start=()) as fed:
            await start_nodes(fed)
            async with owner_socket.listening(fed.folder / "node-0", fed.nodes["node-0"], Log("node")):
                await check_horizontal(fed)
                await check_others(fed)

    drive(scenario(), 900.0)


async def check_horizontal(fed: Federation) -> None:
    plain, text = await review_and_run(fed, FEDAVG + MEAN + '[data]\nsource = "sklearn:iris"\nparties = 3\n')
    assert all(words in text["data"] for words in ("120 rows", "table.csv", "age ldl", "sick", "ignores the files"))
    assert "To the hub, not in a secure sum" in text["list"] and "test examples" in text["leaves"]
    assert "the hub stores the model" in text["audience"]
    assert 'source = "sklearn:iris"' in list_plan_lines(plain)
    assert not any(line.startswith(("format", "non_default", "deadline")) for line in list_plan_lines(plain))

    query, text = await review_and_run(fed, 'name = "ages"\n' + ANALYSIS + SECURE)
    assert "Columns of the query  age" in text["data"] and "ldl" not in text["data"] and "sick" not in text["data"]
    assert "To the hub, in a secure sum" in text["list"] and compare_plans(query)[1] == []

    private, text = await review_and_run(fed, FEDAVG + SECURE + PRIVACY.format(1.0) + CODEBOOK)
    assert "test examples" not in text["leaves"] and "node-1 and node-2" in text["audience"]
    assert "costs ε = 1." in text["cost"] and "2 earlier runs used hearts without" in text["cost"]
    assert private.facts.related.run == plain.run and "+[privacy]" in compare_plans(private)[1]


async def check_others(fed: Federation) -> None:
    _, text = await review_and_run(fed, FEDAVG + MEAN, server="node-1")
    assert "To node-1 (server)" in text["leaves"] and "(node-1) sees every update" in text["guarantee"]
    assert "stays with its owner: node-1" in text["audience"] and "hub stores" not in text["audience"]

    _, text = await review_and_run(fed, GOSSIP)
    assert "To node-1 and node-2 (peer)" in text["leaves"]

    budgets = fed.nodes["node-1"].budgets
    earlier = budgets.balance("labels").unbudgeted  # those under the other names of the same file
    request, text = await review_and_run(fed, SECUREBOOST, roles=VERTICAL)
    assert budgets.balance("labels").unbudgeted == earlier + 1, "the guest's ledger must record the run"
    assert "ldl" in text["data"] and "age" not in text["data"].partition("table.csv")[2]
    assert "To node-1 (guest)" in text["leaves"] and "histograms" in text["leaves"]
    assert "which rows share a leaf" not in text["leaves"] and "random group" not in text["list"]
    assert text["list"].count("which rows are held out") == 1
    assert "held out for early stopping" in text["leaves"]
    assert sum(len(item.points) for item in flows.list_outflow(request.statement, request.facts, "ada").items) <= 7


@pytest.mark.slow
@pytest.mark.parametrize("role", ["gateway", "helper"])
def test_review_of_a_fleet_names_the_devices_and_the_risk_of_collusion(tmp_path: Path, role: str) -> None:
    machines = {"server": "hub", "gateway": "edge", "helper": "university"}
    facts = RunFacts(
        node=machines[role],
        digest="",
        asked=0.0,
        attempt=1,
        rounds=1,
        roles={
            name: RoleFacts(() if name == role else (machine,), 0, here=name == role)
            for name, machine in machines.items()
        },
        data=None,
        budget=None,
        related=None,
        code=(),
        programs=(),
        is_query=False,
        is_vertical=False,
        reports_metrics=False,
        risks=NO_RISKS,
        population="phones",
    )
    text = '[protocol]\nname = "fleet_statistics"\npopulation = "phones"\ncohort = 9\nmeans = { age = [0, 99] }\n'
    declared = statement(parse(tmp_path, text))

    audience = flatten(flows.describe_audience(declared, facts, "ada"))

    assert ("To devices" in flatten(flows.list_outflow(declared, facts, "ada"))) == (role == "gateway")
    assert ("to every device" in audience) == (role == "gateway")
    assert "this site's data" not in audience
    assert "the helper and a gateway can read every report" in flatten(describe_guarantee(declared, facts))


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"trained_run": "abcdef12"}, "run abcdef, which this site helped to train"),
        ({"bundle": "sha256:00"}, "even if this site helped to train it"),
        ({}, "did not train this model, or trained it with the submitter's own starting weights"),
    ],
)
def test_origin_of_a_scored_model_gives_the_reason_for_doubt(facts: dict[str, str], expected: str) -> None:
    scoring = replace_struct(make_facts(), scored_weights="0" * 64, **facts)
    (origin,) = [item for item in _describe_scored_models(scoring) if item.label == "Origin"]
    assert expected in origin.text
