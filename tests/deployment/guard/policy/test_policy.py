"""A node joins only the runs that its policy allows. A refusal cites the policy line and leaks no allowlist."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.aggregation import mean
from hansa.core.party import Party
from hansa.core.pipeline import ClientStage
from hansa.core.protocol import Protocol, Role
from hansa.core.terms import Terms
from hansa.deployment.guard.policy import Policy, Required, RunRequest, check, submitter_name
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.wire.plan_summary import PlanSummary, summary_of
from hansa.distillation import FedMD
from hansa.errors import ConfigError, PolicyRefused
from hansa.horizontal.engine.sampling import Fixed, Poisson, Sampling, Uniform, Weighted
from hansa.plan import Plan
from hansa.plan import parse as parse_plan

PARTIES = tuple(f"hospital-{letter}" for letter in "abcd")

PLAN = """
seed = 3
[protocol]
name = "fedavg"
rounds = 5
cohort = 4
quorum = 1.0
[learner]
name = "softmax"
[[aggregation]]
name = "clip"
clip_norm = 10.0
[[aggregation]]
name = "mean"
"""

CODE = PLAN.replace('name = "softmax"', 'name = "torch"\nmodel = "os:abort"')

ALLOWING = Policy(
    protocols=("fedavg",),
    learners=("softmax",),
    submitters=("ada",),
    data=("hearts",),
    require_stages=(Required("clip"),),
    min_parties=4,
    allow_open_sums=True,
)


def load_plan(text: str) -> Plan:
    return parse_plan(text, {})[0]


def request(plan: Plan, **changes: Any) -> RunRequest:
    return replace(RunRequest("run-1", plan.digest, "ada", "hearts", PARTIES), **changes)


def refusal(policy: Policy, plan: Plan, **changes: Any) -> str:
    with pytest.raises(PolicyRefused) as caught:
        check(policy, plan, request(plan, **changes))
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_allowed_run_passes() -> None:
    plan = load_plan(PLAN)
    check(ALLOWING, plan, request(plan))


def test_summary_round_trips_and_is_judged_like_plan() -> None:
    for text in (PLAN, PLAN.replace("10.0", "11.0"), PLAN.replace("cohort = 4", "cohort = 3"), CODE):
        plan = load_plan(text)
        summary = msgspec.msgpack.decode(msgspec.msgpack.encode(summary_of(plan)), type=PlanSummary)
        assert summary == summary_of(plan)
        policy = replace(ALLOWING, require_stages=(Required("clip", max={"clip_norm": 10.0}),))
        refusals = []
        for plan_or_summary in (plan, summary):
            try:
                check(policy, plan_or_summary, request(plan))
            except PolicyRefused as refused:
                refusals.append(str(refused))
        assert len(refusals) == (0 if text == PLAN else 2) and len(set(refusals)) <= 1


def test_empty_policy_allows_nothing() -> None:
    assert "[policy] submitters does not allow" in refusal(Policy(), load_plan(PLAN))


@pytest.mark.parametrize("setting", ["protocols", "learners", "submitters", "data", "aggregators"])
def test_each_allowlist_denies_and_wildcard_allows(setting: str) -> None:
    plan = load_plan(PLAN)
    changes: list[dict[str, Any]] = [{setting: ()}, {setting: ("other",)}]
    for change in changes:
        assert f"[policy] {setting} " in refusal(replace(ALLOWING, **change), plan)
    star: dict[str, Any] = {setting: ("*",)}
    check(replace(ALLOWING, **star), plan, request(plan))


def test_wildcard_is_not_a_glob() -> None:
    patterned: dict[str, Any] = {"protocols": ("fed*",)}
    assert "does not allow fedavg" in refusal(replace(ALLOWING, **patterned), load_plan(PLAN))


def test_per_party_learners_must_be_allowed() -> None:
    protocol = FedMD(rounds=1, quorum=1.0, learners={"hospital-b": hs.learners.MLP()})
    plan, policy = (
        Plan(protocol, load_plan(PLAN).learner, hs.clip(10.0) | mean()),
        replace(ALLOWING, protocols=("fedmd",)),
    )
    assert "does not allow mlp" in refusal(policy, plan)
    check(replace(policy, learners=("softmax", "mlp")), plan, request(plan))


NODE_TOML = """log_format = "json"

[data.hearts]
source = "csv:hearts.csv"

[policy]
submitters = ["ada"]
data = ["hearts"]
learners = ["softmax"]

# after the trial
protocols = ["fedavg"]
require_stages = ["clip"]
min_parties = 4
approval = "automatic"
allow_open_sums = true
"""


def test_refusal_cites_policy_line(tmp_path: Path) -> None:
    policy = parse(NodeSettings, NODE_TOML, tmp_path / "node.toml").policy
    plan = load_plan(PLAN.replace('"fedavg"', '"fedprox"').replace("cohort", "mu = 0.1\ncohort"))
    assert refusal(policy, plan).startswith("node.toml line 12: [policy] protocols does not allow fedprox")
    assert refusal(policy, load_plan(PLAN), submitter="bob").startswith("node.toml line 7: ")
    # An omitted setting is reported at its table's line.
    assert refusal(policy, load_plan(PLAN), server="hospital-b").startswith("node.toml line 6: [policy] aggregators")
    check(policy, load_plan(PLAN), request(load_plan(PLAN)))


def test_refusal_does_not_leak_allowlists() -> None:
    secret = replace(ALLOWING, submitters=("eve-secret",), data=("secret-study",), aggregators=("secret-host",))
    plan = load_plan(PLAN)
    assert "secret" not in refusal(secret, plan)
    assert "secret" not in refusal(replace(secret, submitters=("ada",)), plan)
    assert "secret" not in refusal(replace(secret, submitters=("ada",), data=("hearts",)), plan)


@pytest.mark.parametrize("text", ["x\ny", "x\u2028y", "a" * 10_000, "\x1b[2J"])
def test_request_fields_cannot_inject_log_lines(text: str) -> None:
    plan = load_plan(PLAN)
    for field in ("submitter", "data", "server", "digest"):
        message = refusal(ALLOWING, plan, **{field: text})
        assert message.isprintable() and len(message) < 300


def test_digest_is_recomputed() -> None:
    plan = load_plan(PLAN)
    assert "digest mismatch" in refusal(ALLOWING, plan, digest=plan.with_seed(4).digest)
    assert "digest mismatch" in refusal(ALLOWING, plan, digest="")
    assert "digest mismatch" in refusal(ALLOWING, plan, digest=plan.digest.upper())


def test_digest_allowlist() -> None:
    plan = load_plan(PLAN)
    check(replace(ALLOWING, plan_digests=(plan.digest,)), plan, request(plan))
    message = refusal(replace(ALLOWING, plan_digests=(plan.with_seed(4).digest,)), plan)
    assert "digests does not list" in message and plan.with_seed(4).digest[:16] not in message


@pytest.mark.parametrize("digest", ["", "a" * 63, "A" * 64, "a" * 64 + "\n", "*", "g" * 64])
def test_rejects_malformed_digest(digest: str) -> None:
    with pytest.raises(ConfigError, match="64 hexadecimal"):
        Policy(plan_digests=(digest,))


def test_operator_and_submitter_names_are_distinct() -> None:
    plan = load_plan(PLAN)
    assert "submitters" in refusal(ALLOWING, plan, submitter=submitter_name("operator", "ada"))
    check(
        replace(ALLOWING, submitters=("operator/ada",)),
        plan,
        request(plan, submitter=submitter_name("operator", "ada")),
    )
    assert "submitters" in refusal(
        replace(ALLOWING, submitters=("operator/ada",)), plan, submitter=submitter_name("submitter", "ada")
    )


@pytest.mark.parametrize("name", ["Ada", "ada ", "", "node/../ada", "operator/", "operator/*", "ada*", "ａda", "-a"])
def test_rejects_invalid_member_name(name: str) -> None:
    with pytest.raises(ConfigError, match="is not a valid name"):
        Policy(submitters=(name,))
    with pytest.raises(ConfigError, match="is not a valid name"):
        Policy(aggregators=(name,))


def test_missing_required_stage_is_refused() -> None:
    bare = PLAN.replace('[[aggregation]]\nname = "clip"\nclip_norm = 10.0\n', "")
    assert "requires the stage clip, which" in refusal(ALLOWING, load_plan(bare))


def test_default_secure_sum_does_not_count_as_clipping() -> None:
    plan = load_plan(PLAN.partition("[[aggregation]]")[0])

    assert "requires the stage clip, which" in refusal(ALLOWING, plan)
    check(replace(ALLOWING, require_stages=(Required("secure_sum"),), forbid_stages=("clip",)), plan, request(plan))


@pytest.mark.parametrize(("bound", "allowed"), [(0.5, True), (10.0, True), (10.1, False), (1e300, False)])
def test_stage_outside_required_bound_is_refused(bound: float, allowed: bool) -> None:
    policy = replace(ALLOWING, require_stages=(Required("clip", max={"clip_norm": 10.0}),))
    plan = load_plan(PLAN.replace("10.0", str(bound)))
    if allowed:
        check(policy, plan, request(plan))
    else:
        assert "clip_norm of at most 10" in refusal(policy, plan)


def test_bound_on_missing_setting_refuses() -> None:
    assert "strength of at least" in refusal(
        replace(ALLOWING, require_stages=(Required("clip", {"strength": 1.0}),)), load_plan(PLAN)
    )


def test_forbidden_stage_is_refused() -> None:
    assert '= ["clip"] does not allow the stage clip' in refusal(
        replace(ALLOWING, require_stages=(), forbid_stages=("clip",)), load_plan(PLAN)
    )


def test_gossip_has_no_stages_and_aggregates_one_peer() -> None:
    plan = Plan(hs.decentralized.DecentralizedSGD(rounds=3), load_plan(PLAN).learner)
    policy = replace(ALLOWING, protocols=("d_psgd",))
    assert "d_psgd uses no aggregation" in refusal(policy, plan, server="")
    policy = replace(policy, require_stages=())
    assert "does not allow an aggregate of 1" in refusal(policy, plan, server="")
    check(replace(policy, min_parties=1), plan, request(plan, server=""))


def test_min_parties_applies_to_groups() -> None:
    grouped = hs.clip(10.0) | hs.secure_groups(hs.trimmed_mean(1), groups=3, min_group_size=4)
    plan = Plan(hs.FedAvg(rounds=1, cohort=12, quorum=1.0), load_plan(PLAN).learner, grouped)
    parties = tuple(f"hospital-{number}" for number in range(12))
    run_request = replace(request(plan), parties=parties)
    check(replace(ALLOWING, min_parties=4), plan, run_request)
    with pytest.raises(PolicyRefused, match="= 5 does not allow groups of 4, whose sums the aggregator sees"):
        check(replace(ALLOWING, min_parties=5), plan, run_request)


def test_small_intersection_is_refused() -> None:
    policy = replace(ALLOWING, protocols=("psi", "secureboost"), require_stages=(), min_intersection=100)
    few, enough = hs.vertical.PSI(min_intersection=99), hs.vertical.PSI(min_intersection=100)
    assert "min_intersection = 100 does not allow an intersection of 99" in refusal(policy, Plan(few), server="")
    assert "intersection of 99 rows" in refusal(policy, Plan(hs.vertical.SecureBoost(align=few)), server="")
    check(
        policy,
        plan := Plan(hs.vertical.SecureBoost(align=enough, scheme="textbook-paillier")),
        request(plan, server=""),
    )


def test_psi_protocols_declare_min_intersection() -> None:
    kinds = [getattr(hs.vertical, name) for name in hs.vertical.__all__]
    aligning = [kind for kind in kinds if "align" in getattr(kind, "__dataclass_fields__", ())]
    terms = [kind(align=hs.vertical.PSI(min_intersection=7)).terms() for kind in aligning]
    assert len(terms) > 8 and all(item.common == 7 or item.rows_a_day for item in terms)


def test_request_names_server_only_if_protocol_has_one() -> None:
    plan = Plan(hs.decentralized.DecentralizedSGD(rounds=3), load_plan(PLAN).learner)
    gossip = replace(ALLOWING, protocols=("d_psgd",), require_stages=(), aggregators=("*",))
    assert "has no server" in refusal(gossip, plan, server="hub")
    assert "aggregators" in refusal(ALLOWING, load_plan(PLAN), server="")


def test_allowed_party_may_host_server() -> None:
    plan = load_plan(PLAN)
    check(replace(ALLOWING, aggregators=("hospital-a",)), plan, request(plan, server="hospital-a"))
    assert "aggregators" in refusal(replace(ALLOWING, aggregators=("hospital-a",)), plan)


@pytest.mark.parametrize(
    ("settings", "parties", "fewest"),
    [
        ({"cohort": 4, "quorum": 0.5}, 4, 2),
        ({"cohort": 4, "quorum": 1.0}, 4, 4),
        ({"cohort": 4, "quorum": 0.51}, 4, 3),
        ({"cohort": 4, "quorum": 1e-9}, 4, 1),
        ({"cohort": 100, "quorum": 1.0}, 4, 4),
        ({"cohort": 4, "quorum": 1.0, "sampling": Poisson()}, 4, 1),
        ({"cohort": 4, "quorum": 1.0, "sampling": Weighted((1.0, 1.0, 1.0, 1.0))}, 4, 4),
        ({"cohort": 4, "quorum": 1.0, "sampling": Fixed(("hospital-a", "hospital-b"))}, 4, 2),
        ({"cohort": 2, "quorum": 1.0, "sampling": Fixed(("hospital-a",))}, 4, 1),
        ({"cohort": 4, "quorum": 1.0, "sampling": Uniform()}, 1, 1),
        ({"cohort": 4}, 0, 0),
    ],
)
def test_minimum_aggregate_size(settings: dict[str, Any], parties: int, fewest: int) -> None:
    plan = Plan(hs.FedAvg(rounds=1, **settings), load_plan(PLAN).learner)
    assert plan.protocol.terms().min_contributions(PARTIES[:parties]) == fewest


def test_duplicate_party_counts_once() -> None:
    plan = load_plan(PLAN)
    assert "does not allow an aggregate of 2" in refusal(ALLOWING, plan, parties=("hospital-a", "hospital-b") * 2)


def test_custom_sampling_has_minimum_aggregate_of_one() -> None:
    @dataclass(frozen=True)
    class Favourites(Sampling):
        def draw(self, rng: Any, population: Any, cohort: int, round: int = 1) -> list[str]:
            return [population[0]]

    plan = Plan(hs.FedAvg(rounds=1, cohort=4, quorum=1.0, sampling=Favourites()), load_plan(PLAN).learner)
    assert plan.protocol.terms().min_contributions(PARTIES) == 1


def test_fedbuff_aggregate_is_its_buffer() -> None:
    from hansa.horizontal.fedbuff import FedBuff

    plan = Plan(FedBuff(rounds=1, concurrency=4, buffer_size=3, quorum=1.0), load_plan(PLAN).learner)
    assert plan.protocol.terms().min_contributions(PARTIES) == 3


def test_round_and_timeout_limits() -> None:
    assert "max_rounds = 4 does not allow 5 rounds" in refusal(replace(ALLOWING, max_rounds=4), load_plan(PLAN))
    check(replace(ALLOWING, max_rounds=5), load_plan(PLAN), request(load_plan(PLAN)))
    assert "max_deadline = 599" in refusal(replace(ALLOWING, max_deadline=599.0), load_plan(PLAN))
    check(replace(ALLOWING, max_deadline=600.0), load_plan(PLAN), request(load_plan(PLAN)))


def test_unbounded_protocol_is_refused() -> None:
    @dataclass(frozen=True)
    class Quiet(Protocol):
        def roles(self, learner: Any, aggregation: Any) -> Any:
            async def idle(me: Party) -> None: ...

            return {"server": Role(idle, {}, starts=True), "client": Role(idle, {}, multi_party=True, owns_data=True)}

        def terms(self) -> Terms:
            return Terms(rounds=None, timeout=None)

    plan = Plan(Quiet(), load_plan(PLAN).learner)
    policy = replace(ALLOWING, protocols=("*",), require_stages=())
    assert "unlimited number of rounds" in refusal(policy, plan)
    assert "unlimited number of seconds" in refusal(replace(policy, max_rounds=0), plan)


@pytest.mark.parametrize("allowed", [(), ("hospital.models:*",), ("os.path:*",), ("os:abort_",), ("o:*",)])
def test_unlisted_code_is_refused(allowed: tuple[str, ...]) -> None:
    policy = replace(ALLOWING, learners=("*",), allowed_imports=allowed)
    assert "[policy] allowed_imports" in refusal(policy, load_plan(CODE)) and "'os:abort'" in refusal(
        policy, load_plan(CODE)
    )


def test_code_references_are_found_in_nested_settings() -> None:
    @dataclass(frozen=True)
    class Odd(ClientStage[Any, Any]):
        settings: Any
        needs = ""

        def on_client(self, value: Any, context: Any, state: Any) -> Any:
            return value, state

    learner = load_plan(PLAN).learner
    nested = {"a": [{"b": ["x", {"os:key": 1}]}], "c": ("os:abort", 3)}
    for plan in (
        Plan(hs.FedAvg(rounds=1, cohort=1, sampling=Fixed(("os:abort", "os:key"))), learner),
        Plan(hs.FedAvg(rounds=1, cohort=1), learner, Odd(nested) | mean()),
    ):
        assert summary_of(plan).code == ("os:abort", "os:key")
    assert summary_of(load_plan(PLAN)).code == ()


@pytest.mark.parametrize("allowed", ["hospital.models:Net", "hospital.models:*", "*"])
def test_listed_code_passes(allowed: str) -> None:
    plan = load_plan(CODE.replace("os:abort", "hospital.models:Net"))
    check(replace(ALLOWING, learners=("torch",), allowed_imports=(allowed,)), plan, request(plan))


@pytest.mark.parametrize("name", ["os", "os:", ":x", "os:a.b", "*:x", "os.*", "os:a b", ""])
def test_rejects_malformed_code_entry(name: str) -> None:
    with pytest.raises(ConfigError, match=r"write package\.module:Name"):
        Policy(allowed_imports=(name,))


def test_sklearn_estimators_need_no_code_entry() -> None:
    text = PLAN.replace('name = "softmax"', 'name = "sklearn"\nestimator = "sklearn.linear_model:SGDClassifier"')
    plan = load_plan(text)
    check(replace(ALLOWING, learners=("sklearn",)), plan, request(plan))


def test_check_does_not_import_plan_code(monkeypatch: pytest.MonkeyPatch) -> None:
    import importlib

    real, imported = importlib.import_module, []

    def watch(name: str, package: str | None = None) -> Any:
        imported.append(name)
        return real(name, package)

    monkeypatch.setattr(importlib, "import_module", watch)
    refusal(replace(ALLOWING, learners=("*",)), load_plan(CODE.replace("os:abort", "antigravity:geohash")))
    assert "antigravity" not in imported


BUDGETED = PLAN.replace(
    'name = "mean"', 'name = "mean"\nweights = "uniform"\n[[aggregation]]\nname = "gaussian"\nnoise_multiplier = 4.0'
)


def test_exact_query_is_told_of_the_budget_before_min_rows() -> None:
    plan = load_plan('[protocol]\nname = "analysis"\nquery = { name = "statistics", columns = ["age"] }\n')
    policy = Policy(protocols=("analysis",), submitters=("ada",), data=("hearts",), min_rows=10)

    assert "min_rows = 10 does not allow" in refusal(policy, plan)
    assert "requires a privacy budget" in refusal(replace(policy, max_epsilon={"*": 3.0}), plan)


def test_max_epsilon_requires_plan_budget_within_limit() -> None:
    limited = replace(ALLOWING, max_epsilon={"hearts": 2.0})
    assert "max_epsilon = 2 requires a privacy budget" in refusal(limited, load_plan(BUDGETED))
    plan = load_plan(BUDGETED + "[privacy]\nepsilon = 3.0")  # five rounds cost epsilon 2.26
    assert "max_epsilon = 2 does not allow an epsilon of 2.26" in refusal(limited, plan)
    assert "2.26" in refusal(replace(ALLOWING, max_epsilon={"*": 2.0}), plan)
    check(replace(ALLOWING, max_epsilon={"hearts": 2.3, "*": 0.1}, trust_hub=True), plan, request(plan))
    large_population = load_plan(BUDGETED + "[privacy]\nepsilon = 3.0\npopulation = 100")  # a low sampling rate
    assert "assumes 100 sites with data, but the run has 4" in refusal(limited, large_population)
    large_delta = load_plan(BUDGETED + "[privacy]\nepsilon = 3.0\ndelta = 0.5")  # a vacuous guarantee
    assert "max_delta = 1e-05 does not allow a delta of 0.5" in refusal(limited, large_delta)


@given(
    st.builds(
        Policy,
        protocols=st.sampled_from([(), ("fedavg",), ("fedprox",), ("*",)]),
        learners=st.sampled_from([(), ("softmax",), ("*",)]),
        submitters=st.sampled_from([(), ("ada",), ("bob",)]),
        data=st.sampled_from([(), ("hearts",), ("lungs",)]),
        aggregators=st.sampled_from([(), ("hub",), ("hospital-a",)]),
        forbid_stages=st.sampled_from([(), ("clip",)]),
        min_parties=st.integers(1, 6),
        max_rounds=st.integers(0, 9),
        allow_open_sums=st.booleans(),
    )
)
def test_run_passes_iff_every_setting_allows_it(policy: Policy) -> None:
    plan = load_plan(PLAN)
    allowed = (
        bool({"fedavg", "*"} & set(policy.protocols))
        and bool({"softmax", "*"} & set(policy.learners))
        and "ada" in policy.submitters
        and "hearts" in policy.data
        and "hub" in policy.aggregators
        and "clip" not in policy.forbid_stages
        and policy.min_parties <= 4
        and (policy.max_rounds == 0 or policy.max_rounds >= 5)
        and (policy.allow_open_sums or policy.min_parties == 1)
    )
    try:
        check(policy, plan, request(plan))
    except PolicyRefused:
        assert not allowed
    else:
        assert allowed


@pytest.mark.parametrize(
    "settings",
    [
        {"min_parties": 0},
        {"max_rounds": -1},
        {"max_deadline": 0.0},
        {"max_deadline": float("inf")},
        {"max_epsilon": {"hearts": 0.0}},
        {"max_delta": 1.0},
    ],
    ids=str,
)
def test_rejects_out_of_range_limits(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Policy(**settings)


def test_line_numbers_are_not_a_setting(tmp_path: Path) -> None:
    named = parse(NodeSettings, NODE_TOML, tmp_path / "a.toml").policy
    assert named == parse(NodeSettings, "\n" + NODE_TOML, tmp_path / "b.toml").policy
    with pytest.raises(ConfigError, match="no setting 'lines'"):
        parse(NodeSettings, "[policy]\nlines = 3\n", tmp_path / "node.toml")
    assert {field.name for field in fields(Policy)} >= {"approval", "lines"}
