"""Standard and former spellings are interchangeable, and the former one stays canonical."""

import dataclasses
import json
import pickle
import re
import tomllib
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import get_args, get_type_hints

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.cli.plan_file import read_plan
from hansa.cli.plan_summary import explanation
from hansa.config import registry, respell, spellings
from hansa.config.settings import settings
from hansa.core.learner import SupportsSplit
from hansa.deployment import NodeSettings, Policy
from hansa.deployment.machine import policy as policies
from hansa.deployment.machine import settings as machine
from hansa.deployment.placement import Deployment
from hansa.errors import ConfigError, PlanError, PolicyRefused
from hansa.learner import Splits
from hansa.learners import MLP, BoostedTrees, GradientBoosting
from hansa.plan import parse
from hansa.reporting.compare import compare
from hansa.search.trial_runner import with_settings
from hansa.vertical import PSI, FeatureSelection, InformationValue, PredictionService, SplitLearning
from tests.cli.submission import load_submission
from tests.config.spelling_cases import ALIAS, PLANS, spelled

ROOT = Path(__file__).parents[2]
RELEASED = json.loads(Path(__file__).with_name("spelling_digests.json").read_text(encoding="utf-8"))
CLASSES = (
    Analysis,
    FeatureSelection,
    InformationValue,
    BoostedTrees,
    Deployment,
    GradientBoosting,
    Policy,
    PredictionService,
    PSI,
    SplitLearning,
)
SETTINGS = [(kind, *pair) for kind in CLASSES for pair in spellings.renames_of(kind).settings.items()]
NAMES = [(group, *pair) for group, names in spellings.NAMES.items() for pair in names.items()]
VALUES = {
    "max_queries": {"hearts": 3},
    "max_delta": 1e-7,
    "min_bin_share": 0.1,
    "max_epsilon": {"hearts": 3.0},
    "top_rate": 0.5,
    "other_rate": 0.25,
    "min_split_gain": 0.5,
}
BOTH = pytest.mark.parametrize("standard", [True, False], ids=["standard", "former"])


def plan_of(case, standard=True):
    return parse(spelled(PLANS[case], standard), {})[0]


@BOTH
@pytest.mark.parametrize("case", PLANS)
def test_digest_and_canonical_text_are_those_of_0_2_0(case, standard):
    plan = plan_of(case, standard)
    assert {"digest": plan.digest, "text": plan.to_toml()} == RELEASED[case]
    assert plan == parse(plan.to_toml(), {})[0]


def test_cases_cover_every_alias_in_every_component():
    covered = {pair for template in PLANS.values() for pair in ALIAS.findall(template)}
    assert covered >= {(standard, former) for _, standard, former in NAMES}
    assert covered >= {(standard, former) for kind, standard, former in SETTINGS if kind not in (Policy, Deployment)}
    assert {kind.__name__ for kind in CLASSES} | {"Limits"} == {
        name for name, renames in spellings.COMPONENTS.items() if renames.settings
    }
    for name in registry.BUILT_IN["protocols"]:
        if "align" in getattr(registry.find("protocols", name), "__dataclass_fields__", ()):
            assert f"{registry.standard_name('protocols', name)}.align" in PLANS


@pytest.mark.parametrize("case", PLANS)
def test_tables_convert_between_spellings(case):
    standard, former = (tomllib.loads(spelled(PLANS[case], spelling)) for spelling in (True, False))
    assert respell.to_canonical(standard) == former == respell.to_canonical(former)
    assert respell.to_standard(former) == standard


@pytest.mark.parametrize("group", spellings.NAMES)
def test_conversion_reaches_every_nested_component(group):
    for name in registry.BUILT_IN[group]:
        for key, hint in get_type_hints(registry.find(group, name)).items():
            for kind in (hint, *get_args(hint)):
                place = f"{getattr(kind, '__module__', '')}:{getattr(kind, '__qualname__', '')}"
                if registry.ABSTRACT.get(place) == "stages":
                    assert respell.to_canonical({key: "signsgd"}) == {key: "one_bit"}, (name, key)
                elif spellings.renames_of(kind).settings:
                    assert spellings.renames_of(kind).table == key, (name, key)


def test_conversion_leaves_free_form_tables_and_foreign_components():
    tables = {
        "name": "psi",
        "protocol": {"name": "mine", "trees": {"top_rate": 1}, "codec": "signsgd"},
        "learner": {"name": "torch", "engine": "low_rank", "options": {"name": "signsgd", "codec": "one_bit"}},
    }
    assert respell.to_canonical(tables) == tables == respell.to_standard(tables)


def test_submit_sends_the_canonical_spelling(tmp_path):
    template = PLANS["trees"] + "[deployment]\n<min_parties|least> = 2\n"
    (file := tmp_path / "plan.toml").write_text(spelled(template, True))
    text, _, placed, _ = load_submission(file, [])
    assert tomllib.loads(text) == tomllib.loads(spelled(template, False)) and placed.min_parties == 2


@pytest.mark.parametrize(("group", "standard", "former"), NAMES)
def test_registry_lists_the_standard_name_and_finds_both(group, standard, former):
    names = registry.names(group)
    assert standard in list(names) and former not in list(names)
    assert former in names and names[former] == names.get(former) == names[standard]
    assert registry.find(group, standard.upper().replace("_", "-")) is registry.find(group, former)
    with pytest.raises(ConfigError, match=f"did you mean '{standard}'"):
        registry.find(group, f"{former}x")


def test_an_installed_package_keeps_a_name_that_became_an_alias(monkeypatch):
    point = EntryPoint("signsgd", "hansa.aggregation.compression.top_k:TopK", "hansa.stages")
    monkeypatch.setattr(registry, "_entry_points", lambda group: (point,) if group == "stages" else ())
    assert registry.find("stages", "signsgd") is hs.aggregation.TopK and not registry.is_built_in("stages", "signsgd")
    assert registry.find("stages", "one_bit") is hs.aggregation.SignSGD
    assert registry.standard_name("stages", "one_bit") == "one_bit"


@pytest.mark.parametrize(("group", "standard", "former"), NAMES)
def test_python_exports_have_both_spellings(group, standard, former):
    kind = registry.find(group, standard)
    if group == "stages":
        assert getattr(hs, standard) is getattr(hs, former) and standard in dir(hs) and former not in dir(hs)
    elif old := spellings.renames_of(kind).class_name:
        assert getattr(hs.vertical, old) is kind is getattr(hs.vertical, kind.__name__)
    else:
        assert kind is hs.DPSGD


@pytest.mark.parametrize(("kind", "standard", "former"), SETTINGS)
def test_keywords_attributes_and_replace(kind, standard, former):
    value = {"hearts": 3} if (kind, standard) == (Policy, "max_rows_per_day") else VALUES.get(standard, 3)
    others = (
        {"top_rate": 0.1}
        if standard == "other_rate"
        else {"query": Statistics(columns=("x0",))}
        if kind is Analysis
        else {}
    )
    base = kind(**others)
    instances = [dataclasses.replace(base, **{name: value}) for name in (standard, former)]
    instances += [kind(**others, **{name: value}) for name in (standard, former)]
    for item in instances:
        assert item == instances[0] != base and getattr(item, standard) == getattr(item, former) == value
    assert dataclasses.asdict(instances[0])[former] == value and dataclasses.replace(instances[0]) == instances[0]
    assert f"{standard}=" in repr(instances[0]) and standard in {item.name for item in settings(kind) if item.about}
    for both in ({standard: value, former: value}, {former: value, standard: value}):
        makers = [lambda **changes: kind(**others, **changes)]
        # replace() appends the first field right after the caller's keywords, so there the two cannot be told apart.
        if [*both] != [standard, dataclasses.fields(kind)[0].name]:
            makers.append(lambda **changes: dataclasses.replace(base, **changes))
        for make in makers:
            with pytest.raises(ConfigError, match=f"'{standard}' and '{former}'"):
                make(**both)
    with pytest.raises(dataclasses.FrozenInstanceError):
        setattr(base, former, value)


def test_a_former_value_is_kept_and_equals_the_standard_one():
    former, standard = PSI(method="multiplication"), PSI(method="ecdh")
    assert (former.method, standard.method) == ("multiplication", "ecdh")
    assert len({former, standard, PSI(method="oblivious_transfer")}) == 2


def test_subclasses_and_pickles_of_0_2_0_keep_their_settings():
    @dataclasses.dataclass(frozen=True)
    class Tuned(GradientBoosting):
        least_rows: int = 4

    assert Tuned().limits.least_rows == 4 and Tuned(least_rows=6).min_samples_leaf == 6
    old = GradientBoosting()
    vars(old)["least_rows"] += 1
    assert pickle.loads(pickle.dumps(old)).min_samples_leaf == 21


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("ahead = 1\npipeline_depth = 1", r"line 4: .*'pipeline_depth' and 'ahead'"),
        ('ahead = "one"', r"line 3: \[protocol.ahead\]"),
        ('epochs = 1\npipeline_depth = "one"', r"line 4: \[protocol.pipeline_depth\]"),
        ("ahaed = 1", r"line 3: .*'split_learning' has no setting 'ahaed'; did you mean 'pipeline_depth'"),
        ("ahead = -1", r"SplitLearning.pipeline_depth must be"),
        ('align = { method = "edch" }', r"did you mean 'ecdh'"),
    ],
)
def test_errors_have_the_line_and_the_standard_spelling(lines, message):
    with pytest.raises(PlanError, match=message):
        parse(f'[protocol]\nname = "split_network"\n{lines}', {})


@BOTH
@pytest.mark.parametrize("setting", ["min_samples_leaf", "least_rows"])
@pytest.mark.parametrize(("case", "table"), [("trees", "protocol.trees"), ("boosted_trees", "learner")])
def test_set_and_search_override_either_spelling(tmp_path, standard, setting, case, table):
    (file := tmp_path / "plan.toml").write_text(spelled(PLANS[case], standard))
    text, changed, _ = read_plan(file, [f"{table}.{setting}=8"])
    plan = parse(text, {})[0]
    assert (plan.protocol.trees if case == "trees" else plan.learner).min_samples_leaf == 8
    assert with_settings(tomllib.loads(file.read_text()), {f"{table}.{setting}": 8}) == changed


def test_set_and_search_reject_both_spellings(tmp_path):
    (file := tmp_path / "plan.toml").write_text(spelled(PLANS["psi"], True))
    with pytest.raises(ConfigError, match="'min_intersection' and 'least'"):
        read_plan(file, ["protocol.least=1", "protocol.min_intersection=2"])
    with pytest.raises(ConfigError, match="'top_rate' and 'top'"):
        with_settings({"protocol": {"name": "secureboost"}}, {"protocol.trees.top_rate": 1, "protocol.trees.top": 1})


def test_compare_shows_standard_spellings_and_its_json_keeps_the_former(tmp_path):
    data = hs.data.arrays(np.eye(8), np.arange(8) % 2).partition(hs.data.IID(), parties=2, test=0)
    for name in ("signsgd", "powersgd"):
        plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax(), getattr(hs, name)() | hs.mean())
        hs.simulate(plan, data, folder=tmp_path / name).raise_if_failed()
    compared = compare([tmp_path / "signsgd", tmp_path / "powersgd"])
    assert compared.data()["settings"] == {"aggregation[0].name": ["one_bit", "low_rank"]}
    assert re.search(r"aggregation\[0\].name +signsgd +powersgd", compared.text())


def check(policy, plan):
    allowed = 'learners = ["*"]\nsubmitters = ["*"]\ndata = ["*"]\n'
    node = machine.parse(NodeSettings, f"[policy]\n{policy}\n{allowed}", Path("node.toml"))
    server = "" if isinstance(plan.protocol, PSI) else "hub"
    policies.check(node.policy, plan, policies.RunRequest("r", plan.digest, "ada", "d", tuple("abcd"), server))


@BOTH
@pytest.mark.parametrize(
    ("case", "policy", "refusal"),
    [
        ("psi", 'protocols = ["<psi|align>"]\n<min_intersection|least_common> = 7', None),
        ("psi", 'protocols = ["<psi|align>"]\n<min_intersection|least_common> = 8', "line 3: .* min_intersection = 8"),
        ("psi", 'protocols = ["<d_psgd|dpsgd>"]', r'line 2: .*\["d_psgd"\] does not allow psi'),
        ("signsgd", 'protocols = ["*"]\nrequire = ["<signsgd|one_bit>"]', None),
        ("signsgd", 'protocols = ["*"]\nforbid = ["<signsgd|one_bit>"]', "line 3: .* the stage signsgd"),
        (
            "powersgd",
            'protocols = ["*"]\nrequire = [{ stage = "<powersgd|low_rank>", most = { rank = 2 } }]',
            "rank of",
        ),
        ("signsgd", 'protocols = ["*"]\n<min_parties|least_parties> = 5', "line 3: .* min_parties = 5"),
        ("signsgd", 'protocols = ["*"]\n<max_epsilon|largest_epsilon> = { d = 1.0 }', "line 3: .* max_epsilon = 1"),
    ],
)
def test_a_policy_matches_a_plan_in_either_spelling(standard, case, policy, refusal):
    for plan in (plan_of(case, True), plan_of(case, False)):
        if refusal is None:
            check(spelled(policy, standard), plan)
        else:
            with pytest.raises(PolicyRefused, match=refusal):
                check(spelled(policy, standard), plan)


@BOTH
def test_a_node_file_reports_the_line_of_an_invalid_setting(standard):
    with pytest.raises(ConfigError, match=r"line 3: .*min_parties must be at least 1"):
        check(spelled('protocols = ["*"]\n<min_parties|least_parties> = 0', standard), plan_of("psi"))


def test_explain_shows_standard_spellings_and_its_json_keeps_the_former():
    explained = explanation(plan_of("split_learning.align"))
    text, data = explained.text(), explained.data()
    assert all(word in text for word in ("protocol: SplitLearning", "pipeline_depth = 0", "'ecdh'", "'psi'"))
    assert data["protocol"] == "SplitNetwork" and data["settings"]["ahead"] == 0
    assert data["settings"]["align"] == {"name": "align", "method": "multiplication", "least": 7}
    explained = explanation(plan_of("signsgd"))
    assert "  signsgd: " in explained.text() and explained.data()["protections"][0][0] == "one_bit"


@dataclasses.dataclass(frozen=True)
class FormerLearner:
    """A learner of 0.2.0: it has ``loss_and_slope`` and no ``loss_and_grad``."""

    inner: MLP

    def init(self, *args):
        return self.inner.init(*args)

    def fit(self, *args):
        return self.inner.fit(*args)

    def evaluate(self, *args):
        return self.inner.evaluate(*args)

    def predict(self, *args):
        return self.inner.predict(*args)

    def forward(self, *args):
        return self.inner.forward(*args)

    def backward(self, *args):
        return self.inner.backward(*args)

    def loss_and_slope(self, output, y):
        return self.inner.loss_and_slope(output, y)


def test_a_learner_with_only_loss_and_slope_trains_in_split_learning():
    top, x, ids = MLP(hidden=(4,)), np.random.default_rng(0).normal(size=(40, 2)), np.arange(40)
    assert isinstance(FormerLearner(top), Splits) and isinstance(top, Splits) and isinstance(top, SupportsSplit)
    data = {
        "guest": hs.data.arrays(x[:, :1], (x[:, 1] > 0).astype(int), ids=ids),
        "host": hs.data.arrays(x[:, 1:], None, ids=ids),
    }
    former, standard = (
        hs.simulate(hs.Plan(SplitLearning(epochs=2, top=learner, hide_labels="none")), data).raise_if_failed()
        for learner in (FormerLearner(top), top)
    )
    assert former.metrics["test_loss"] == pytest.approx(standard.metrics["test_loss"])


def former_spellings():
    """Return a pattern of the former spellings; one that is also a word or a current name matches only in its former use."""
    contexts = {
        "within": r"^within = |`within = ",
        "align": r"name = \"align\"|protocols = .*\"align\"|protocols/align\b|list align\b",
        "low_rank": r"low_rank\(|(name|broadcast|codec) = \"low_rank\"",
        "least_rows": r"([Tt]rees|Boosting).*\bleast_rows\b",
        "least": r"(PSI\(|align = \{|align\.|deployment\.)[^)}]*\bleast\b|^least = ",
        "top": r"\btop ?= ?[01]|trees\.top\b",
        "other": r"\bother ?= ?[01]|trees\.other\b",
        "ahead": r"`ahead\b|[(,] ?ahead=|^ahead = ",
        "multiplication": r"[\"']multiplication[\"']",
    }
    words = {former for _, _, former in NAMES}
    for renames in spellings.COMPONENTS.values():
        words |= {*renames.settings.values(), *renames.methods.values(), renames.class_name}
        words |= {former for values in renames.values.values() for former in values.values()}
    words |= {"ProvenSum", "GaussianEach", "LaplaceEach", "LowRank", "OneBit"}
    return re.compile("|".join(contexts.get(word, rf"\b{word}\b") for word in words if word), re.MULTILINE)


def test_no_doc_template_or_example_uses_a_former_spelling():
    files = [ROOT / "README.md", *(ROOT / "src").rglob("*.toml"), *(ROOT / "src/hansa/cli").rglob("*.py")]
    for folder in ("docs", "examples", "bench", "packaging"):
        files += [
            path for path in (ROOT / folder).rglob("*") if path.suffix in (".md", ".py", ".toml", ".yml", ".yaml")
        ]
    pattern = former_spellings()
    assert pattern.search('name = "align"') and pattern.search("hs.one_bit()") and not pattern.search("align = {}")
    matches = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in files
        if path != ROOT / "docs/compatibility.md" and "node_modules" not in path.parts
        for match in pattern.finditer(path.read_text(encoding="utf-8"))
    ]
    assert not matches


def test_the_compatibility_page_lists_every_alias():
    page = (ROOT / "docs/compatibility.md").read_text(encoding="utf-8")
    for _, standard, former in (*NAMES, *SETTINGS):
        assert re.search(rf"^\|.*`{former}`.*`{standard}`", page, re.MULTILINE), standard
