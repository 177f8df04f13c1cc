"""The conversion of a home's rows, in the cases that the archives of the releases do not have."""

import contextlib

import msgspec
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.message import encode
from hansa.core.patterns.progress import decode_progress
from hansa.core.privacy.allowance import Allowance
from hansa.core.round_notes import RoundNote
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, NodeRunTable
from hansa.deployment.store.tables.privacy_spend import ExpenseTable
from hansa.deployment.wire.packets import End
from hansa.deployment.wire.plan_summary import Safeguards
from hansa.deployment.worker.description import describe
from hansa.migrations.home.control_messages import read_offer
from hansa.migrations.home.rows import convert_rows
from hansa.privacy import GaussianEvent
from hansa.privacy.renyi_filter import expense
from tests.releases.harness import HERE, read_json

COST = expense(Allowance(2.0, 1e-5, GaussianEvent(4.0), rounds=3, population=2))


@pytest.fixture
def database(tmp_path):
    with contextlib.closing(Database(tmp_path / "node.db")) as opened:
        opened.write("INSERT INTO node_runs (run, state, offer, since) VALUES ('a', 'started', x'', 0)")
        opened.write("INSERT INTO pending_conversions VALUES ('rows')")
        yield opened


@pytest.fixture
def convert(database, tmp_path):
    return lambda: convert_rows(database, Mailbox(database, Spool(tmp_path / "spool")), 0.0, machine="north")


@pytest.mark.parametrize(
    ("change", "adjacency"), [("is added or removed", "add/remove"), ("has other data", "replace-one")]
)
def test_expense_of_0_2_gets_the_adjacency_of_its_statement(database, convert, change, adjacency):
    described = describe(hs.Plan(hs.FedAvg(rounds=2, cohort=2), hs.learners.Softmax()).to_toml())
    prose = f"epsilon 1.5 at delta 1e-05, when one party {change}"
    statement = replace(described.statement, guarantee=prose, facts=None)
    database.write("UPDATE node_runs SET described = ?", encode(replace(described, statement=statement)))
    ledger = ExpenseTable(database)
    ledger.reserve("a", "patients", COST)
    convert()

    assert [cost.adjacency for cost, _ in ledger.of("patients")] == [adjacency]


def test_report_with_a_former_tag_is_converted_and_a_damaged_one_stays(database, convert):
    frames = [*map(bytes.fromhex, read_json(HERE / "frames" / "0.8.0.json")["hansa.progress/3"]), b"damaged"]
    for frame in frames:
        database.write(
            "INSERT INTO events (time, run, kind, party, text, data) VALUES (0, 'a', 'round', '', '', ?)", frame
        )
    convert()

    *reports, damaged = [frame for (frame,) in database.read("SELECT data FROM events ORDER BY number")]
    assert [decode_progress(frame).notes for frame in reports] == [msgspec.UNSET, (RoundNote("text", "text", "text"),)]
    assert damaged == b"damaged"


@pytest.mark.parametrize(("party", "n_unbudgeted"), [("north", 1), ("server", 0)])
def test_run_of_0_2_without_a_budget_enters_the_ledger_if_it_used_the_data(database, convert, party, n_unbudgeted):
    sample = read_json(HERE / "frames" / "0.2.0.json")["hansa.control.offer/1"][0]
    offer = replace(read_offer(bytes.fromhex(sample)), data="patients", hosts={party: "north"})
    database.write("UPDATE node_runs SET offer = ?, began = 0", encode(offer))
    convert()

    assert ExpenseTable(database).count_unbudgeted("patients") == n_unbudgeted


def test_summary_of_0_2_gets_safeguards_with_its_quorum(database, convert):
    described = describe(hs.Plan(hs.FedAvg(rounds=2, cohort=4, quorum=0.75), hs.learners.Softmax()).to_toml())
    stored = replace(described, summary=replace(described.summary, safeguards=None))
    database.write("UPDATE node_runs SET described = ?", encode(stored))
    convert()

    assert NodeRunTable(database).described("a").summary.safeguards == Safeguards(quorum=0.75)


def test_standing_approval_follows_a_reworded_claim(database, convert):
    approval = {"run": "a", "terms": {"claims": "view; nodes (0.3.0 or later) report none, and"}}
    database.write("INSERT INTO standing_approvals VALUES ('a', ?)", msgspec.msgpack.encode(approval))
    convert()

    ((stored,),) = database.read("SELECT approval FROM standing_approvals")
    assert msgspec.msgpack.decode(stored) == {"run": "a", "terms": {"claims": "view; nodes report none, and"}}


def test_standing_approval_keeps_its_values_and_loses_only_what_is_now_always_so(database, convert):
    terms = {
        "aggregation": "[{'bits': 32, 'max_colluding_fraction': 0.2, 'dropout_rate': 0.1, 'name': 'secure_sum'}]",
        "protocol.name": "'boosting'",
        "protocol.tight_noise": "True",
        "protocol.guided_splits": "False",
        "protocol.rounds": "a number",
    }
    database.write("INSERT INTO standing_approvals VALUES ('a', ?)", msgspec.msgpack.encode({"terms": terms}))
    convert()

    ((stored,),) = database.read("SELECT approval FROM standing_approvals")
    assert msgspec.msgpack.decode(stored)["terms"] == {
        "aggregation": "[{'bits': 32, 'dropout_rate': 0.1, 'max_colluding_fraction': 0.2, 'name': 'secure_sum'}]",
        "protocol.name": "'boosting'",
        "protocol.guided_splits": "False",
        "protocol.rounds": "a number",
    }


def test_only_standing_approvals_of_definitions_remain(database, convert):
    for run in ("a", ""):
        database.write("INSERT INTO approved_definitions VALUES ('patients', 'digest', ?, x'00')", run)
    convert()

    assert database.read("SELECT run FROM approved_definitions") == [("",)]


def test_queued_message_of_a_retired_class_is_withdrawn(database, convert):
    for seq, tag in enumerate(["hansa.control.answer/1", End.tag]):
        database.write("INSERT INTO outbox VALUES ('hub', '', ?, '', '', 0, ?, 1, x'00', '')", seq, tag)
    convert()

    assert database.read("SELECT tag FROM outbox") == [(End.tag,)]
