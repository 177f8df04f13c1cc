"""The change that admits a refused request admits it, and changes the terms of no other submitter or dataset."""

from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest
from msgspec.structs import replace as replace_struct

from hansa.deployment.guard.offer_checks import list_offer_obstacles
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.node.refusals.proposal import propose_edit
from hansa.deployment.worker.description import describe
from hansa.errors import ConfigError
from tests.deployment.node.reviews import AS_CLIENT, MEAN

PLAN = '[protocol]\nname = "fedavg"\nrounds = 30\ncohort = 3\nquorum = 1.0\n[learner]\nname = "softmax"\n'
HISTOGRAMS = '[protocol]\nname = "boosting"\npropose_trees = false\n[learner]\nname = "boosted_trees"\n'
DATA = '[data.hearts]\nsource = "csv:h.csv"  # kept\n[data.lungs]\nsource = "csv:l.csv"\n'
POLICY = '[policy]\nprotocols = ["fedavg", "analysis"]\nlearners = ["softmax"]\n'
ADA = 'submitters = ["ada"]\ndata = ["hearts"]\n'
BOB = 'submitters = ["bob"]\ndata = ["hearts"]\n'
ALL = 'submitters = ["*"]\ndata = ["hearts", "lungs"]\n'
RULE = "[[policy.rules]]\n"


def propose(folder, policy, *, submitter="ada", data="hearts", code=(), text=PLAN, placement=AS_CLIENT):
    """Return the policies before and after the edit for a request, having checked that only the second allows it."""
    plan = describe(text, ())
    plan = replace_struct(plan, summary=replace_struct(plan.summary, code=code))
    offer = SimpleNamespace(
        bundle=b"",
        run="r",
        attempt=1,
        digest=plan.summary.digest,
        submitter=submitter,
        data=data,
        **placement,
    )

    file = folder / "node.toml"
    edited = propose_edit(policy + DATA, file, offer, plan, "north")
    old, new = (parse(NodeSettings, text, file) for text in (policy + DATA, edited))

    assert list_offer_obstacles(old, offer, plan, "north") and not list_offer_obstacles(new, offer, plan, "north")
    assert "# kept" in edited and replace(new, policy=old.policy) == old
    return old.policy, new.policy


def read_terms(policy, *run):
    terms = policy.select(*run)
    return replace(terms, submitters=(), data=(), rules=()) if terms.covers(*run) else None


@pytest.mark.slow(except_for=["scope10"])
@pytest.mark.parametrize(
    "scope",
    [
        "",
        ADA,
        BOB,
        ALL,
        'submitters = ["bob"]\ndata = ["lungs"]\n',
        'submitters = ["ada", "bob"]\ndata = ["lungs"]\n',
        ADA + RULE + BOB,
        RULE + BOB,
        RULE + ADA + "min_rows = 20\n",
        RULE + ALL + "min_rows = 20\n[policy.rules.disclosure]\nmax_levels = 7\n",
        RULE + ALL + 'protocols = ["analysis"]\n' + RULE + ALL + "min_rows = 20\n",
        'rules = [{ submitters = ["*"], data = ["*"] }]\n',
    ],
)
def test_change_concerns_one_submitter_dataset_and_setting(tmp_path, scope):
    old, new = propose(tmp_path, POLICY + "max_rounds = 10\n" + scope)

    for run in product(("hearts", "lungs"), ("ada", "bob", "eve"), ("fedavg", "analysis")):
        if run[:2] != ("hearts", "ada"):
            assert read_terms(new, *run) == read_terms(old, *run)

    run = ("hearts", "ada", "fedavg")
    assert read_terms(new, *run) == replace(old.select(*run), max_rounds=30, submitters=(), data=(), rules=())


@pytest.mark.parametrize(("scope", "rules"), [("", 0), (BOB, 0), (ALL.replace("*", "bob"), 1)])
def test_new_submitter_gets_only_the_dataset_that_she_asked_for(tmp_path, scope, rules):
    _, new = propose(tmp_path, POLICY + scope)
    assert len(new.rules) == rules and not new.grants("lungs", "ada")


def test_every_obstacle_is_removed_at_once(tmp_path):
    policy = '[policy]\nprotocols = ["analysis"]\naggregators = []\nmin_parties = 9\n'
    _, new = propose(tmp_path, policy, code=("hf:org/model",))

    assert (new.protocols, new.learners, new.aggregators) == (("analysis", "fedavg"), ("softmax",), ("hub",))
    assert (new.min_parties, new.allowed_models) == (3, ("hf:org/model",))


@pytest.mark.parametrize("approval", ["manual", "automatic"])
@pytest.mark.parametrize(
    ("text", "setting"),
    [(PLAN + MEAN, "allow_open_sums"), (HISTOGRAMS, "allow_exact_histograms")],
    ids=["open sums", "exact histograms"],
)
def test_weaker_method_is_admitted_by_its_own_setting_alone(tmp_path, text, setting, approval):
    policy = f'[policy]\nprotocols = ["*"]\nlearners = ["*"]\napproval = "{approval}"\n{ADA}'
    old, new = propose(tmp_path, policy, text=text)
    assert new == replace(old, **{setting: True})


@pytest.mark.parametrize(
    ("psi", "change"),
    [("ecdh", {"allow_okamoto_uchiyama": True}), ("kkrt", {"published_constructions_only": False})],
)
def test_unreviewed_constructions_are_all_admitted_only_if_the_exception_is_not_enough(tmp_path, psi, change):
    text = f'[protocol]\nname = "secureboost"\nscheme = "okamoto-uchiyama"\nalign = {{ method = "{psi}" }}\n'
    roles = {"guest": ("south",), "host": ("north",)}
    placement = {"roles": roles, "hosts": {"south": "south", "north": "north"}, "others": {}}

    old, new = propose(tmp_path, '[policy]\nprotocols = ["*"]\n' + ADA, text=text, placement=placement)
    assert new == replace(old, **change)


@pytest.mark.parametrize(
    ("policy", "request_", "cause"),
    [
        ("", {"data": "*"}, "one submitter and dataset"),
        ("", {"data": 'x"]\nmin_rows = 1'}, "one submitter and dataset"),
        ("", {"submitter": "*"}, "one submitter and dataset"),
        ("", {"data": "kidneys"}, "kidneys"),
        (ADA, {"code": ("hf:*",)}, "wildcard"),
        (ADA, {"code": ("lab.models:Net",)}, "allowed_imports"),
        (ADA + "max_epsilon = { hearts = 1.0 }\n", {}, "max_epsilon"),
        (ADA + 'require_stages = ["clip"]\n', {}, "require_stages"),
        (RULE + BOB + "min_rows = 20\n", {}, "min_rows"),
    ],
)
def test_no_change_is_proposed_for_wildcards_code_budgets_or_stricter_rules(tmp_path, policy, request_, cause):
    with pytest.raises(ConfigError, match=cause):
        propose(tmp_path, POLICY + policy, **request_)
