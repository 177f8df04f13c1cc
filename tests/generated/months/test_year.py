"""A scorecard's year, with retention, a small spool, restarts, renewals, and exports that change or are spoilt."""

import asyncio
import contextlib
import itertools
import tomllib
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from hansa.deployment.wire import api
from hansa.plan import to_toml
from hansa.plan.prediction import derive_prediction_plan
from tests.generated.months.commands import hansa
from tests.generated.months.year import COLUMNS, SPOOL, Calendar, draw, lenders, pass_day

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

WATCHED = "C0"
"""The customer whom the bank asks about every day."""
PATIENCE = 300
"""The real seconds that all of a day's runs may take."""
NETWORK = """
protocol = {{ name = "fedavg", rounds = 2, cohort = 2, quorum = 1.0 }}
learner = {{ name = "mlp", hidden = [{width}, {width}] }}
aggregation = [{{ name = "mean" }}]
"""


def cut(rng, text):
    return text[: rng.integers(len(text))]


def change_unit(rng, table, columns):
    column = rng.choice(columns)
    return table.assign(**{column: table[column] * rng.choice([100, 12, 0.01])})


def swap(rng, table, columns):
    first, second = rng.choice(columns, 2, replace=False)
    return table.rename(columns={first: second, second: first})


class Year:
    """The analyst's and the owners' work, with the checks of each step."""

    def __init__(self, companies, calendar, people, period):
        self.plan = Path("plan.toml").read_text()
        self.period = period
        self.companies = companies
        self.fed = companies.fed
        self.calendar = calendar
        self.people = people
        self.rng = np.random.default_rng(1)
        self.models = []
        self.counts = Counter()
        self.watched_days = {}

    def derive_plan(self, model, serve=False):
        plan = derive_prediction_plan(tomllib.loads(self.plan), "defaulted", model, serve=serve)
        if serve:
            plan["protocol"]["days"] = self.period
        return to_toml(plan)

    async def train(self):
        self.models.append(await self.companies.complete(self.plan))

    async def serve(self):
        self.served_model = self.models[-1]
        self.service = await self.companies.submit(self.derive_plan(self.served_model, serve=True))
        await self.fed.until(lambda: self.service in self.fed.nodes["bank"].active, "the service starts")
        assert await self.companies.ask(self.service, ["nobody"])
        self.last_day = self.calendar.day + self.period

    async def replace_service(self):
        await self.fed.caller.ask(api.StopRun(self.service), api.Done)
        await self.fed.end(self.service)
        await self.serve()

    async def train_networks(self):
        """Train a model of a third of a node's spool, and fail with one that exceeds it."""
        fields = {"data": "iris", "roles": {}}
        await self.companies.complete(NETWORK.format(width=600), **fields)

        view = await self.fed.end(await self.companies.submit(NETWORK.format(width=1100), **fields))
        assert view.status == "failed" and f"spool of {SPOOL // 10**6} MB" in view.cause, view.cause

    async def export_soundly(self):
        """Write both exports, and return the day's batch prediction."""
        self.people = pass_day(self.rng, self.people, self.calendar.day)
        for site in COLUMNS:
            self.companies.export(site, self.people)
        return await self.companies.score_batch(self.derive_plan(self.served_model))

    def spoil(self, site, fault):
        numbers = [column for column in COLUMNS[site] if column != "defaulted"]
        file = self.companies.files[site]
        if fault is cut:
            file.write_text(cut(self.rng, file.read_text()))
        else:
            self.companies.export(site, fault(self.rng, self.people, numbers))

    async def check_answer(self, batch, spoilt_site=None):
        """Require the scores of the sound exports, or the reason for each that is missing. Return whether there are any."""
        others = self.people.customer[1:].sample(4, random_state=self.rng).tolist()
        customers = [WATCHED, *others, self.people.customer.iloc[-1], "nobody"]
        answer = await self.companies.ask(self.service, customers)

        if not answer.values.array.size:
            assert spoilt_site, answer.problem
            assert ("the guest" if spoilt_site == "bank" else "the host 'bureau'") in answer.problem
            return False

        points = answer.points.array
        has_score = np.isfinite(points)
        np.testing.assert_array_equal(points[has_score], batch.reindex(customers)[has_score])

        explained = sum(int(clause.split(" of ")[0]) for clause in answer.problem.split("; "))
        assert explained == (~has_score).sum(), answer.problem
        assert has_score[1:5].sum() >= 3

        if has_score[0]:
            self.watched_days.setdefault(self.service, set()).add(self.calendar.day)
        return True

    async def check_sound_exports(self, batch):
        for site in COLUMNS:
            self.counts["sound"] += 1
            self.counts["sound held"] += len(await self.companies.accept(self.service, site))
        assert await self.check_answer(batch)

    async def pass_day(self, faults, machines):
        day = self.calendar.day
        if day == self.last_day:
            assert (await self.fed.end(self.service)).status == "completed"
            await self.serve()
            self.counts["expired"] += 1

        batch = await self.export_soundly()
        if day % 6 == 0:
            site, fault = next(faults)
            self.spoil(site, fault)
            self.counts["spoilt"] += 1
            self.counts["spoilt refused"] += not await self.check_answer(batch, site)

            # Neither a restart nor a new service is a way round the owner's acceptance.
            await self.companies.restart(site, crash=True)
            if day in (18, 36, 348):
                await self.replace_service()
            await self.check_answer(batch, site)
            self.companies.export(site, self.people)
        elif day % 5 == 0:
            await self.companies.restart(next(machines), crash=bool(day % 2))
        await self.check_sound_exports(batch)

        if day % 30 == 10:
            await self.train_networks()
        if day == 140:
            await self.train()


@pytest.mark.parametrize(
    ("days", "period", "expiries"), [pytest.param(20, 11, 1, marks=pytest.mark.essential), (365, 90, 3)]
)
def test_every_answer_equals_the_batch_or_says_why_there_is_none(tmp_path, monkeypatch, days, period, expiries):
    calendar = Calendar(monkeypatch)
    people = draw(np.random.default_rng(0), 0, 600)
    faults = itertools.cycle(zip(["bank", "bureau"] * 3, [swap, cut, change_unit] * 2, strict=True))
    machines = itertools.cycle(["hub", *COLUMNS])

    async def scenario():
        async with lenders(tmp_path, calendar, people) as companies:
            hansa("init", "--data", "bank.csv", "bureau.csv", "--target", "defaulted")
            year = Year(companies, calendar, people, period)
            async with asyncio.timeout(PATIENCE):
                await year.train()
                await year.serve()

            for calendar.day in range(1, days + 1):
                async with asyncio.timeout(PATIENCE):
                    await year.pass_day(faults, machines)

            async with asyncio.timeout(PATIENCE):
                for model in year.models:
                    assert len(await companies.score_batch(year.derive_plan(model))) == len(year.people)

            # A sweep runs daily, so a node stores the batches of about 31 days, and no older ones.
            for node in companies.fed.nodes.values():
                assert len(node.runs.all(("ended",))) < 45
                assert not node.mailbox.count_message_bytes()
            return year

    with contextlib.chdir(tmp_path):
        year = asyncio.run(scenario())

    assert year.counts["sound held"] < 0.01 * year.counts["sound"], year.counts
    assert year.counts["expired"] == expiries

    # The bank can follow a customer through the year, but on only four exports in any 30 days.
    assert sum(map(len, year.watched_days.values())) >= days // 10
    for scored_days in map(sorted, year.watched_days.values()):
        assert all(fifth - first >= 30 for first, fifth in zip(scored_days, scored_days[4:], strict=False))
