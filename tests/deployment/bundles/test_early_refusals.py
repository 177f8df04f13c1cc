"""What a node refuses before any approval, and the command with which its owner admits code."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hansa.config.bundles.format import Bundle
from hansa.deployment.guard.offer_checks import list_offer_obstacles
from hansa.deployment.guard.source_checks import list_source_obstacles
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.node.refusals import handlers
from hansa.deployment.node.refusals.messages import AcceptChange, AdmitRun
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.reasons import Obstacles
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.description import describe
from hansa.errors import ConfigError
from tests.deployment.federation import ANYTHING

BUNDLE = Bundle({"train.py": ""})
FEDAVG = 'protocol = { name = "fedavg", cohort = 3, quorum = 1.0 }\n'
LEARNERS = {
    "softmax": 'learner = "softmax"',
    "script": f'code = "{BUNDLE.digest}"\nlearner = {{ name = "script", program = "train.py" }}',
    "model": f'code = "{BUNDLE.digest}"\nlearner = {{ name = "torch", model = "train:Net" }}',
}
NODE = """[policy]
submitters = ["ada"]
data = ["rows"]
protocols = ["fedavg"]
learners = ["script"]
aggregators = ["south"]
[data.rows]
source = "folder:absent"
"""


@pytest.mark.parametrize(
    ("source", "readers"),
    [
        ("csv:absent.csv", {"softmax", "model"}),
        ("folder:absent?size=8", {"script", "model"}),
        ("folder:absent?transform=absent:mask", set()),
        ("text:absent", {"model"}),
        ("site:absent", {"script"}),
        ("loader:absent:load", {"script"}),
        ("python:absent:load", set(LEARNERS)),
    ],
)
def test_learner_is_refused_by_the_kind_of_binding(source, readers):
    for name, learner in LEARNERS.items():
        reasons = " ".join(list_source_obstacles(ANYTHING, Binding(source), describe(FEDAVG + learner), "north"))
        assert ("cannot read the dataset" in reasons) == (name not in readers)
        assert "absent" not in reasons


@pytest.mark.slow
def test_only_the_command_line_admits_code(tmp_path, monkeypatch):
    monkeypatch.setattr("hansa.deployment.bundles.settings.find_sandbox_problem", lambda: "")
    file = tmp_path / "node.toml"
    file.write_text(NODE)
    plan = replace(describe(FEDAVG + LEARNERS["script"]), cast={"server": "server", "north": "client"})
    offer = Offer(
        run="abcdef12",
        attempt=1,
        name="trial",
        plan=plan.plan,
        digest=plan.summary.digest,
        submitter="ada",
        data="rows",
        roles={"server": ("server",), "client": ("north",)},
        hosts={"server": "hub", "north": "north"},
        others={"client": 2},
        certificates={"hub": ""},
        seconds=0.0,
        bundle=BUNDLE.encoded,
    )

    node = Mock(settings=parse(NodeSettings, NODE, file), clock=float, credentials=SimpleNamespace(home=tmp_path))
    node.name = "north"
    node.offers.settle_settings = None
    refusal = Obstacles(tuple(list_offer_obstacles(node.settings, offer, plan, "north")))
    node.runs = SimpleNamespace(
        list_refused=lambda since: [offer.run],
        get_refusal=lambda _: refusal,
        offer=lambda _: offer,
        described=lambda _: plan,
    )
    assert "aggregators" in str(refusal) and "hansa approve abcdef --admit" in str(refusal)

    (refused,) = asyncio.run(handlers.list_refused(node)).runs
    assert "train.py" in refused.plan
    assert [word for word in ("format", "non_default", "deadline") if word in refused.plan] == []

    with pytest.raises(ConfigError, match="only on the node's machine"):
        asyncio.run(handlers.accept_change(node, AcceptChange(offer.run, refused.change.digest), "a console user"))
    assert file.read_text() == NODE

    asyncio.run(handlers.accept_change(node, AdmitRun(offer.run, refused.change.digest), "the owner"))
    node.settings = parse(NodeSettings, file.read_text(), file)
    assert not list_offer_obstacles(node.settings, offer, plan, "north")
    assert not asyncio.run(handlers.list_refused(node)).runs
