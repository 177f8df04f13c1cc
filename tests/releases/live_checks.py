"""Checks of upgrades, secure training and refusals in a federation that mixes releases."""

from hansa.deployment.wire.waiting import find_waits
from tests.releases.live import CURRENT, SECURE_SUM, make_fedavg

# In the spellings of 0.3.0, so that commands of both releases can submit them.
TOP_K = '[[aggregation]]\nname = "top_k"\nshare = 0.5\n[[aggregation]]\nname = "mean"\n'
MORE_SETTINGS = """forbid = ["top_k"]
min_rows = 1
[data.skewed]
source = "csv:../{skewed_table}?target=ill"
publish = true
[data.scans]
source = "site:"
[bundles]
enabled = true
launcher = {{ command = ["{{python}}", "{{entry}}"] }}
"""
OUTLIER = "west"
"""The node whose dataset 'skewed' has another scale."""


def start(federation, hub, commands, nodes):
    federation.enrol(hub, commands, nodes)
    federation.write_rows("large.csv", scale=100)
    for name in nodes:
        skewed_table = "large.csv" if name == OUTLIER else "rows.csv"
        federation.extend_settings(name, MORE_SETTINGS.format(skewed_table=skewed_table))
    federation.start_nodes(nodes)


def check_upgrade(federation):
    """Both releases have the same rules for secure aggregation, so a run continues through the upgrade."""
    run = federation.submit(CURRENT, make_fedavg(rounds=10_000, aggregation=SECURE_SUM))
    federation.wait_for_run(run, round=2)
    federation.stop("hub", "east")
    federation.start_hub(CURRENT)
    reached = federation.wait_for_run(run, round=2).round
    federation.start_nodes({"east": CURRENT})
    continued = federation.wait_for_run(run, round=reached + 2)
    assert continued.status == "running", continued.cause


def check_secure_training(federation, commands):
    plan = make_fedavg(aggregation=SECURE_SUM)
    run = federation.submit(commands, plan)
    federation.assert_fetched_model(commands, "ada", run, federation.simulate(plan).params)


def make_query(min_rows):
    query = '{ name = "statistics", columns = ["a"] }'
    return f'[protocol]\nname = "analysis"\nmin_rows = {min_rows}\nquery = {query}\n{SECURE_SUM}'


def check_refusals(federation, commands, version="0.3.0"):
    """The hub reports each node's reason, and finds the remedy that fits it. ``version`` is that of the former release."""
    forbidden = federation.wait_for_run(federation.submit(commands, make_fedavg(aggregation=TOP_K)))
    assert (forbidden.status, forbidden.round) == ("failed", None)
    assert "top_k" in forbidden.cause
    is_hub_current = commands != CURRENT
    predates_0_5 = not is_hub_current and version in ("0.3.0", "0.4.0")
    assert ("--min-parties" if predates_0_5 else "change the plan") in forbidden.remedy

    # Only north is asked, so the remedy must come from the refusal of the other release's node.
    run = federation.submit(commands, make_fedavg(cohort=1), "--parties", "north", "--no-check", data="unknown")
    unbound = federation.wait_for_run(run)
    assert unbound.status == "failed"
    assert "--data NAME" in unbound.remedy
    assert "north" in federation.output(commands, "ada", "logs", run)


def list_waits(job):
    """Return the nodes for which a run is waiting, by reason."""
    job.refresh()
    return {wait.reason: tuple(sorted(wait.nodes)) for wait in find_waits(job.view)}
