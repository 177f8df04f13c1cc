"""Plans and facts from which tests build the review of a pending run."""

from __future__ import annotations

from pathlib import Path

from hansa import plan as plans
from hansa.deployment.guard.run_facts import DataFacts, RoleFacts, RunFacts

FEDAVG = '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 3\nquorum = 1.0\n[learner]\nname = "softmax"\n'
SECURE = '[[aggregation]]\nname = "clip"\nclip_norm = 10.0\n[[aggregation]]\nname = "secure_sum"\n'
ANALYSIS = '[protocol]\nname = "analysis"\nquery = { name = "statistics", columns = ["age"] }\n'


def parse(folder: Path, text: str) -> plans.Plan:
    (folder / "plan.toml").write_text(text)
    return plans.Plan.load(folder / "plan.toml")


def flatten(section, details: bool = False) -> str:
    items = [item for item in section.items if details or not item.is_detail]
    return " ".join([section.lead, *(" ".join([item.label, item.text, *item.points, *item.names]) for item in items)])


def make_facts(data: DataFacts, min_rows: int = 5) -> RunFacts:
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
        min_rows=min_rows,
    )
