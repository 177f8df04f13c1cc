"""The first screen of a review names the other sites, and marks those that the node has not met."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_struct

from hansa.deployment.guard.other_sites import OtherSites
from hansa.deployment.guard.run_facts import RoleFacts
from hansa.deployment.node.review.overview import split_review
from hansa.privacy.statement import statement
from tests.deployment.federation import ANYTHING, drive, federation, iris
from tests.deployment.node.reviews import flatten, make_facts, make_request, parse

PLAN = """
protocol = { name = "fedavg", rounds = 1, cohort = COHORT }
learner = "softmax"
aggregation = [{ name = "clip", clip_norm = 10.0 }, { name = "secure_sum" }]
"""


def find_sites(sections):
    (item,) = [item for section in sections for item in section.items if item.label == "Other sites"]
    assert not item.tone
    return item.text


@pytest.mark.slow
def test_site_is_new_until_a_run_with_it_has_begun(tmp_path):
    async def scenario():
        async with federation(tmp_path, iris(4)) as fed:

            async def restart(**policy):
                await fed.stop_node("node-0")
                await fed.start_node("node-0", fed.settings("node-0", replace(ANYTHING, approval="manual", **policy)))

            async def ask(n_sites, *, approve):
                node = fed.nodes["node-0"]
                run = await fed.submit(PLAN.replace("COHORT", str(n_sites)), parties=tuple(fed.names[:n_sites]))
                await fed.until(lambda: node.runs.state(run) == "pending", "the owner is asked")
                (pending,) = node.offers.pending()
                if approve:
                    node.offers.approve(run)
                else:
                    fed.hub.runs.stop(run, "the test")
                assert ((await fed.end(run)).status == "completed") == approve
                await fed.until(lambda: node.runs.state(run) == "ended", "the node is done")

                overview, _ = split_review(make_request(run, "trial", "ada", "iris", "", facts=pending.facts))
                return find_sites(overview).partition(".")[0]

            await restart()
            assert await ask(4, approve=False) == "node-1 (new), node-2 (new) and node-3 (new)"
            assert await ask(3, approve=True) == "node-1 (new) and node-2 (new)"
            assert await ask(3, approve=False) == "node-1 and node-2"

            await restart()
            assert await ask(4, approve=False) == "node-3 (new), node-1 and node-2"

            keys = {name: fed.nodes[name].credentials.sealing.public.fingerprint for name in fed.names[1:]}
            await restart(peers=keys)
            assert await ask(4, approve=False) == "node-1, node-2 and node-3"

    drive(scenario())


@pytest.mark.parametrize("are_peers", [False, True])
def test_only_the_details_say_that_the_hub_can_invent_sites(are_peers):
    facts = replace_struct(make_facts(), other_sites=OtherSites(("south",), 1, n_unnamed=2, are_peers=are_peers))
    overview, folded = split_review(make_request("r", "trial", "ada", "rows", "", facts=facts))

    assert find_sites(overview) == "south and 2 sites that the hub does not name."
    assert ("[policy] peers" in find_sites(folded)) != are_peers


def test_first_screen_stays_short_with_many_sites(tmp_path):
    names = tuple(f"site-{index:03}" for index in range(200))
    declared = statement(parse(tmp_path, 'protocol = "d_psgd"\nlearner = "softmax"\n'))
    roles = {"peer": RoleFacts(names, 1300, here=True, holds="model")}
    facts = replace_struct(make_facts(), roles=roles, other_sites=OtherSites(names, 1500, n_new=12))

    overview, folded = split_review(make_request("r", "trial", "ada", "rows", "", statement=declared, facts=facts))

    assert "site-009 (new) and 1,490 more (2 new)" in find_sites(overview)
    assert "site-010" not in " ".join(map(flatten, overview))
    assert "site-011 (new), site-012, " in find_sites(folded) and "site-199 and 1,300 more." in find_sites(folded)
