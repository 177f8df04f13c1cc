"""Every machine of a run follows the schema on which its sites agreed, and the submitter learns what limits the model."""

from __future__ import annotations

import asyncio
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.config.plan_files import content_of
from hansa.core.message import encode
from hansa.core.patterns.progress import decode_progress
from hansa.deployment.audit_log.reader import records
from hansa.deployment.catalogue.codebook_draft import draft_codebook
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.outputs import fetching
from hansa.deployment.wire import api, events
from hansa.deployment.wire.catalogue import ListNodes, NodeList
from hansa.deployment.worker.data.binding import Binding
from hansa.plan import parse
from hansa.remote.plan_check import check_plan
from tests.data.signature.binding import bind
from tests.deployment.federation import ANYTHING, DATA, Federation, drive
from tests.deployment.table_sites import fetch_run, start_sites

pytestmark = pytest.mark.slow

PLAN = """
name = "first"
[protocol]
name = "fedavg"
rounds = {rounds}
cohort = 2
[learner]
name = "softmax"
batch_size = 36
optimizer = {{ name = "sgd", learning_rate = 0.001 }}
"""
SHORT = PLAN.format(rounds=2)
FEATURES = ["age", "ward=day", "ward=icu", "ward=surgery"]


def bind_sites(folder: Path, **settings) -> dict[str, Binding]:
    return {
        "north": bind(folder / "north.csv", **settings),
        "south": bind(folder / "south.csv", ("ICU", "surgery"), classes=("Yes",), header="WARD,SICK,AGE", **settings),
    }


async def complete(fed: Federation, run: str) -> str:
    view = await fed.end(run)
    assert view.status == "completed", view.cause
    return run


async def get_last_metrics(fed: Federation, run: str) -> dict[str, float]:
    return dict(decode_progress((await fed.events(run, "round"))[-1].progress).metrics)


@pytest.mark.parametrize(("share", "is_named"), [(("columns",), False), (None, True)])
def test_node_names_its_levels_unless_it_shares_only_columns(share, is_named, tmp_path: Path) -> None:
    bindings = {site: bind(tmp_path / f"{site}.csv", ("icu", "surgery"), share=share) for site in ("north", "south")}

    async def scenario() -> None:
        async with start_sites(tmp_path, bindings) as fed:
            await fetch_run(fed, await complete(fed, await fed.submit(SHORT)), tmp_path / "fetched")

    drive(scenario())
    assert any(b"surgery" in file.read_bytes() for file in (tmp_path / "fetched").glob("*.*")) == is_named


def test_the_test_set_follows_the_schema(tmp_path: Path) -> None:
    test_set = replace(bind(tmp_path / "test.csv", ("Surgery", "Day"), header="sick,ward,age"), test=0.99)

    async def scenario() -> dict[str, float]:
        async with start_sites(tmp_path, bind_sites(tmp_path), test_set=test_set) as fed:
            # A split by the rows' keys would not hold out an exact number of them.
            run = await complete(fed, await fed.submit(SHORT + '[preparation]\nsplit_key = "none"\n'))
            await fetch_run(fed, run, tmp_path / "fetched")
            metrics = await get_last_metrics(fed, run)

            bind(tmp_path / "test.csv", ("day", "secret"))
            cause = (await fed.end(await fed.submit(SHORT))).cause
            assert "test set" in cause and "'ward'" in cause and "secret" not in cause
            return metrics

    metrics = drive(scenario())
    bind(tmp_path / "test.csv", ("Surgery", "Day"), header="sick,ward,age")
    model = hs.read_run(tmp_path / "fetched").artifact()
    probabilities = model.predict_proba(tmp_path / "test.csv")
    losses = [-np.log(probabilities[("no", "yes")[row // 3 % 2]][row]) for row in range(36)]

    # The hub holds out all rows but one.
    assert model.signature.features == FEATURES
    assert np.isclose((np.sum(losses) - losses) / 35, metrics["test_loss"], atol=1e-5).any()


def test_resuming_and_warm_starts_keep_the_schema(tmp_path: Path) -> None:
    bindings = {**bind_sites(tmp_path), "east": bind(tmp_path / "east.csv", ("Surgery",), header="sick,ward,age")}

    async def scenario() -> None:
        async with start_sites(tmp_path, bindings) as fed:
            first = await fed.submit(PLAN.format(rounds=30), parties=("north", "south"))
            await fed.until(lambda: (fed.hub.runs.run_events.get(first).round or 0) >= 2)
            fed.hub.runs.stop(first, "the test")

            # The newcomer's name sorts first, and the only site with the ward "day" is gone.
            await fed.caller.ask(api.ResumeWithParties(first, ("east", "south")), api.Submitted)
            await complete(fed, first)
            file = await fetch_run(fed, first, tmp_path / "resumed") / "model.safetensors"

            second = SHORT.replace("first", "second") + '[inputs]\nmodel = "run:first"\n'
            run = await complete(fed, await fed.submit(second, parties=("east", "south")))
            await fetch_run(fed, run, tmp_path / "from run")

            for node in fed.nodes.values():
                node.settings = replace(node.settings, policy=replace(ANYTHING, allowed_imports=(content_of(file),)))
            third = f'{SHORT}[inputs]\nmodel = "{content_of(file)}"\n'
            submitted = await fed.caller.submit(
                api.Submit(third, data=DATA, parties=("east", "south")), {"model": file}
            )
            await fetch_run(fed, await complete(fed, submitted.run), tmp_path / "from file")

    drive(scenario())
    resumed, from_run, from_file = (hs.read_run(tmp_path / name) for name in ("resumed", "from run", "from file"))
    assert resumed.signature.features == from_run.signature.features == from_file.signature.features == FEATURES
    np.testing.assert_allclose(from_file.params.flat, from_run.params.flat, atol=1e-6)

    # No remaining site has that ward, so its weights must not move if every site uses the model's order.
    day = FEATURES.index("ward=day")
    weights = [run.params.tensors()["weight"][:, day] for run in (resumed, from_run)]
    assert weights[0].any() and np.array_equal(*weights)


def test_a_restarted_node_encodes_as_before(tmp_path: Path) -> None:
    bindings = bind_sites(tmp_path)
    plan = PLAN.format(rounds=20).replace("cohort = 2", "cohort = 2\nquorum = 1.0")

    async def scenario() -> None:
        async with start_sites(tmp_path, bindings) as fed:
            undisturbed = await fed.run(plan)
            run = await fed.submit(plan)
            await fed.until(lambda: (fed.hub.runs.run_events.get(run).round or 0) >= 2)
            settings = fed.nodes["south"].settings
            await fed.stop_node("south")
            await fed.start_node("south", settings)
            np.testing.assert_allclose(fed.model(await complete(fed, run)).flat, undisturbed.flat, atol=1e-6)

    drive(scenario())


def test_fetched_trees_predict_as_simulated_ones(tmp_path: Path) -> None:
    plan = hs.Plan(hs.FederatedGBDT(rounds=2, reveal_histograms=True), hs.learners.BoostedTrees(max_depth=2))
    (tmp_path / "sites").mkdir()
    bindings = bind_sites(tmp_path / "sites")

    async def scenario() -> None:
        async with start_sites(tmp_path, bindings, policy=replace(ANYTHING, min_rows=1)) as fed:
            run = await complete(fed, await fed.submit(plan.to_toml()))
            await fetch_run(fed, run, tmp_path / "fetched")

            operator = Credentials.load(fed.folder / "hub" / "operator", fed.clock())
            operator = replace(operator, addresses=(str(fed.address),))
            await asyncio.to_thread(fetching.fetch, operator, run, tmp_path / "without-model", model=False)

    drive(scenario())
    parties = hs.data.load(f"csv:{tmp_path}/sites/*.csv?target=sick").partition(hs.data.ByColumn("file"), test=0.0)
    hs.simulate(plan, parties, folder=tmp_path / "simulated")

    fetched, simulated = (hs.read_run(tmp_path / name) for name in ("fetched", "simulated"))
    assert fetched.signature.dtype == simulated.signature.dtype

    # Members who may not fetch the model can read the hub's report.
    reports = {
        path.parent.name: "Feature importance" in path.read_text("utf-8") for path in tmp_path.rglob("report.html")
    }
    assert reports.pop("fetched") and reports.pop("simulated") and list(reports.values()) == [False]

    table = tmp_path / "sites" / "north.csv"
    np.testing.assert_allclose(fetched.predict_proba(table)["yes"], simulated.predict_proba(table)["yes"], atol=1e-6)


def test_an_excluded_site_has_not_refused(tmp_path: Path) -> None:
    bindings = {
        "north": bind(tmp_path / "north.csv"),
        "south": bind(tmp_path / "south.csv", header="age,bmi,ward,sick"),
    }

    async def scenario() -> str:
        async with start_sites(tmp_path, bindings) as fed:
            return (await fed.end(await fed.submit(SHORT))).cause

    cause = drive(scenario())
    assert "south is excluded" in cause and "'bmi'" in cause and "drop=" in cause and "refused" not in cause


def test_the_owner_sees_what_is_shared_and_the_hub_only_after_approval(tmp_path: Path) -> None:
    bindings = bind_sites(tmp_path) | {"north": bind(tmp_path / "north.csv", rare=["50.5,hospice,no"])}

    async def scenario() -> None:
        async with start_sites(tmp_path, bindings, policy=replace(ANYTHING, approval="manual")) as fed:
            run = await fed.submit(SHORT)
            await fed.until(lambda: all(node.runs.review(run) for node in fed.nodes.values()))
            assert not fed.hub.runs.run_events.data_versions.list_reports(run)

            (offer,) = fed.nodes["north"].offers.pending()
            (item,) = (item for section in review_run(offer) for item in section.items if item.label == "Names shared")
            assert "categories of ward: day, icu" in item.names
            assert any("'ward' that too few" in text for text in fed.nodes["north"].runs.review(run).warnings)
            (reviewed,) = (each for each in records(fed.folder / "north" / "audit.log") if each.kind == "data-reviewed")
            assert list(reviewed.fields["shares"]) == list(item.names)

            for node in fed.nodes.values():
                node.offers.approve(run)
            await complete(fed, run)
            reports = repr(fed.hub.runs.run_events.data_versions.list_reports(run))
            assert "icu" in reports and "hospice" not in reports

            assert not any(isinstance(event.code, events.ModelLimited) for event in await fed.events(run))

    drive(scenario())


def test_no_budget_is_spent_on_a_model_that_could_not_be_used(tmp_path: Path) -> None:
    private = (
        SHORT.replace("batch_size = 36", "batch_size = 6")
        + '[privacy]\nunit = "example"\nepsilon = 3.0\ndelta = 1e-5\n'
    )
    private += '[preparation]\nmissing = "drop"\n'  # a fill would need a codebook entry for every column
    private += '[codebook]\nward.categories = ["day", "icu", "surgery"]\nsick.categories = ["no", "yes"]\n'
    policy = replace(ANYTHING, max_epsilon={DATA: 50.0}, min_batch_size=1)

    async def scenario() -> None:
        async with start_sites(tmp_path, bind_sites(tmp_path, share=()), policy=policy) as fed:
            view = await fed.end(await fed.submit(private))
            assert view.status == "failed" and "would not predict" in view.cause, view.cause
            assert [spend.epsilon for node in fed.nodes.values() for spend in node.offers.spent()] == [0.0, 0.0]

            run = await complete(fed, await fed.submit(private + "age = {}\n"))
            await fetch_run(fed, run, tmp_path / "fetched")

    drive(scenario())
    assert set(hs.read_run(tmp_path / "fetched").predict(tmp_path / "south.csv")) <= {"no", "yes"}


def test_a_fetched_model_computes_the_variables_of_its_plan(tmp_path: Path) -> None:
    plan = SHORT.replace('name = "first"', 'name = "first"\ntarget = "sick"\nfeatures = ["ward", "band", "seen"]')
    plan += (
        '[variables]\nband = { from = "age", cut = [0, 18, 120], labels = ["child", "adult"] }\nseen = "MONTH(seen)"\n'
    )
    plan += '[preparation]\nmissing = "error"\nstandardize = "none"\n'  # so the features are the variables themselves
    bindings = {}
    for site, (header, wards) in {"north": ("age,seen,ward,sick", "ab"), "south": ("AGE,SEEN,WARD,SICK", "Bc")}.items():
        rows = [f"{row + 3},{row % 28 + 1}/{row % 12 + 1}/2020,{wards[row % 2]},{row // 18}\n" for row in range(36)]
        (tmp_path / f"{site}.csv").write_text(header + "\n" + "".join(rows))
        bindings[site] = Binding(f"csv:{tmp_path / site}.csv", test=0.0)

    async def scenario() -> None:
        async with start_sites(tmp_path, bindings) as fed:
            await fetch_run(fed, await complete(fed, await fed.submit(plan)), tmp_path / "fetched")

    drive(scenario())

    # Only the order that the sites' files have settled makes this date the third of April.
    (tmp_path / "new.csv").write_text("ward,seen,age\nc,03/04/2021,70\n")
    model = hs.read_model(tmp_path / "fetched" / "model.safetensors")
    assert model.transform(tmp_path / "new.csv").tolist() == [[0, 0, 1, 0, 1, 4]]


async def list_published(fed: Federation) -> NodeList:
    def list_nodes() -> NodeList:
        return fed.hub.directory.list_nodes("operator", "operator", ListNodes())

    await fed.until(lambda: all(node.datasets and node.datasets[0].columns for node in list_nodes().nodes))
    return await fed.caller.ask(ListNodes(), NodeList)


@pytest.mark.filterwarnings("ignore:column 'ward' holds a category")  # a worker process only logs it
def test_a_drafted_codebook_trains_and_holds_only_what_owners_publish(tmp_path: Path) -> None:
    share = ("columns", "categories", "classes")
    bindings = bind_sites(tmp_path, publish=True, share=share)
    bindings["north"] = bind(tmp_path / "north.csv", rare=["50.5,hospice,no"], publish=True, share=share)
    bindings["west"] = bind(tmp_path / "west.csv", ("burns",), header="age,ward,sick,bmi", publish=True)

    async def scenario() -> tuple[NodeList, str]:
        async with start_sites(tmp_path, bindings) as fed:
            listing = await list_published(fed)
            draft = draft_codebook(listing.nodes, DATA)
            await complete(fed, await fed.submit(SHORT + draft, parties=("north", "south")))
            return listing, draft

    listing, draft = drive(scenario())
    assert tomllib.loads(draft)["codebook"] == {
        "age": {},
        "ward": {"categories": ["day", "icu", "surgery"]},
        "sick": {"categories": ["no", "yes"]},
    }
    for note in (
        "north does not list surgery",
        "south writes ICU for icu",
        "west publishes no",
        "bmi: absent at north",
    ):
        assert note in draft, draft

    assert b"hospice" not in encode(listing) and b"burns" not in encode(listing)


@pytest.mark.parametrize(
    ("settings", "cause"), [({"options": {"standardize": "party"}}, "standardize"), ({"share": ("columns",)}, "'ward'")]
)
def test_a_submission_warns_of_an_unusable_model(tmp_path: Path, settings: dict, cause: str) -> None:
    async def scenario() -> NodeList:
        async with start_sites(tmp_path, {"north": bind(tmp_path / "north.csv", publish=True, **settings)}) as fed:
            return await list_published(fed)

    findings = check_plan(
        parse(SHORT, {})[0], api.Submit(SHORT, data=DATA), drive(scenario()).nodes, is_default_data=False
    )
    (warning,) = findings.warnings
    assert "will not predict" in warning and cause in warning and not findings.errors


def test_rare_levels_are_omitted_even_if_the_hub_sends_no_schema(tmp_path, monkeypatch):
    monkeypatch.setattr("hansa.deployment.hub.schema_agreement.list_site_schemas", lambda *_: {})
    bindings = {
        "north": bind(tmp_path / "north.csv", rare=["20.5,hospice,no"]),
        "south": bind(tmp_path / "south.csv"),
    }

    async def scenario():
        async with start_sites(tmp_path, bindings) as fed:
            run = await fed.submit(SHORT)
            await complete(fed, run)
            assert fed.hub.runs.run_events.data_versions.get_schema(run) is None
            assert fed.nodes["north"].runs.shape(run) == fed.nodes["south"].runs.shape(run)

    drive(scenario())
