"""Runs a plan on nodes whose owners approve it."""

from hansa.deployment.guard.policy import Policy

POLICY = Policy(protocols=("*",), learners=("*",), submitters=("*",), data=("*",))


async def run_approved(fed, plan):
    run = await fed.submit(plan.to_toml())

    def approve_until_ended():
        for node in fed.nodes.values():
            if node.runs.state(run) == "pending":
                node.offers.approve(run)
        return fed.hub.runs.table.get(run).status in ("completed", "failed", "stopped")

    await fed.until(approve_until_ended)
    return run
