"""Submits a plan to three sites whose owners approve it once they have seen its review."""

from hansa.config.checkpoints import locate
from hansa.deployment.wire import api
from tests.data.embedded_sites import SITES
from tests.deployment.federation import DATA


async def submit(fed, plan):
    files = {digest: locate(name, digest) for name, digest in plan.checkpoints.items()}
    files |= plan.files
    request = api.Submit(plan.for_parties(len(SITES)).to_toml(), data=DATA, parties=SITES)
    return (await fed.caller.submit(request, files)).run


async def wait_for_reviews(fed, run):
    def has_failed():
        return fed.hub.runs.table.get(run).status == "failed"

    await fed.until(lambda: has_failed() or all(node.runs.review(run) for node in fed.nodes.values()))
    assert not has_failed(), (await fed.view(run)).cause
    assert [node.runs.review(run).problem for node in fed.nodes.values()] == [""] * len(SITES)


async def approve(fed, run):
    await wait_for_reviews(fed, run)
    for node in fed.nodes.values():
        node.offers.approve(run)


async def require_completion(fed, run):
    view = await fed.end(run)
    assert view.status == "completed", view.cause
