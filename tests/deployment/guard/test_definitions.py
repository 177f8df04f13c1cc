"""A node's policy, approvals, review and query history for plans with a cohort or variables."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import hansa as hs
from hansa.analytics import RecordLevelDP
from hansa.cli.federation import approvals as approval_commands
from hansa.cli.federation import standing_approvals as definition_commands
from hansa.console.member import Member
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.audit_log.reader import records as read_records
from hansa.deployment.audit_log.run_terms import TermsTracker
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.deployment.guard.policy.comparison import list_relaxed_settings, list_weaker_settings
from hansa.deployment.guard.policy.query_checks import count_queries
from hansa.deployment.node import owner_socket
from hansa.deployment.node.review.sections import review_run
from hansa.errors import ConfigError, PolicyRefused
from hansa.learners import Softmax
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.deployment.guard.clinic import (
    ANY,
    APPROVED,
    NODE,
    from_age,
    make_query,
    read_warning,
    settle,
    start_clinic,
    submit,
)

pytestmark = pytest.mark.essential

OLDER = {"cohort": {"older": "age >= 50"}, "variables": {"decades": "age / 10"}}


def make_training(**study):
    return hs.Plan(hs.FedAvg(rounds=1, cohort=1), Softmax(), **study)


def read_section(fed, run):
    """Return the lines of a pending run's section on its definitions."""
    (offer,) = (offer for offer in fed.nodes[NODE].offers.pending() if offer.run == run)
    (section,) = (section for section in review_run(offer) if section.key == "definitions")
    return [" | ".join((item.label, *item.names, *item.points)) for item in section.items]


def check_plan(policy, plan):
    check(policy, plan, RunRequest("run", plan.digest, "ada", DATA, ("a", "b")))


@pytest.mark.parametrize("study", [OLDER, {"target": "cd4"}, {"features": ("age",)}], ids=str)
def test_none_refuses_every_kind_of_definition(study):
    check_plan(ANYTHING, make_training(**study))
    with pytest.raises(PolicyRefused, match='expressions = "none"'):
        check_plan(replace(ANYTHING, expressions="none"), make_training(**study))


def test_any_is_a_weaker_setting():
    assert "expressions" not in [setting.name for setting in list_weaker_settings(Policy())]
    assert "expressions" in [setting.name for setting in list_weaker_settings(Policy(expressions="any"))]
    assert list_relaxed_settings(Policy(expressions="none"), Policy()) == ["expressions"]


@pytest.mark.parametrize(
    "plan",
    [
        make_query("age", cohort={"low": "cd4 < 500"}),
        make_query("age", variables={"age": "cd4"}),
        make_query("b", variables={"a": "CD4 + 1", "b": "a + age"}),
        make_training(target="cd4"),
    ],
    ids=["criterion", "alias", "chain", "target"],
)
def test_column_allowlist_applies_to_what_definitions_read(plan):
    check_plan(replace(ANYTHING, disclosure=DisclosureRules(columns=("age", "cd4"))), plan)
    with pytest.raises(PolicyRefused, match=r"(?i)disclosure.columns does not allow a definition to read 'cd4'"):
        check_plan(replace(ANYTHING, disclosure=DisclosureRules(columns=("age", "a", "b"))), plan)


@pytest.mark.slow
def test_definitions_are_approved_once_listed_and_revoked(tmp_path, capsys):
    home = tmp_path / "homes" / NODE
    digest = make_query(**OLDER).study.digest
    policy = replace(APPROVED, disclosure=DisclosureRules(columns=("age", "cd4", "ill")))

    async def command(fed, function, *arguments, **options):
        async with owner_socket.listening(home, fed.nodes[NODE], fed.nodes[NODE].log):
            await asyncio.to_thread(function, *arguments, home=home, **options)
        return capsys.readouterr().out

    async def scenario():
        async with start_clinic(tmp_path, policy) as fed:
            assert (await submit(fed, make_query()))[1] == "completed"

            # The approval of a run does not extend to the next one.
            first, status = await submit(fed, make_query("decades", **OLDER))
            assert status == "pending"
            assert read_section(fed, first)[:2] == [
                "Criterion 'older' | age >= 50 | reads age | keeps 60 of 120 rows",
                "Variable 'decades' | age / 10 | reads age | has a value in 60 of 60 rows",
            ]
            fed.nodes[NODE].offers.approve(first)
            assert await settle(fed, first) == "completed"

            second, status = await submit(fed, make_query(**OLDER))
            waiting, other_status = await submit(fed, make_training(**OLDER))
            assert status == other_status == "pending"
            await command(fed, approval_commands.approve, second, definitions=True)
            assert await settle(fed, second) == await settle(fed, waiting) == "completed"

            settings = fed.nodes[NODE].settings
            await fed.stop_node(NODE)
            await fed.start_node(NODE, settings)
            assert (await submit(fed, make_query("age", **OLDER)))[1] == "completed"
            assert (await submit(fed, from_age(50)))[1] == "pending"

            no_subcommand = type("Context", (), {"invoked_subcommand": None, "info_name": "approvals"})
            listing = await command(fed, definition_commands.list_approvals, no_subcommand)
            assert digest[:12] in listing and "criterion older: age >= 50" in listing

            await command(fed, definition_commands.revoke, digest[:6])
            assert (await submit(fed, make_query("age", **OLDER)))[1] == "pending"
            return second, fed.nodes[NODE].audit.path

    run, log = drive(scenario())
    records = list(read_records(log))
    changes = [record for record in records if record.kind.startswith("definitions-")]
    assert [(record.kind, record.fields["definitions"]) for record in changes] == [
        ("definitions-approved", digest),
        ("definitions-revoked", digest),
    ]

    tracker = TermsTracker()
    for record in records:
        if record.fields.get("run") == run:
            tracker.add(record.kind, record.fields)
    terms = dict(tracker.used[0].describe())
    assert terms["definitions"] == f"{digest[:12]} (criterion older: age >= 50; variable decades: age / 10)"
    assert terms["columns"] == "cd4, age"


@pytest.mark.slow
def test_console_approves_lists_and_revokes_definitions(tmp_path):
    from tests.console.asgi_client import log_in

    home = tmp_path / "homes" / NODE
    plan = make_query(cohort={"<b>older</b>": "age >= 50"})

    async def scenario():
        async with start_clinic(tmp_path, APPROVED) as fed:
            node = fed.nodes[NODE]
            browser = log_in(Member(home, lambda: node.credentials), tmp_path)
            run, _ = await submit(fed, plan)

            async def ask(*request):
                return await asyncio.to_thread(browser.ask, *request)

            async with owner_socket.listening(home, node, node.log):
                _, _, page = await ask("/requests")
                assert "keeps 60 of 120 rows" in page and 'value="approve-definitions"' in page
                assert "<b>older" not in page and "Approved definitions" not in page

                assert (await ask(f"/requests/{run}", "POST", b"answer=approve-definitions"))[0] == 303
                assert await settle(fed, run) == "completed"
                _, _, page = await ask("/requests")
                assert "Approved definitions" in page and "<b>older" not in page

                token = page.partition('name="csrf" value="')[2].partition('"')[0]
                form = f"csrf={token}&data={DATA}&digest={plan.study.digest}"
                assert (await ask("/definitions/revoke", "POST", form.encode()))[0] == 303
                assert not node.runs.definitions.list_standing()

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("column", ["mrn", "room", "cd4"], ids=["person", "drop", "weight"])
@pytest.mark.parametrize("make_plan", [make_query, make_training], ids=["query", "training"])
def test_definitions_cannot_read_a_hidden_column(tmp_path, column, make_plan):
    plan = make_plan(cohort={"some": "b > 0"}, variables={"a": column.upper(), "b": "a + 1"})
    if make_plan is make_query:
        plan = make_query("age", cohort=plan.cohort, variables=plan.variables)

    async def scenario():
        async with start_clinic(tmp_path, APPROVED, drop="room", weight="cd4") as fed:
            run, _ = await submit(fed, plan)
            offers = fed.nodes[NODE].offers
            assert f"'{column.upper()}'" in fed.nodes[NODE].runs.review(run).problem
            with pytest.raises(ConfigError, match="without a problem"):
                offers.approve_with_definitions(run)

            offers.approve(run)
            assert "cannot be used with this plan" in (await fed.end(run)).cause

    drive(scenario())


@pytest.mark.slow
def test_history_holds_back_a_cohort_that_differs_from_an_earlier_one_in_few_people(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, ANY) as fed:
            assert (await submit(fed, from_age(40)))[1] == "completed"
            assert (await submit(fed, from_age(45)))[1] == "completed"

            settings = fed.nodes[NODE].settings
            await fed.stop_node(NODE)
            node = await fed.start_node(NODE, settings)

            # The difference is eight rows, but only four people.
            run, status = await submit(fed, from_age(49))
            assert status == "pending"
            assert "cd4 of fewer than 5" in read_warning(fed, run)
            assert count_queries(node.budgets.ledger.queries.about(DATA)) == 3

            node.offers.approve(run)
            assert await settle(fed, run) == "completed"
            assert count_queries(node.budgets.ledger.queries.about(DATA)) == 3

            # Noise protects the difference, and whether the node answers must then not depend on the rows.
            noise = RecordLevelDP(epsilon=1.0, delta=1e-6)
            for years in (48, 79, 80):
                run, _ = await submit(fed, from_age(years, noise=noise))
                assert (
                    node.runs.start(run) is not None
                )  # it may still fail at the server, if the noisy count is negative

    drive(scenario())


@pytest.mark.slow
def test_approval_covers_only_the_concerns_that_the_owner_saw(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, APPROVED) as fed:
            offers = fed.nodes[NODE].offers
            first, _ = await submit(fed, from_age(40))
            second, _ = await submit(fed, from_age(41))
            assert not read_warning(fed, second)

            # Both are reviewed at the same time, before either is in the history.
            offers.approve_with_definitions(first)
            offers.approve_with_definitions(second)
            statuses = {await settle(fed, run): run for run in (first, second)}
            assert statuses.keys() == {"completed", "pending"}

            offers.approve_with_definitions(statuses["pending"])
            assert await settle(fed, statuses["pending"]) == "completed"
            for years in (40, 41):
                assert (await submit(fed, from_age(years, column="age")))[1] == "completed"

    drive(scenario())


@pytest.mark.slow
def test_definitions_dodge_neither_max_queries_nor_the_check_of_parties(tmp_path):
    nodes = ("node-0", "node-1", "node-2", "node-3")
    policy = replace(ANY, min_parties=2, max_queries={"*": 2})

    def securely(plan):
        return replace(plan, aggregation=hs.clip(1.0) | hs.secure_sum())

    async def scenario():
        async with start_clinic(tmp_path, policy, nodes) as fed:
            alias = securely(make_query("lab", variables={"lab": "cd4 + 0"}))
            assert (await submit(fed, securely(make_query()), nodes))[1] == "completed"

            run, _ = await submit(fed, alias, nodes[:3])
            assert "at node-3" in read_warning(fed, run)
            fed.nodes[NODE].offers.refuse(run, "")
            await fed.end(run)

            assert (await submit(fed, alias, nodes))[1] == "completed"
            run, _ = await submit(fed, securely(from_age(50)), nodes)
            assert "max_queries = 2" in (await fed.end(run)).cause

    drive(scenario())


@pytest.mark.slow
def test_training_needs_a_cohort_of_enough_people(tmp_path):
    async def scenario():
        async with start_clinic(tmp_path, APPROVED) as fed:
            node = fed.nodes[NODE]
            run, _ = await submit(fed, make_training(cohort={"oldest": "age >= 76"}))
            assert "min_rows = 5 does not allow training on a study cohort of 4 people" in node.runs.review(run).problem
            node.offers.approve(run)
            assert "cannot be used with this plan" in (await fed.end(run)).cause

            run, _ = await submit(fed, make_training(cohort={"oldest": "age >= 70"}))
            assert "keeps 20 of 120 rows" in read_section(fed, run)[0]
            node.offers.approve(run)
            assert await settle(fed, run) == "completed"

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("epsilon", "is_protected"), [(3.0, True), (50.0, False)])
def test_only_strong_noise_hides_the_size_of_a_training_cohort(tmp_path, epsilon, is_protected):
    def make_plan(years):
        return (
            'protocol = { name = "fedavg", rounds = 1, cohort = 1 }\n'
            'learner = { name = "softmax", batch_size = 8 }\n'
            f'privacy = {{ unit = "example", epsilon = {epsilon}, delta = 1e-6 }}\n'
            'codebook.ill.categories = ["0", "1"]\n'
            'preparation.missing = "error"\n'
            f'cohort.oldest = "age >= {years}"\n'
        )

    async def scenario():
        async with start_clinic(tmp_path, ANY) as fed:
            return [await settle(fed, await fed.submit(make_plan(years), parties=[NODE])) for years in (50, 78, 80)]

    large, small, empty = drive(scenario())
    assert large == "completed"
    if is_protected:
        assert small == empty == "completed"
    else:
        assert "cannot be used with this plan" in small
