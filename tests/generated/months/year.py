"""A bank and a bureau in one process, whose clocks a test moves on by a day at a time."""

import asyncio
import contextlib
import time
from dataclasses import replace
from functools import partial

import numpy as np
import pandas as pd

from hansa.core.message import decode, encode
from hansa.deployment.machine.settings import HubLimits, HubSettings, Lifetimes, NodeLimits
from hansa.deployment.wire import api
from hansa.deployment.wire.worker_messages import Result
from hansa.deployment.worker import inline
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.vertical import PredictionAnswer, PredictionRequest
from hansa.vertical.inference.predictions import CountedScorecardPredictions, ScorecardPredictions
from tests.deployment import federation as federations

DAY = 86_400.0
RETENTION = 30 * DAY
SPOOL = 4 * 10**6
"""A node's spool. The hub's is three times as large."""
COLUMNS = {"bank": ["income", "debt", "defaulted"], "bureau": ["limit", "used", "arrears", "inquiries"]}
ROLES = {"guest": api.RolePlacement(("bank",)), "host": api.RolePlacement(("bureau",))}


class Calendar:
    """Shifts the POSIX time of all machines, and the monotonic clock of their timers and programs."""

    def __init__(self, monkeypatch):
        self.day = 0
        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + self.day * DAY)
        monkeypatch.setattr(inline, "Runtime", partial(inline.Runtime, monotonic=time.monotonic))

        # TLS reads the real clock, and would refuse a certificate that was renewed in the future.
        lifetime = 2000 * DAY
        lifetimes = Lifetimes(hub=lifetime, user_lifetime=lifetime)
        monkeypatch.setattr(federations, "HubSettings", partial(HubSettings, certificates=lifetimes))
        monkeypatch.setattr(federations, "enrol", partial(federations.enrol, seconds=lifetime))

    def __call__(self):
        return time.time() + self.day * DAY


def draw(rng, first, size):
    people = pd.DataFrame({"customer": [f"C{number}" for number in range(first, first + size)]})
    people["income"] = rng.lognormal(8, 0.4, size).round()
    people["debt"] = rng.lognormal(8, 0.5, size).round()
    people["limit"] = rng.lognormal(8, 0.6, size).round(-1)
    people["used"] = rng.lognormal(7.5, 0.6, size).round()
    people["arrears"] = rng.lognormal(5, 1, size).round() * (rng.random(size) < 0.3)
    people["inquiries"] = np.where(rng.random(size) < 0.05, np.nan, rng.poisson(1.5, size))

    risk = 2 * np.log(people.debt / people.income) + 1.5 * np.log(people.used / people.limit)
    risk += 1.5 * (people.arrears > 0) + 0.7 * people.inquiries.fillna(0) - 2
    return people.assign(defaulted=np.where(risk + rng.logistic(size=size) > 0, "yes", "no"))


def pass_day(rng, people, day):
    """Return the next day's table: people leave and come, amounts grow by a fifth in a year, and some change."""
    is_staying = (rng.random(len(people)) > 0.001) | (people.index == 0)
    people = people[is_staying].reset_index(drop=True)

    growth = 1.2 ** (1 / 365)
    amounts = ["income", "debt", "limit", "used", "arrears"]
    people[amounts] = (people[amounts] * growth).round(2)

    others = draw(rng, 10_000 * day, len(people) + rng.poisson(2))
    others[amounts] = (others[amounts] * growth**day).round(2)
    for column in [*amounts, "inquiries"]:
        people[column] = people[column].mask(rng.random(len(people)) < 0.03, others[column])
    return pd.concat([people, others[len(people) :]], ignore_index=True)


class Lenders:
    """The two nodes with their files. Their owners approve every run by hand."""

    def __init__(self, fed, folder):
        self.fed = fed
        self.files = {site: folder / f"{site}.csv" for site in COLUMNS}

    def export(self, site, people):
        people.to_csv(self.files[site], columns=["customer", *COLUMNS[site]], index=False, lineterminator="\n")

    async def start(self, site):
        bindings = {"rows": Binding(f"csv:{self.files[site]}"), "iris": Binding("sklearn:iris")}
        self.fed.workers[site] = inline.InlineWorkers(load_serialized)
        await self.fed.start_node(site, replace(self.fed.settings(site), data=bindings))

    async def restart(self, machine, crash):
        if machine == "hub":
            await self.fed.stop_hub(crash)
            await self.fed.start_hub()
        else:
            await self.fed.stop_node(machine, crash)
            await self.start(machine)

    async def submit(self, plan, **fields):
        run = await self.fed.submit(plan, **{"data": "rows", "roles": ROLES} | fields)
        for node in self.fed.nodes.values():
            await self.fed.until(lambda node=node: node.runs.state(run) == "pending" and node.runs.review(run))
            node.offers.approve(run)
        return run

    async def complete(self, plan, **fields):
        run = await self.submit(plan, **fields)
        view = await self.fed.end(run)
        assert view.status == "completed", view.cause
        return run

    async def score_batch(self, plan):
        """Return the points of all common customers."""
        run = await self.complete(plan)
        bank = self.fed.nodes["bank"]
        await self.fed.until(lambda: bank.runs.results(run))
        result = decode(bank.mailbox.frame(bank.runs.results(run)["guest"]), Result)
        predictions = decode(result.frame, (ScorecardPredictions, CountedScorecardPredictions))
        return pd.DataFrame(predictions.table()).set_index("id").points

    async def ask(self, service, customers):
        """Return a service's answer. The request is repeated only if a restart has interrupted it."""
        for number in (1, 2):
            request = PredictionRequest(number, [[customer] for customer in customers])
            frame = await self.fed.nodes["bank"].owner_requests.ask(service, request.tag, encode(request))
            answer = decode(frame, (PredictionAnswer, *PredictionAnswer.__subclasses__()))
            if "just restarted" not in answer.problem:
                break
        return answer

    async def accept(self, service, site):
        owner = self.fed.nodes[site].owner_requests
        await owner.review_exports(service, accept=False)
        return await owner.review_exports(service, accept=True)


@contextlib.asynccontextmanager
async def lenders(folder, calendar, people):
    hub = HubSettings(limits=HubLimits(spool=3 * SPOOL, max_message_size=3 * SPOOL, retention=RETENTION))
    limits = NodeLimits(spool=SPOOL, retention=RETENTION)
    policy = replace(federations.ANYTHING, approval="manual")
    parties = federations.rename_parties(federations.iris.__wrapped__(2), list(COLUMNS))

    options = {"hub": hub, "limits": limits, "policy": policy, "clock": calendar}
    async with federations.federation(folder, parties, start=(), **options) as fed:
        companies = Lenders(fed, folder)
        for site in COLUMNS:
            companies.export(site, people)
        await asyncio.gather(*map(companies.start, COLUMNS))
        yield companies
