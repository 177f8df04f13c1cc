"""Plans and facts from which tests build the review of a pending run."""

from __future__ import annotations

from pathlib import Path

from hansa import plan as plans
from hansa.deployment.guard.run_facts import DataFacts, RiskFacts, RoleFacts, RunFacts
from hansa.deployment.node.owner_messages import PendingRun
from hansa.privacy.statement import Disclosure, Statement

FEDAVG = '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 3\nquorum = 1.0\n[learner]\nname = "softmax"\n'
MEAN = '[[aggregation]]\nname = "mean"\n'
SECURE = '[[aggregation]]\nname = "clip"\nclip_norm = 10.0\n[[aggregation]]\nname = "secure_sum"\n'
ANALYSIS = '[protocol]\nname = "analysis"\nquery = { name = "statistics", columns = ["age"] }\n'
AS_CLIENT = {
    "roles": {"server": ("server",), "client": ("north",)},
    "hosts": {"server": "hub", "north": "north"},
    "others": {"client": 2},
}
DISCLOSURE = Disclosure("server", "client", "Contribution", "one party's model update", 1, sender_roles=("client",))
STATEMENT = Statement("FedAvg", "", (DISCLOSURE,), (), "no noise hides a party", (), {})
NO_RISKS = RiskFacts("", has_open_sums=False, shows_small_counts=False, related_version="")
SOME_DATA = DataFacts("csv:table.csv", "", 200, ("age",), 0, {})


def parse(folder: Path, text: str) -> plans.Plan:
    (folder / "plan.toml").write_text(text)
    return plans.Plan.load(folder / "plan.toml")


def flatten(section, details: bool = False) -> str:
    items = [item for item in section.items if details or not item.is_detail]
    return " ".join([section.lead, *(" ".join([item.label, item.text, *item.points, *item.names]) for item in items)])


def make_facts(data: DataFacts = SOME_DATA, min_rows: int = 5) -> RunFacts:
    """Return the facts of a client whose server is the hub."""
    return RunFacts(
        node="node-0",
        digest="",
        asked=0.0,
        attempt=1,
        rounds=1,
        roles={"server": RoleFacts(("hub",), 0, here=False), "client": RoleFacts((), 4, here=True)},
        data=data,
        budget=None,
        related=None,
        code=(),
        programs=(),
        is_query=False,
        is_vertical=False,
        reports_metrics=True,
        risks=NO_RISKS,
        min_rows=min_rows,
    )


def make_request(run, name, submitter, data, plan, *, statement=STATEMENT, facts=None, **fields) -> PendingRun:
    """Return a pending run, by default one of FedAvg on a table."""
    return PendingRun(run, name, submitter, data, plan, statement, facts or make_facts(), **fields)
