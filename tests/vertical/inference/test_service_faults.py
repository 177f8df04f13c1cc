"""A service of each kind of model stays up while a guest's or a host's export is faulty, and across restarts."""

import asyncio
import contextlib
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.core.message import decode, encode
from hansa.deployment.hub import run_supervision
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.vertical import PredictionAnswer, PredictionRequest, PredictionService, RowAnswer, RowRequest
from tests.deployment.federation import ANYTHING, DATA, drive, federation
from tests.vertical.inference.cases import PEOPLE

pytestmark = pytest.mark.slow

GUEST, HOST, OTHER_HOST = "node-0", "node-1", "node-2"
COLUMNS = {GUEST: ["income", "housing", "default"], HOST: ["bill", "basket"], OTHER_HOST: ["risk"]}
MODELS = {
    "regression": hs.vertical.MPCRegression(),
    "trees": hs.vertical.SecureBoost(trees=hs.learners.GradientBoosting(rounds=3, max_depth=3), security_level="toy"),
    "network": hs.vertical.SplitLearning(epochs=1, secure_sum=True),
}
FAULTS = {
    "missing": lambda table, column: None,
    "empty": lambda table, column: "",
    "only a header": lambda table, column: table[:0].to_csv(index=False),
    "half written": lambda table, column: table[:50].to_csv(index=False) + 'C50,"0.',
    "binary": lambda table, column: "\0\1\2" * 100,
    "renamed column": lambda table, column: table.rename(columns={column: "secret"}).to_csv(index=False),
    "renamed ID": lambda table, column: table.rename(columns={"id": "secret"}).to_csv(index=False),
    "text": lambda table, column: table.assign(**{column: [*table[column][:-1], "secret"]}).to_csv(index=False),
    "empty column": lambda table, column: table.assign(**{column: None}).to_csv(index=False),
    "infinite": lambda table, column: table.assign(**{column: np.inf}).to_csv(index=False),
}


class Service:
    """A guest and two hosts with their files."""

    def __init__(self, fed, folder):
        self.fed = fed
        self.files = {name: folder / f"{name}.csv" for name in COLUMNS}
        self.tables = {name: PEOPLE[["id", *columns]] for name, columns in COLUMNS.items()}

    def export(self, name, text):
        self.files[name].unlink(missing_ok=True)
        if text is not None:
            self.files[name].write_text(text)

    def mend(self, name):
        self.export(name, self.tables[name].to_csv(index=False))

    async def start_node(self, name):
        binding = Binding(f"csv:{self.files[name]}?ids=id" + ("&target=default" if name == GUEST else ""))
        self.fed.workers[name] = InlineWorkers(load_serialized)
        await self.fed.start_node(name, replace(self.fed.settings(name), data={DATA: binding}))

    async def restart(self, name, crash=True):
        await self.fed.stop_node(name, crash=crash)
        await self.start_node(name)

    async def submit(self, plan):
        roles = {"guest": api.RolePlacement((GUEST,)), "host": api.RolePlacement((HOST, OTHER_HOST))}
        run = await self.fed.submit(plan.to_toml(), roles=roles)
        for node in (self.fed.nodes[name] for name in COLUMNS):
            await self.fed.until(lambda node=node: node.runs.review(run) and node.offers.pending())
            node.offers.approve(run)
        return run

    async def review(self, name, accept=False):
        return await self.fed.nodes[name].owner_requests.review_exports(self.run, accept=accept)

    async def ask(self, *rows):
        ids = [["C0"], ["C1"]]
        request = RowRequest(1, ids, list(rows)) if rows else PredictionRequest(1, ids)
        frame = await self.fed.nodes[GUEST].owner_requests.ask(self.run, request.tag, encode(request))
        return decode(frame, (PredictionAnswer, RowAnswer))


@contextlib.asynccontextmanager
async def serve(folder, model="regression", *, cohort=None, **settings):
    policy = replace(ANYTHING, approval="manual", expressions="approved", min_rows=10)
    async with federation(folder, start=(), policy=policy) as fed:
        service = Service(fed, folder)
        for name in COLUMNS:
            service.mend(name)
            await service.start_node(name)

        training = hs.Plan(MODELS[model], name="model", preparation={"missing": "auto"})
        view = await fed.end(await service.submit(training))
        assert view.status == "completed", view.cause

        plan = hs.Plan(PredictionService(days=7, **settings), inputs={"model": "run:model"}, cohort=cohort or {})
        service.run = await service.submit(replace(plan, name="model-service"))
        await fed.until(lambda: service.run in fed.nodes[GUEST].active)
        service.first = await service.ask()
        assert not service.first.problem and not service.first.warning
        yield service


async def check_recovery(service, name):
    service.mend(name)
    answer = await service.ask()
    assert not answer.problem and not answer.warning
    np.testing.assert_allclose(answer.values.array, service.first.values.array, atol=1e-7)


@pytest.mark.parametrize("name", [GUEST, HOST])
@pytest.mark.parametrize("model", MODELS)
def test_each_answer_says_that_an_export_is_faulty(tmp_path, model, name):
    async def scenario():
        async with serve(tmp_path, model) as service:
            table, column = service.tables[name], COLUMNS[name][0]
            for index, (fault, spoil) in enumerate(FAULTS.items()):
                service.export(name, spoil(table, column))
                before = await service.ask()
                await service.restart(name, crash=bool(index % 2))
                for answer in (before, await service.ask()):
                    assert not answer.values.array.size, fault
                    assert "within 10 s" not in answer.problem, fault
                    if name == HOST:
                        cause = "differs sharply" if fault == "infinite" else "cannot read"
                        assert HOST in answer.problem and cause in answer.problem, fault
                        assert column not in answer.problem and "secret" not in answer.problem, fault
                    else:
                        assert "rows" in answer.problem or column in answer.problem, fault
                        assert fault != "text" or "'secret'" in answer.problem
                await check_recovery(service, name)

    drive(scenario())


def test_an_approval_does_not_accept_a_later_export_than_the_owner_has_seen(tmp_path):
    async def scenario():
        async with serve(tmp_path, "trees") as service:
            table = service.tables[HOST]
            service.export(HOST, table.iloc[: len(table) * 2 // 3].to_csv(index=False))
            assert await service.review(HOST)

            service.export(HOST, table.iloc[: len(table) // 6].to_csv(index=False))
            await service.ask()
            assert [export.is_accepted for export in await service.review(HOST, accept=True)] == [False]

    drive(scenario())


@pytest.mark.parametrize("name", [GUEST, HOST])
def test_an_empty_column_is_held_until_its_owner_accepts_it(tmp_path, monkeypatch, name):
    column = COLUMNS[name][0]
    monkeypatch.setattr(
        f"{__name__}.PEOPLE", PEOPLE.assign(**{column: PEOPLE[column].mask(np.arange(len(PEOPLE)) % 9 == 8)})
    )

    async def scenario():
        async with serve(tmp_path, "trees") as service:
            service.export(name, service.tables[name].assign(**{column: None}).to_csv(index=False))
            assert [export.is_accepted for export in await service.review(name, accept=True)] == [False], "it is unseen"
            await service.restart(name)
            answer = await service.ask()
            assert not answer.values.array.size and "accepts it" in answer.problem
            assert (column in answer.problem) == (name == GUEST) and (HOST in answer.problem) == (name == HOST)

            (export,) = await service.review(name, accept=True)
            assert export.is_accepted and export.jumps == f"the column '{column}' is empty"
            await service.restart(name)
            answer = await service.ask()
            assert np.isfinite(answer.values.array).all() and not answer.problem
            assert not await service.review(name)

    drive(scenario())


def test_a_file_without_its_final_line_break_is_held_until_it_has_one(tmp_path):
    async def scenario():
        async with serve(tmp_path) as service:
            text = service.tables[HOST][::-1].to_csv(index=False, lineterminator="\n")
            service.export(HOST, text[:-1])
            assert "unfinished" in (await service.ask()).problem
            service.export(HOST, text)
            assert not (await service.ask()).problem

    drive(scenario())


@pytest.mark.parametrize("model", MODELS)
def test_a_host_scores_a_person_on_few_exports_whatever_restarts(tmp_path, model):
    async def scenario():
        async with serve(tmp_path, model, max_scores_per_id=2) as service:
            table = service.tables[HOST]
            service.export(HOST, table.drop(index=[0, 50]).to_csv(index=False))
            for _ in range(3):
                assert np.isfinite((await service.ask()).values.array).tolist() == [False, True]

            # The row of C1 is the same in all three exports, and C0 is in only two.
            service.export(HOST, table.drop(index=60).to_csv(index=False))
            for _ in range(2):
                answer = await service.ask()
                np.testing.assert_allclose(answer.values.array, [service.first.values.array[0], np.nan], atol=1e-7)
                limit = f"reached max_scores_per_id within 30 days at the host '{HOST}'"
                assert answer.problem == f"1 of 2 ids has {limit}: 'C1'"
                await service.restart(HOST)

    drive(scenario())


def test_a_name_means_the_service_while_its_model_is_trained_again(tmp_path):
    async def scenario():
        async with serve(tmp_path) as service:
            training = hs.Plan(hs.vertical.SplitLearning(epochs=10_000), name="model", preparation={"missing": "auto"})
            run = await service.submit(training)
            await service.fed.until(lambda: run in service.fed.nodes[GUEST].active)

            service.run = "model"
            await check_recovery(service, HOST)

    drive(scenario())


def test_no_number_of_restarts_refills_the_quota(tmp_path):
    async def scenario():
        async with serve(tmp_path, max_rows_per_day=10) as service:
            served = []
            for _ in range(8):
                for name in COLUMNS:
                    await service.restart(name)
                answer = await service.ask()
                served.append(answer.values.array.size)

            assert served == [2] * 4 + [0] * 4
            assert "quota exceeded" in answer.problem

    drive(scenario())


def test_a_cohort_below_the_floor_and_a_long_outage_do_not_end_the_service(tmp_path, monkeypatch):
    monkeypatch.setattr(run_supervision, "LOST_AFTER", 0.1)

    async def scenario():
        align = hs.vertical.PSI(deadline=3.0)
        async with serve(tmp_path, cohort={"all": "bill > -9"}, deadline=2.0, align=align) as service:
            for table in (service.tables[HOST][:5], service.tables[HOST].drop(columns="bill")):
                service.export(HOST, table.to_csv(index=False))
                assert "cannot read its current rows" in (await service.ask()).problem
                await service.restart(HOST)
                assert "cannot read its current rows" in (await service.ask()).problem
                await check_recovery(service, HOST)

            await service.fed.stop_node(HOST)
            assert HOST in (await service.ask()).problem
            await asyncio.sleep(2)
            await service.start_node(HOST)
            await check_recovery(service, HOST)

    drive(scenario())


def test_a_column_that_only_a_variable_reads_is_compared_too():
    def load(bonus):
        guest = PEOPLE[["id", "income", "default"]].assign(bonus=bonus)
        host = PEOPLE[["id", "bill"]]
        return {"guest": hs.data.load(guest, ids="id", target="default"), "host": hs.data.load(host, ids="id")}

    data = load(np.arange(len(PEOPLE)) % 2 / 100)
    variables = {"earnings": "income + COALESCE(bonus, 0)"}
    selecting = hs.vertical.FeatureSelection(min_information_value=0.15, bins=4, security_level="toy")
    selection = hs.simulate(hs.Plan(selecting, variables=variables), data)
    training = hs.Plan(MODELS["regression"], variables=variables, inputs={"columns": "run:selection"})
    model = hs.simulate(training, data, inputs={"columns": selection})
    inputs = model.states["guest"].trained_on.inputs
    assert "earnings" in inputs and "bonus" not in inputs

    plan = hs.Plan(PredictionService(), inputs={"model": "run:model"})
    run = hs.simulate(plan, data, inputs={"model": model}).raise_if_failed()
    assert "bonus" in run.states["guest"].accepted.columns


def test_a_request_with_its_own_values_needs_no_rows_of_the_guest_but_waits_for_a_held_export(tmp_path):
    async def scenario():
        async with serve(tmp_path) as service:
            service.export(GUEST, None)
            answer = await service.ask(*PEOPLE[["income", "housing"]][:2].to_dict("records"))
            np.testing.assert_allclose(answer.values.array, service.first.values.array, atol=1e-7)
            assert "the guest cannot read its current rows" in answer.warning

            table = service.tables[GUEST]
            service.export(GUEST, table.assign(income=table.income * 100).to_csv(index=False))
            answer = await service.ask(*PEOPLE[["income", "housing"]][:2].to_dict("records"))
            assert not answer.values.array.size and "the guest's new export is held" in answer.problem

    drive(scenario())
