"""Which runs need protocol 2, and how the hub and its nodes keep older machines out of them."""

import dataclasses

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from packaging.version import Version

from hansa.core.wire_features import Peers, WireFeature
from hansa.deployment.machine.settings import HubPolicy, HubSettings
from hansa.deployment.transport import handshake
from hansa.deployment.wire import versions
from hansa.deployment.wire.packets import SOFTWARE
from hansa.deployment.wire.versions import Peer
from hansa.deployment.worker.description import describe
from hansa.errors import VersionMismatch
from tests.deployment.federation import ANYTHING, drive, federation

SOFTMAX = '[learner]\nname = "softmax"\n'
CLIP = '[[aggregation]]\nname = "clip"\nbound = 5.0\n'
FEDAVG = f'[protocol]\nname = "fedavg"\nrounds = 2\ncohort = 30\nquorum = 1.0\n{SOFTMAX}{CLIP}'
SECURE_SUM = '[[aggregation]]\nname = "secure_sum"\n'
SECURE = {
    **{name: f'{FEDAVG}[[aggregation]]\nname = "{name}"\n' for name in ("secure_sum", "encrypted_sum", "two_server_sum", "proven_sum")},
    "secure_groups": f'{FEDAVG}[[aggregation]]\nname = "secure_groups"\ngroups = 3\nrule = {{ name = "trimmed_mean", byzantine = 1 }}\n',
    "hierarchical": f'[protocol]\nname = "hierarchical"\nrounds = 2\ncohort = 30\nedges = 1\n{SOFTMAX}{CLIP}{SECURE_SUM}',
    "fedmd": f'[protocol]\nname = "fedmd"\nrounds = 2\n{SOFTMAX}{CLIP}{SECURE_SUM}',
    "boosting": f'[protocol]\nname = "boosting"\nrounds = 2\n[learner]\nname = "boosted_trees"\n{CLIP}{SECURE_SUM}',
    "analysis": f'[protocol]\nname = "analysis"\nquery = {{ name = "statistics", columns = ["a"] }}\n{CLIP}{SECURE_SUM}',
    "privacy": f'[protocol]\nname = "fedavg"\nrounds = 2\ncohort = 30\n{SOFTMAX}[privacy]\nepsilon = 3.0\ndelta = 1e-5\n',
}  # fmt: skip


def as_stored_by_0_2(described):
    return replace(described, summary=replace(described.summary, min_protocol=0, wire_features=UNSET))


@pytest.mark.parametrize("name", SECURE)
def test_secure_aggregation_needs_protocol_2(name):
    described = describe(SECURE[name])
    later = {"analysis": 3, "privacy": 4}  # for the output checks, and for the estimate of the clip norm
    assert described.summary.min_protocol == later.get(name, 2), described
    assert not versions.began_under_old_rules(described)
    assert versions.began_under_old_rules(as_stored_by_0_2(described))


@pytest.mark.parametrize(
    ("protocol", "required"),
    [
        ('name = "secureboost"', 2),
        ('name = "secureboost"\nscheme = "oblivious_transfer"', 2),
        ('name = "secureboost"\nscheme = "paillier"', 2),
        ('name = "vertical_regression"\nfamily = "linear"', 2),
        ('name = "mpc_regression"\nfamily = "linear"', 2),
        ('name = "mpc_regression"\nfamily = "linear"\nencryption = "112-bit"', 2),
    ],
)
def test_salted_masks_and_target_noise_need_protocol_2(protocol, required):
    described = describe(f"[protocol]\n{protocol}\n")
    assert versions.required_protocol(described) == required
    assert versions.began_under_old_rules(as_stored_by_0_2(described)) == (required == 2)


@pytest.mark.parametrize("name", ["vertical_regression", "mpc_regression"])
def test_vertical_logistic_regression_needs_protocol_3(name):
    assert versions.required_protocol(describe(f'[protocol]\nname = "{name}"\n')) == 3


def test_secureboost_under_textbook_paillier_needs_protocol_4():
    described = describe('published_constructions_only = true\n[protocol]\nname = "secureboost"\n')
    reason = versions.explain_outdated(described, versions.Peer("0.4.0", 3), "bank", "the hub")
    assert "textbook Paillier" in reason and "0.5.0" in reason


@pytest.mark.parametrize("definitions", ["", 'target = "ill"\n'])
def test_the_message_names_the_feature_that_decides_the_version(definitions):
    described = describe(f'{definitions}{SECURE["encrypted_sum"]}scheme = "paillier"\n')
    reason = versions.explain_outdated(described, Peer("0.4.0", 3), "north", "the hub")
    assert f"{WireFeature.PAILLIER_SUM.label} needs protocol 4" in reason


def test_every_feature_has_a_release_that_is_not_in_the_future():
    assert all(Version(feature.release) <= Version(SOFTWARE) for feature in WireFeature)


def test_a_run_supports_what_its_oldest_node_does():
    known = {"old": Peer("0.4.0", 3), "future": Peer("99.0.0", 99)}
    assert versions.combine_peers(["future"], known) == Peers()
    assert versions.combine_peers(["old", "future"], known) == Peers(3)
    assert not any(map(versions.combine_peers(["future", "unknown"], known).support, WireFeature))


def test_plain_aggregation_needs_protocol_1():
    described = describe(f'{FEDAVG}[[aggregation]]\nname = "mean"\n')
    assert versions.required_protocol(described) == 1
    assert not versions.began_under_old_rules(as_stored_by_0_2(described))
    assert versions.explain_outdated(described, Peer("0.1.0", 1), "north", "the hub") == ""


@pytest.mark.parametrize("name", ["adabest", "fedbn", "fedrep", "ifca", "perfedavg"])
def test_clients_that_report_example_counts_are_kept_out_of_a_uniform_average(name):
    plan = f'[protocol]\nname = "{name}"\nrounds = 2\ncohort = 3\n{SOFTMAX}[[aggregation]]\nname = "mean"\n'
    release_0_3 = Peer("0.3.0", 2)

    reason = versions.explain_outdated(describe(plan), release_0_3, "north", "the hub")
    assert f'{name} without mean("uniform") needs protocol 3' in reason

    # The server ignores the reported weights here, so both releases compute the same.
    for weights in ('"uniform"', "{ north = 1.0, south = 2.0 }"):
        assert (
            versions.explain_outdated(describe(f"{plan}weights = {weights}\n"), release_0_3, "north", "the hub") == ""
        )


@pytest.mark.parametrize(("over", "required"), [("rounds", 3), ("epochs", 1)])
def test_a_distillation_schedule_over_rounds_needs_protocol_3(over, required):
    optimizer = f'{{ name = "adam", schedule = {{ name = "step_decay", every = 1, gamma = 0.5, over = "{over}" }} }}'
    plan = f'[protocol]\nname = "fedmd"\nrounds = 2\ndistillation.optimizer = {optimizer}\n{SOFTMAX}'
    assert versions.required_protocol(describe(plan)) == required


def test_only_legacy_version_is_ambiguous():
    peers = [Peer("0.1.0", 1), Peer("typescript", 1), Peer("0.3.0", 2), versions.UNSUPPORTED]
    assert [peer.release for peer in peers] == ["0.2.0", "typescript", "0.3.0", "0.1.0"]


@pytest.mark.parametrize(("newest", "oldest", "remedy"), [(0, 0, "the hub"), (9, 8, "this machine")])
def test_command_refuses_hub_without_shared_protocol(newest, oldest, remedy):
    with pytest.raises(VersionMismatch, match=f"Hansa 7.0.0 .* Hansa {SOFTWARE} .*upgrade {remedy}$"):
        versions.require_hub_protocol("7.0.0", newest, oldest)


@pytest.mark.parametrize("away", [False, True])
@pytest.mark.slow
def test_secure_run_continues_without_protocol_1_node(away, tmp_path, monkeypatch):
    plan, hello = SECURE["secure_sum"].replace("cohort = 30", "cohort = 3"), handshake.hello

    async def scenario():
        async with federation(tmp_path, start=["node-0", "node-1", "node-2"]) as fed:
            monkeypatch.setattr(handshake, "hello", lambda *given: replace(hello(*given), protocol=1, software="0.1.0"))
            run = await fed.submit(plan, least=3) if away else ""
            node = await fed.start_node("node-3")
            await node.connected.wait()
            view = await fed.end(run or await fed.submit(plan, least=3))
            assert view.status == "completed", view.cause
            (participant,) = [participant for participant in view.participants if participant.answer != "accepted"]
            assert (participant.party, participant.answer) == ("node-3", "refused")
            assert f"node-3 runs Hansa 0.2.0 and the hub {SOFTWARE}" in participant.reason
            assert not node.runs.state(view.run)

    drive(scenario())


def make_head_first():
    from torch import nn

    class HeadFirst(nn.Module):
        def __init__(self):
            super().__init__()
            self.out, self.hidden = nn.Linear(4, 3), nn.Linear(4, 4)

        def forward(self, x):
            return self.out(self.hidden(x).relu())

    return HeadFirst()


@pytest.mark.slow
def test_layer_groups_are_rejected_before_round_1_with_a_protocol_1_node(tmp_path, monkeypatch):
    code, hello = f"{__name__}:make_head_first", handshake.hello
    policy = dataclasses.replace(ANYTHING, code=(code,))
    plan = f'[learner]\nname = "torch"\nmodel = "{code}"\n[protocol]\nname = "fedper"\nrounds = 1\ncohort = 4\nquorum = 1.0\n'

    async def scenario():
        hub, start = HubSettings(policy=HubPolicy(code=(code,))), ["node-0", "node-1", "node-2"]
        async with federation(tmp_path, policy=policy, hub=hub, start=start) as fed:
            monkeypatch.setattr(handshake, "hello", lambda *given: replace(hello(*given), protocol=1, software="0.1.0"))
            await (await fed.start_node("node-3")).connected.wait()
            view = await fed.end(await fed.submit(plan))
            assert (view.status, view.round) == ("failed", None)
            assert "upgrade node-3 to Hansa 0.3.0, or set the protocol's head" in view.cause
            view = await fed.end(await fed.submit(f'{plan}head = ["out.*"]\n'))
            assert view.status == "completed", view.cause

    drive(scenario())


@pytest.mark.parametrize(
    ("protocol", "aggregation", "required"),
    [
        ('name = "scaffold"', "", 1),
        ('name = "scaffold"', CLIP, 3),
        ('name = "mimelite"', '[[aggregation]]\nname = "soteria"\n', 3),
        ('name = "fedavg"', '[[aggregation]]\nname = "soteria"\n', 1),
        ('name = "scaffold"', '[[aggregation]]\nname = "top_k"\nfraction = 0.1\n', 1),
        ('name = "feddyn"', '[[aggregation]]\nname = "top_k"\nfraction = 0.1\n', 3),
        ('name = "fedavg"\nbroadcast = { name = "quantize" }', "", 1),
        ('name = "fedbabu"\nbroadcast = { name = "quantize" }', "", 3),
    ],
)
def test_client_state_and_frozen_layers_under_compression_need_protocol_3(protocol, aggregation, required):
    text = f'[protocol]\n{protocol}\nrounds = 2\ncohort = 3\n{SOFTMAX}{aggregation}[[aggregation]]\nname = "mean"\n'
    assert versions.required_protocol(describe(text)) == required


def test_secure_sum_with_the_algorithms_weights_needs_protocol_3():
    protocol = '[protocol]\nname = "fedbn"\nweights = "examples"\nrounds = 2\ncohort = 3\n'
    described = describe(f"{protocol}{SOFTMAX}{CLIP}{SECURE_SUM}")
    assert "needs protocol 3" in versions.explain_outdated(described, Peer("0.3.0", 2), "north", "the hub")
