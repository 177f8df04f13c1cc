"""Statements show the maturity of a plan's constructions and flag toy keys; published_constructions_only selects or rejects."""

from dataclasses import dataclass, fields, replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.aggregation import encrypted_sum, two_server_sum, verifiable_sum
from hansa.aggregation.secure import secagg
from hansa.config import registry
from hansa.config.built_in_entries import COMPONENTS
from hansa.core.privacy import construction as c
from hansa.core.privacy.events import Mechanism, SelfComposed, SkellamEvent
from hansa.core.protocol import Protocol
from hansa.core.terms import Terms
from hansa.crypto.he.modular_arithmetic import FixedBaseTable
from hansa.crypto.secagg.pairwise_masks import MAX_COMPLETE_GRAPH, MaskingGroup
from hansa.errors import PlanError
from hansa.plan import parse
from hansa.privacy import account
from hansa.privacy.statement import statement
from hansa.vertical import PSI, InformationValue, MPCRegression, SecureBoost, VerticalRegression

PROTOCOLS = [registry.find("protocols", name) for name in registry.BUILT_IN["protocols"]]
VERTICAL = sorted({kind for kind in PROTOCOLS if kind.__module__.startswith("hansa.vertical")}, key=str)
KEYED = [
    (kind, "encryption" if "encryption" in kind.__dataclass_fields__ else "security_level")
    for kind in VERTICAL
    if kind.__dataclass_fields__.keys() & {"security_level", "encryption"}
]


def fedavg(aggregation=None, cohort=10, **settings):
    if aggregation is not None:
        settings["aggregation"] = hs.clip(1.0) | aggregation
    return hs.Plan(hs.FedAvg(rounds=2, cohort=cohort), hs.learners.Softmax(), **settings)


def unpublished(plan):
    return {used.name for used in plan.constructions if not (used.published or used.supplementary)}


@pytest.mark.parametrize(("kind", "setting"), KEYED)
def test_toy_keys_void_the_guarantee(kind, setting):
    toy, real = (statement(hs.Plan(kind(**{setting: level}))) for level in ("toy", "112-bit"))
    assert not toy.protects and "protects nothing" in toy.guarantee
    assert any(line.startswith(f'Warning: {setting} = "toy"') for line in toy.lines())
    assert "toy" not in " ".join([real.guarantee, *real.lines(), *real.threats])


@pytest.mark.parametrize(
    ("plan", "own"),
    [
        (fedavg(), [c.SPARSE_GRAPH]),
        (fedavg(hs.mean()), []),
        (fedavg(hs.secure_sum()), [c.SPARSE_GRAPH]),
        (fedavg(hs.secure_sum(complete_graph=True)), []),
        (fedavg(two_server_sum()), []),
        (fedavg(encrypted_sum(scheme="rlwe")), [c.RLWE_SUM]),
        (fedavg(verifiable_sum()), [c.NORM_PROOF]),
        (hs.Plan(SecureBoost()), [c.KKRT_PSI, c.OT_HISTOGRAMS, c.OKAMOTO_UCHIYAMA]),
        (hs.Plan(SecureBoost(scheme="paillier", align=PSI(min_intersection=10))), [c.SHORT_EXPONENT_PAILLIER]),
        (hs.Plan(SecureBoost(scheme="textbook-paillier", align=PSI(min_intersection=10))), []),
        (hs.Plan(MPCRegression(l1=0.1, align=PSI(method="ecdh"))), [c.SECURE_COMPARISON]),
        (hs.Plan(MPCRegression(encryption="112-bit"), inputs={"ids": "run:ids"}), [c.OKAMOTO_UCHIYAMA]),
    ],
)
def test_own_constructions_follow_the_settings(plan, own):
    assert unpublished(plan) == {used.name for used in own}


def test_every_builtin_privacy_stage_has_a_maturity():
    kinds = {name: registry.find("stages", name) for name in registry.BUILT_IN["stages"]}
    protective = {
        name
        for name, kind in kinds.items()
        if kind.__module__.startswith(("hansa.aggregation.secure", "hansa.aggregation.dp"))
        or (isinstance(kind, type) and Mechanism in kind.__mro__)
    }
    assert protective == {name for name, stage in COMPONENTS["stages"].items() if stage.constructions}

    constants = {name for group in COMPONENTS.values() for entry in group.values() for name in entry.constructions}
    assert all(isinstance(getattr(c, name), c.Construction) for name in constants)


@pytest.mark.slow
@pytest.mark.parametrize("stage", [hs.secure_sum, two_server_sum])
def test_a_run_that_agrees_on_session_keys_lists_them(stage, monkeypatch):
    contribute = Mock(wraps=secagg.contribute_in_session)
    monkeypatch.setattr(secagg, "contribute_in_session", contribute)
    rng = np.random.default_rng(0)
    tables = {site: pd.DataFrame({"age": rng.normal(size=60), "sick": [0, 1] * 30}) for site in "abc"}
    data = hs.data.load(tables, target="sick")

    plan = fedavg(stage(), cohort=3)
    run = hs.simulate(plan, data, emulate_secure_sums=False)

    assert contribute.called
    assert c.SESSION_KEYS in run.statement.constructions


@pytest.mark.parametrize("verify_norms", [False, True])
def test_a_fleet_lists_its_norm_proof_and_no_sum_of_sites(verify_norms):
    protocol = registry.find("protocols", "fleet")(population="app", cohort=1000, rounds=2, verify_norms=verify_norms)
    used = hs.Plan(protocol, hs.learners.Softmax()).constructions

    assert (c.PINE in used) == verify_norms
    assert c.HELPER_SUM in used and c.SESSION_KEYS not in used


def test_statement_lists_sparse_graph_only_for_large_runs():
    plan = fedavg(hs.secure_sum())
    assert c.SPARSE_GRAPH.min_parties == MAX_COMPLETE_GRAPH + 1
    assert not any("own" in text for label, text in statement(plan, 100).rows() if label == "Constructions")
    assert ("Constructions", f"own, unreviewed: {c.SPARSE_GRAPH.name}") in statement(plan, 101).rows()


@pytest.mark.parametrize("kind", [VerticalRegression, MPCRegression])
def test_published_only_keeps_and_lists_the_noise_on_the_targets(kind):
    rows = statement(hs.Plan(kind(), published_constructions_only=True)).rows()
    own = rows.index(("Constructions", f"own, unreviewed: {c.TARGET_NOISE.name}"))
    assert rows[own + 1] == ("  specified in", "specs/target-noise.md (in the source distribution)")


def test_complete_graph_shares_with_every_client():
    names = tuple(f"client-{number}" for number in range(300))
    sparse = MaskingGroup(names, (), (), bytes(32), 0.05, 0.05, len(names))
    assert len(sparse.holders(names[0])) < 100
    assert {*replace(sparse, complete_graph=True).holders(names[0])} >= {*names[1:]}


@pytest.mark.parametrize("kind", VERTICAL)
def test_published_only_makes_every_default_vertical_plan_comply(kind):
    inputs = {"model": "run:model"} if "Prediction" in kind.__name__ else {}
    plan = hs.Plan(kind(), inputs=inputs, published_constructions_only=True)
    assert plan.constructions and not unpublished(plan)
    assert parse(plan.to_toml(), {})[0] == plan


@pytest.mark.slow(except_for=["InformationValue"])
@pytest.mark.parametrize("kind", [kind for kind in VERTICAL if any(item.name == "scheme" for item in fields(kind))])
def test_published_only_runs_on_textbook_paillier(kind, monkeypatch):
    monkeypatch.delattr(FixedBaseTable, "random")  # the source of all short exponents
    short = {
        "epochs": 1,
        "trees": hs.learners.GradientBoosting(rounds=1, max_depth=1),
        "bins": 3,
        "security_level": "toy",
    }
    if kind is hs.vertical.TransferLearning:  # it warns that epochs has no effect
        del short["epochs"]
    protocol = kind(**{item.name: short[item.name] for item in fields(kind) if item.name in short})
    plan = hs.Plan(protocol, published_constructions_only=True)
    assert c.PAILLIER in plan.constructions and c.PAILLIER.maturity == "standard"
    ids, x = np.arange(60), np.random.default_rng(0).normal(size=(60, 2))
    bank, shop = hs.data.arrays(x[:, :1], (x.sum(1) > 0).astype(int), ids=ids), hs.data.arrays(x[:, 1:], None, ids=ids)
    hs.simulate(plan, {"guest": bank, "host": shop})


def test_published_only_selects_complete_graph():
    plan = fedavg(hs.secure_sum(), cohort=500, published_constructions_only=True)
    assert plan.aggregation == fedavg(hs.secure_sum(complete_graph=True), cohort=500).aggregation
    assert parse(plan.to_toml(), {})[0].digest == plan.digest
    assert "published_constructions_only" not in fedavg().to_toml()


@pytest.mark.parametrize(
    ("build", "remedy"),
    [
        (
            lambda: hs.Plan(SecureBoost(scheme="oblivious_transfer"), published_constructions_only=True),
            'set scheme = "textbook-paillier"',
        ),
        (
            lambda: hs.Plan(VerticalRegression(family="poisson"), published_constructions_only=True),
            'set family = "linear"',
        ),
        (lambda: fedavg(encrypted_sum(scheme="rlwe"), published_constructions_only=True), 'set scheme = "paillier"'),
        (lambda: fedavg(hs.discrete_gaussian(1.0) | hs.secure_sum(), published_constructions_only=True), "use skellam"),
    ],
)
def test_published_only_rejects_what_it_cannot_replace(build, remedy):
    with pytest.raises(PlanError, match=remedy):
        build()


@pytest.mark.parametrize(("multiplier", "steps", "rounds"), [(9.883, 415, 50), (1.1, 4096, 1), (2.0, 8, 10)])
def test_rdp_only_epsilon_bounds_the_formula_of_agarwal_et_al(multiplier, steps, rounds):
    orders, mu, delta = np.arange(2, 65), (multiplier * steps) ** 2, 1e-5
    rdp = rounds * (orders * steps**2 / (2 * mu) + ((2 * orders - 1) * steps**2 + 6 * steps**2) / (4 * mu**2))
    expected = np.min(rdp + np.log1p(-1 / orders) - np.log(delta * orders) / (orders - 1))
    epsilon = account(SelfComposed(SkellamEvent(multiplier, steps, rdp_only=True), rounds), delta).epsilon
    assert expected <= epsilon <= expected * (1.002 if steps > 100 else 2)


@pytest.mark.slow
def test_published_only_calibrates_budget_with_the_rdp_bound():
    default, published = (
        fedavg(privacy=hs.privacy.PrivacyBudget(3.0, unit="client"), published_constructions_only=flag)
        for flag in (False, True)
    )
    assert c.DISCRETE_ACCOUNTING in default.constructions and not unpublished(published)
    assert 1.03 < published.aggregation.codec.noise_multiplier / default.aggregation.codec.noise_multiplier < 1.15
    assert published.protocol.terms().rounds == 2 and parse(published.to_toml(), {})[0] == published


def test_published_only_gives_the_same_result():
    ids, x = np.arange(60), np.random.default_rng(0).normal(size=(60, 2))
    bank, shop = hs.data.arrays(x[:, :1], (x.sum(1) > 0).astype(int), ids=ids), hs.data.arrays(x[:, 1:], None, ids=ids)
    default, published = (
        hs.simulate(
            hs.Plan(InformationValue(bins=3, security_level="toy"), published_constructions_only=flag),
            {"guest": bank, "host": shop},
        )
        for flag in (False, True)
    )
    assert default.raise_if_failed().metrics == published.raise_if_failed().metrics
    assert 'security_level = "toy" the encryption protects nothing' in default.summary()


def test_plugin_is_undeclared_until_it_declares():
    @dataclass(frozen=True)
    class Plugin(Protocol):
        uses = frozenset()

        def roles(self, learner, aggregation):
            return {}

        def terms(self):
            return Terms(1, 1.0)

    class Declaring(Plugin):
        constructions = (c.PAILLIER,)

    assert [used.maturity for used in hs.Plan(Plugin()).constructions] == ["undeclared"]
    assert hs.Plan(Declaring(), published_constructions_only=True).constructions == (c.PAILLIER,)


def test_docs_table_matches_the_declarations():
    page = (Path(__file__).parents[2] / "docs" / "reference" / "cryptographic-constructions.md").read_text(
        encoding="utf-8"
    )
    rows = {
        f"| {used.name} | {c.MATURITY_LABELS[used.maturity]} | {used.basis}"
        + (f" (`{used.specification}`) |" if used.specification else " |")
        for used in c.CONSTRUCTIONS
    }
    assert {line for line in page.splitlines() if line.startswith("| ")} - {
        "| Construction | Maturity | Basis |"
    } == rows
    assert all(used.published or used.supplementary or used.alternative for used in c.CONSTRUCTIONS)
