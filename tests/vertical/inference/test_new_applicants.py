"""A service scores a request's own row as a batch prediction scores the same row in a table."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import decode, encode
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.vertical import PredictionRequest, PredictionService, RowAnswer, RowRequest
from hansa.vertical.inference import service, service_state
from hansa.vertical.inference.lookup import IdLookup
from hansa.vertical.psi.ids import hash_ids
from tests.deployment.federation import ANYTHING, DATA, drive, federation
from tests.vertical.inference.cases import PEOPLE

pytestmark = pytest.mark.slow

COLUMNS = {"guest": ["income", "housing"], "shop": ["basket"], "phone": ["bill"]}
TREES = hs.learners.GradientBoosting(rounds=3, max_depth=3)
MODELS = {
    "trees": (hs.vertical.SecureBoost(trees=TREES, security_level="toy"), "default"),
    "classes": (hs.vertical.SecureBoost(trees=TREES, security_level="toy"), "grade"),
    "logistic": (hs.vertical.MPCRegression(), "default"),
    "linear": (hs.vertical.MPCRegression(family="linear"), "risk"),
}


def load(guest, target=()):
    """The shop lacks the last person, and the phone company the last two."""
    hosts = {"shop": PEOPLE[:-1], "phone": PEOPLE[:-2]}
    return {
        "guest": hs.data.load(guest[["id", *COLUMNS["guest"], *target]], ids="id", target="".join(target)),
        "host": hs.data.Columns({name: hs.data.load(hosts[name][["id", *COLUMNS[name]]], ids="id") for name in hosts}),
    }


@cache
def train(name):
    protocol, target = MODELS[name]
    return hs.simulate(hs.Plan(protocol), load(PEOPLE[:100], [target]))


def ask_for(people, **changes):
    rows = [row | changes for row in people[COLUMNS["guest"]].to_dict("records")]
    return RowRequest(1, [[name] for name in people.id], rows)


def serve(*requests, name="logistic", quota=100, cohort=None, **options):
    plan = hs.Plan(PredictionService(max_rows_per_day=quota), inputs={"model": "run:model"}, cohort=cohort or {})
    run = hs.simulate(plan, load(PEOPLE[:100]), inputs={"model": train(name)}, asked={"guest": requests}, **options)
    return run.raise_if_failed()


@pytest.mark.parametrize("name", MODELS)
def test_request_equals_batch_prediction(name, monkeypatch):
    people = PEOPLE[95:].assign(income=PEOPLE.income + 1)  # the guest's table has other values for the first five
    plan = hs.Plan(hs.vertical.JointPrediction(), inputs={"model": "run:model"})
    batch = hs.simulate(plan, load(people), inputs={"model": train(name)}).results["guest"]
    expected = batch.values.array[np.argsort(batch.rows.array)]

    monkeypatch.setattr(service_state, "_CHECKPOINT_INTERVAL", 2)
    as_text = ask_for(people.astype(str))
    for answer in serve(ask_for(people), as_text, name=name, quota=200, amnesia=True).answers["guest"]:
        np.testing.assert_allclose(answer.values.array[:-2], expected, atol=1e-7)
        assert np.isnan(answer.values.array[-2:]).all()
        assert answer.missing_at[-3:] == [[], ["phone"], ["shop", "phone"]]
        assert "no row at the host 'phone': 'C128'" in answer.problem


def test_host_sees_no_id_that_another_lacks_and_none_of_the_values():
    stranger = PEOPLE[128:129]
    run = serve(ask_for(stranger), ask_for(stranger), ask_for(PEOPLE[110:111]), record=("shop", "guest"))
    received = b"".join(encode(message) for _, message in run.view("shop").messages)
    unseen, seen = hash_ids(np.array(["C128", "C110"]), ["text"])
    assert seen.tobytes() in received
    assert unseen.tobytes() not in received
    assert PEOPLE.income[110].tobytes() not in received

    first, again, _ = run.view("shop").of(IdLookup)
    assert not np.array_equal(first.points.array, again.points.array)
    assert sum(answer.listed is not None for answer in run.view("guest").of(service.ServedLookup)) == 2


def test_lookups_count_towards_the_quota():
    *strangers, refused = serve(*[ask_for(PEOPLE[129:])] * 3, quota=2).answers["guest"]
    assert all(answer.missing_at == [["shop", "phone"]] for answer in strangers)
    assert "quota" in refused.problem
    assert not refused.missing_at


def test_a_bad_request_reaches_no_host_and_does_not_end_the_service():
    person = PEOPLE[110:111]
    faults = {
        "no column 'income'": RowRequest(1, [["C110"]], [{"incme": 1.0, "housing": "own"}]),
        "'much'": ask_for(person, income="much"),
        "one row for each id": RowRequest(1, [["C110"]], []),
        "same columns": RowRequest(1, [["C110"], ["C111"]], [{"income": 1.0, "housing": "own"}, {"income": 1.0}]),
        "placeholder": ask_for(person.assign(id="unknown")),
        "outside the study cohort": ask_for(person, income=-9.0),
    }
    run = serve(*faults.values(), ask_for(person, income=0, housing="boat"), cohort={"earning": "income > -5"})

    *failed, last = run.answers["guest"]
    for problem, answer in zip(faults, failed, strict=True):
        assert problem in answer.problem
        assert np.isnan(answer.values.array).all()
    assert np.isfinite(last.values.array).all()
    assert "'boat'" in last.warning
    assert sum(entry.kind == "IdLookup" for entry in run.log.entries) == 2


@pytest.mark.parametrize("on_change", ["withdraw", "continue"])
def test_nodes_apply_a_cohort_and_serve_rows_that_arrived_since(tmp_path, on_change):
    loans, accounts = tmp_path / "loans.csv", tmp_path / "accounts.csv"
    PEOPLE[:100].to_csv(loans, columns=["id", *COLUMNS["guest"], "default"], index=False)
    PEOPLE[:110].to_csv(accounts, columns=["id", "bill"], index=False)
    bindings = {
        "node-0": Binding(f"csv:{loans}?ids=id&target=default"),
        "node-1": Binding(f"csv:{accounts}?ids=id", on_change=on_change),
    }
    roles = {"guest": api.RolePlacement(("node-0",)), "host": api.RolePlacement(("node-1",))}

    async def scenario():
        async with federation(tmp_path, start=(), policy=replace(ANYTHING, expressions="approved")) as fed:

            async def start(name):
                fed.workers[name] = InlineWorkers(load_serialized)
                await fed.start_node(name, replace(fed.settings(name), data={DATA: bindings[name]}))

            async def approve(run, name):
                await fed.until(lambda: fed.nodes[name].runs.review(run) and fed.nodes[name].offers.pending())
                (offer,) = fed.nodes[name].offers.pending()
                fed.nodes[name].offers.approve(run)
                return repr(review_run(offer))

            async def run_with(cohort):
                plan = hs.Plan(MODELS["logistic"][0], name="model", cohort={"only": cohort})
                run = await fed.submit(plan.to_toml(), roles=roles)
                reviews = [await approve(run, name) for name in bindings]
                return await fed.end(run), reviews, repr(await fed.events(run))

            async def ask(request):
                frame = await fed.nodes["node-0"].owner_requests.ask(run, request.tag, encode(request))
                return decode(frame, (RowAnswer, hs.vertical.PredictionAnswer))

            for name in bindings:
                await start(name)

            view, _, events = await run_with("bil > -1")
            assert view.status == "failed"
            assert "no site holds all columns of the criterion 'only'" in events

            view, (at_guest, at_host), _ = await run_with("bill > -1")
            assert view.status == "completed"
            assert f"keeps {(PEOPLE[:110].bill > -1).sum()} of 110 rows" in at_host
            assert "What the match reveals" in at_host
            assert "not applied at this site" in at_guest

            run = await fed.submit(hs.Plan(PredictionService(), inputs={"model": "run:model"}).to_toml(), roles=roles)
            await fed.until(lambda: run in fed.nodes["node-0"].active)
            old = await ask(PredictionRequest(1, [["C7"]]))
            before = await ask(ask_for(PEOPLE[109:111]))
            assert before.missing_at == [[], ["node-1"]]

            PEOPLE[:120][::-1].to_csv(accounts, columns=["id", "bill"], index=False)
            after = await ask(ask_for(PEOPLE[109:111]))
            assert after.values.array[0] == before.values.array[0]
            assert after.missing_at == [[], [] if on_change == "continue" else ["node-1"]]
            if on_change == "withdraw":
                return

            # The host restarts with yet another table.
            await fed.stop_node("node-1", crash=True)
            PEOPLE.to_csv(accounts, columns=["id", "bill"], index=False)
            await start("node-1")
            assert not (await ask(ask_for(PEOPLE[125:]))).problem
            assert (await ask(PredictionRequest(1, [["C7"]]))).values.array == old.values.array

    drive(scenario())
