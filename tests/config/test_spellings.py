"""Standard and former spellings are interchangeable, and the former one stays canonical."""

import copy
import dataclasses
import inspect
import json
import pickle
import re
import tomllib
from collections.abc import Mapping
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import get_args, get_type_hints

import numpy as np
import pytest

import hansa as hs
from hansa.attacks.poisoning import Attack
from hansa.cli.plan_file import read_plan
from hansa.cli.plan_summary import explanation
from hansa.config import registry, respell, schema, spellings
from hansa.config.settings import settings
from hansa.config.toml import respell_text
from hansa.data import codebook
from hansa.data.readers.encoding.columns import identify_encoding
from hansa.data.readers.table_options import TableOptions
from hansa.deployment import HubSettings, NodeSettings, Policy
from hansa.deployment.guard import policy as policies
from hansa.deployment.machine import settings as machine
from hansa.deployment.placement import Deployment
from hansa.errors import ConfigError, DataError, PlanError, PolicyRefused
from hansa.learners import GradientBoosting
from hansa.plan import parse
from hansa.privacy.dp_sgd import DPSGDConfig
from hansa.reporting.compare import compare
from hansa.search.trial_runner import with_settings
from hansa.simulation import Simulation
from hansa.vertical import PSI
from tests.cli.submission import load_submission
from tests.config.spelling_cases import ALIAS, PLANS, spelled

RELEASED = json.loads(Path(__file__).with_name("spelling_digests.json").read_text(encoding="utf-8"))
NAMES = [(group, *pair) for group, names in spellings.NAMES.items() for pair in names.items()]
SIMULATIONS = {
    "simulation": '[simulation]\n<backend|on> = "ray"\n',
    "deployment": "[deployment]\n<min_parties|least> = 3\n<join_timeout|within> = 7.0\n",
    "attack": '[[attack]]\nname = "alie"\nparties = 1\n<z|deviations> = 0.5\n<knowledge|knows> = "all"\n'
    "<start_round|first> = 2\n<end_round|last> = 3\n",
}
"""The tables beside a plan, which no digest covers."""
GRANTS = f"""
<allowed_imports|code> = ["models:net"]
<aggregators|servers> = ["north"]
<require_stages|require> = [{{ stage = "clip", <min|least> = {{ clip_norm = 1.0 }}, <max|most> = {{ clip_norm = 2.0 }} }}]
<forbid_stages|forbid> = ["median"]
<plan_digests|digests> = ["{"0" * 64}"]
<published_constructions_only|published_only> = true
"""
MACHINE = """
<metrics_listen|health> = "127.0.0.1:7401"
<log_format|log> = "json"
<otlp_endpoint|traces> = "http://127.0.0.1:4318"
"""
LIMITS = """
[limits]
<max_run_time|run> = "1h"
<max_cpu_time|cpu> = "2h"
<retention|keep> = "3d"
<max_concurrent_runs|runs_at_once> = 7
<inherit_env|environment> = ["HF_TOKEN"]
"""
NODE = f"""{MACHINE}{LIMITS}<data_load_timeout|reading> = "4h"
[policy]{GRANTS}
<min_parties|least_parties> = 7
<min_intersection|least_common> = 7
<min_rows|least_rows> = 7
<max_rounds|most_rounds> = 7
<max_deadline|most_deadline> = 7.0
<max_delta|largest_delta> = 1e-7
<max_queries|most_queries> = {{ hearts = 7 }}
<max_epsilon|largest_epsilon> = {{ hearts = 7.0 }}
<max_rows_per_day|most_rows_a_day> = {{ hearts = 7 }}
[policy.require_attestation]
platform = "sev-snp"
measurements = ["{"0" * 96}"]
<min_firmware|least_firmware> = {{ bootloader = 1, tee = 0, snp = 1, microcode = 1 }}
[[policy.rules]]
submitters = ["ada"]
data = ["hearts"]{GRANTS}
"""
HUB = f"""{MACHINE}<extra_addresses|others> = ["127.0.0.1:7402"]{LIMITS}
<max_runs_per_submitter|runs_each> = 7
<max_message_size|message> = "1GB"
<join_timeout|join> = 7
<approval_timeout|approval> = 8
<offline_timeout|offline> = 9
[policy]
<allowed_imports|code> = ["models:net"]
[certificates]
<ca_lifetime|authority> = "999d"
<user_lifetime|person> = "9d"
[store]
url = "postgresql://127.0.0.1/hansa"
<object_store_url|objects> = "s3://bucket/folder"
"""
BOTH = pytest.mark.parametrize("standard", [True, False], ids=["standard", "former"])


def plan_of(case, standard=True):
    return parse(spelled(PLANS[case], standard), {})[0]


def build_examples(standard):
    """Return the objects of every case, read from one spelling."""
    beside = {"simulation": Simulation, "deployment": Deployment, "attack": tuple[Attack, ...]}
    text = spelled(PLANS["signsgd"] + "".join(SIMULATIONS.values()), standard)
    return [
        *(plan_of(case, standard) for case in PLANS),
        *parse(text, beside)[1].values(),
        machine.parse(NodeSettings, spelled(NODE, standard), Path("node.toml")),
        machine.parse(HubSettings, spelled(HUB, standard), Path("hub.toml")),
        codebook.read(tomllib.loads(spelled(PLANS["codebook"], standard))["codebook"]),
    ]


def walk(value):
    """Yield every dataclass instance within a value."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        yield value
        value = [getattr(value, field.name) for field in dataclasses.fields(value) if field.init]
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from walk(item)


@pytest.fixture(scope="module")
def examples():
    """By class name and standard setting, an instance that does not have the setting's default."""
    instances = {}
    for instance in walk(build_examples(standard=True)):
        written = schema.write(instance)
        for base in type(instance).__mro__:
            for standard, former in spellings.COMPONENTS.get(base.__name__, spellings.NONE).settings.items():
                if former in written:
                    instances[base.__name__, standard] = instance
    return instances


@BOTH
@pytest.mark.parametrize("case", PLANS)
def test_digest_and_canonical_text_are_those_of_earlier_releases(case, standard):
    plan = plan_of(case, standard)
    assert {"digest": plan.digest, "text": plan.to_toml()} == RELEASED[case]
    assert plan == parse(plan.to_toml(), {})[0] == parse(plan.to_toml(), {})[0]


@pytest.mark.slow
def test_both_spellings_give_equal_objects():
    assert build_examples(standard=True) == build_examples(standard=False)


def test_cases_cover_every_name_and_value():
    covered = {pair for template in PLANS.values() for pair in ALIAS.findall(template)}
    assert covered >= {(standard, former) for _, standard, former in NAMES}
    for renames in spellings.COMPONENTS.values():
        assert covered >= {pair for values in renames.values.values() for pair in values.items()}

    for name in registry.BUILT_IN["protocols"]:
        if "align" in getattr(registry.find("protocols", name), "__dataclass_fields__", ()):
            assert f"{name}.align" in PLANS


@pytest.mark.parametrize("case", [*PLANS, *SIMULATIONS])
def test_tables_convert_between_spellings(case):
    template = (PLANS | SIMULATIONS)[case]
    standard = tomllib.loads(spelled(template, True))
    former = tomllib.loads(spelled(template, False))
    assert respell.to_canonical(standard) == respell.to_canonical(former) == former
    assert respell.to_standard(former) == respell.to_standard(standard) == standard


def list_tables(kind, seen):
    """Yield the key and the class or registry group of every table that can be nested in a dataclass's."""
    if not dataclasses.is_dataclass(kind) or kind in seen:
        return
    seen.add(kind)

    hints = get_type_hints(kind)
    for field in schema.list_setting_fields(kind):
        pending = [hints[field.name]]
        while pending:
            hint = pending.pop()
            pending += get_args(hint)
            group = registry.ABSTRACT.get(f"{getattr(hint, '__module__', '')}:{getattr(hint, '__qualname__', '')}")
            if group or spellings.renames_of(hint).settings:
                yield field.name, group or hint
            yield from list_tables(hint, seen)


def test_plain_tables_are_converted_as_their_classes_are():
    """``respell`` imports no class, so its own list of tables could fall behind them."""
    examples = {"learners": {"name": "mlp", "private": 1}, "stages": {"name": "clip", "bound": 1}}
    examples |= {"samplings": "turns", "correlations": "buffered"}
    examples |= {"topologies": {"name": "ring", "reach": 1}, "queries": {"name": "quantiles", "shares": 1}}
    collections = ("learners", "queries", "analyses")
    seen = set()
    for group, entries in registry.BUILT_IN.items():
        for name in entries if group not in ("sources", "metrics") else ():
            kind = registry.find(group, name)
            assert respell.find_component_renames(group, name).settings == spellings.renames_of(kind).settings, name

            for key, nested in list_tables(kind, seen):
                if isinstance(nested, str):
                    table = {"north": examples[nested]} if key in collections else examples[nested]
                    if group == "queries":
                        converted = respell.to_standard({"query": {"name": name, key: table}})["query"]
                    else:
                        converted = respell.to_standard({key: table})
                    assert converted.get(key) != table, (name, key)
                else:
                    assert spellings.renames_in(key).settings == spellings.renames_of(nested).settings, (name, key)


def test_source_options_are_converted_only_for_tables():
    data = {"source": "python:mine:load?task=regression", "options": {"missing": "error"}}
    assert respell.to_canonical({"data": data}) == {"data": data}


@pytest.mark.parametrize(("missing", "task"), [("error", "regression"), ("refuse", "real")])
def test_table_sources_take_both_values(tmp_path, missing, task):
    file = tmp_path / "rows.csv"
    file.write_text("x,y\n0.5,1\n1.5,0\n2.5,1\n")
    dataset = hs.data.load(f"csv:{file}?target=y&missing={missing}&task={task}")
    assert not dataset.classes and not {"missing", "task"} & dataset.recipe["reading"].keys()

    with pytest.raises(DataError, match="is nan"):
        hs.data.arrays([[np.nan]], [0], missing=missing)


@pytest.mark.parametrize("text", ["not toml", 'aggregation = [{ name = "clip", bound = 1.0, x = 2024-01-31 }]'])
def test_text_that_cannot_be_rewritten_faithfully_is_left_alone(text):
    assert respell_text(text, "standard") == text


def test_rewritten_key_cannot_start_a_table():
    text = 'aggregation = [{ name = "clip", bound = 1.0, "x\\n[y]" = 1 }]'
    assert respell_text(text, "standard").splitlines()[2:] == ["clip_norm = 1.0", '"x\\n[y]" = 1']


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


@pytest.mark.parametrize("group", sorted(set(registry.GROUPS) - {"sources", "metrics"}))
def test_every_built_in_class_is_written_under_its_canonical_name(group):
    for name in registry.BUILT_IN[group]:
        assert schema.type_name(registry.find(group, name)) == name


def test_an_installed_package_keeps_a_name_that_became_an_alias(monkeypatch):
    point = EntryPoint("signsgd", "hansa.aggregation.compression.top_k:TopK", "hansa.stages")
    monkeypatch.setattr(registry, "_entry_points", lambda group: (point,) if group == "stages" else ())
    assert registry.find("stages", "signsgd") is hs.aggregation.TopK and not registry.is_built_in("stages", "signsgd")
    assert registry.find("stages", "one_bit") is hs.aggregation.SignSGD
    assert registry.standard_name("stages", "one_bit") == "one_bit"


SETTINGS = [
    (name, *pair)
    for name, renames in spellings.COMPONENTS.items()
    for pair in renames.settings.items()
    if renames.tables
]


@pytest.mark.slow(except_for=["BoostedTrees-subsample-rows"])
@pytest.mark.parametrize(("class_name", "standard", "former"), SETTINGS)
def test_keywords_attributes_and_replace(examples, class_name, standard, former):
    instance = examples[class_name, standard]
    kind = type(instance)
    others = {field.name: getattr(instance, field.name) for field in dataclasses.fields(kind) if field.init}
    value = others.pop(former)
    assert getattr(instance, standard) is value

    for name in (standard, former):
        assert kind(**others, **{name: value}) == instance == dataclasses.replace(instance, **{name: value})
        assert inspect.signature(kind).bind(**others, **{name: value})
    assert copy.copy(instance) == instance  # as pickle does, which cannot serialize every instance

    for both in ({standard: value, former: value}, {former: value, standard: value}):
        with pytest.raises(ConfigError, match=f"'{standard}' and '{former}'"):
            kind(**others, **both)
    for name in (standard, former):
        with pytest.raises((dataclasses.FrozenInstanceError, TypeError)):  # TypeError if the class has slots
            setattr(instance, name, value)

    assert f"{standard}=" in repr(instance)
    assert standard in {setting.name for setting in settings(kind)}


def test_replace_changes_a_setting_in_either_spelling():
    clip = hs.clip(1.0)
    assert dataclasses.replace(clip, clip_norm=2.0) == dataclasses.replace(clip, bound=2.0) == hs.clip(2.0)
    with pytest.raises(ConfigError, match="'max_bins' and 'bins'"):
        dataclasses.replace(GradientBoosting(), bins=9, max_bins=9)


@pytest.mark.parametrize("name", registry.names("stages"))
def test_stage_functions_take_both_spellings(examples, name):
    function = getattr(hs, name)
    kind = registry.find("stages", name)
    parameters = inspect.signature(function).parameters
    for standard, former in spellings.renames_of(kind).settings.items():
        assert (standard in parameters) == (former in parameters)

    for instance in {id(instance): instance for instance in examples.values() if type(instance) is kind}.values():
        given = {key: getattr(instance, key) for key in schema.write(instance) if key != "name"}
        respelled = {spellings.renames_of(kind).standard(key): value for key, value in given.items()}
        assert function(**given) == function(**respelled) == instance


def test_a_subclass_accepts_and_overrides_either_spelling():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Late(Attack):
        start_round: int = 5
        last: int = 9
        strength: float = 1.0

        def forged(self, insight):
            return insight.own

    assert (Late(parties=1).first, Late(parties=1).end_round) == (5, 9)
    assert Late(parties=1, start_round=2, knowledge="all") == Late(parties=1, first=2, knows="all")
    assert schema.write(Late(parties=1, end_round=7)) == {"parties": 1, "last": 7}
    assert "start_round=5, end_round=9" in repr(Late(parties=1))
    assert "start_round: int = 5" in str(inspect.signature(Late))


def test_simulate_takes_the_backend_in_either_spelling():
    data = hs.data.arrays(np.eye(8), np.arange(8) % 2).partition(hs.data.IID(), parties=2, test=0)
    for name in ("backend", "on"):
        with pytest.raises(ConfigError, match=r"backend.*nowhere|nowhere.*backend"):
            hs.simulate(plan_of("signsgd"), data, **{name: "nowhere"})


def test_parties_of_earlier_releases_identify_a_codebook_entry_by_the_same_text():
    entry = codebook.read({"age": {"mean": 1.0, "std": 2.0}})["age"]
    assert identify_encoding(entry, (), TableOptions("")) == "Code(categories=(), fill=None, mean=1.0, deviation=2.0)"


def test_a_former_value_is_kept_and_equals_the_standard_one():
    former, standard = PSI(method="multiplication"), PSI(method="ecdh")
    assert (former.method, standard.method) == ("multiplication", "ecdh")
    assert len({former, standard, PSI(method="oblivious_transfer"), PSI(method="kkrt")}) == 2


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


@BOTH
@pytest.mark.parametrize("path", ["learner.dp_sgd.max_grad_norm", "learner.private.bound", "learner.dp_sgd.bound"])
def test_set_follows_a_renamed_table(tmp_path, standard, path):
    (file := tmp_path / "plan.toml").write_text(spelled(PLANS["mlp.dp_sgd"], standard))
    assert parse(read_plan(file, [f"{path}=8.0"])[0], {})[0].learner.dp_sgd == DPSGDConfig(1.0, 8.0)
    with pytest.raises(ConfigError, match=r"\[learner\] 'dp_sgd' and 'private'"):
        read_plan(file, ["learner.private.bound=1", "learner.dp_sgd.bound=2"])


def test_a_top_level_setting_in_both_spellings_is_an_error():
    with pytest.raises(PlanError, match="'published_constructions_only' and 'published_only'"):
        parse("published_only = true\n" + spelled(PLANS["published"], True), {})


def test_a_run_folder_shows_the_standard_spelling_and_programs_read_the_former(tmp_path):
    data = hs.data.arrays(np.eye(8), np.arange(8) % 2).partition(hs.data.IID(), parties=2, test=0)
    plan = hs.Plan(hs.Ditto(rounds=1, cohort=2, lam=0.25), hs.learners.Softmax(), hs.clip(2.0) | hs.mean())
    hs.simulate(plan, data, folder=tmp_path).raise_if_failed()

    assert (tmp_path / "plan.toml").read_text() == plan.to_toml() != plan.to_toml()
    assert hs.Plan.load(tmp_path / "plan.toml").digest == plan.digest
    assert hs.read_run(tmp_path).plan == plan.to_toml()
    report = (tmp_path / "report.html").read_text()
    assert "clip_norm" in report and not re.search(r"\bpull\b|\bbound = ", report)

    longer = dataclasses.replace(plan, protocol=dataclasses.replace(plan.protocol, rounds=2))
    resumed = hs.simulate(longer, data, folder=tmp_path, resume=True).raise_if_failed()
    assert np.array_equal(resumed.params.flat, hs.simulate(longer, data).params.flat)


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
        ("psi", 'protocols = ["<d_psgd|dpsgd>"]', r"line 2: .*protocols does not allow psi"),
        ("signsgd", 'protocols = ["*"]\nrequire = ["<signsgd|one_bit>"]', None),
        ("signsgd", 'protocols = ["*"]\nforbid = ["<signsgd|one_bit>"]', "line 3: .* the stage signsgd"),
        (
            "powersgd",
            'protocols = ["*"]\nrequire = [{ stage = "<powersgd|low_rank>", most = { rank = 2 } }]',
            "rank of",
        ),
        (
            "secure_sum",
            'protocols = ["*"]\n<require_stages|require> = [{ stage = "clip", <max|most> = { <clip_norm|bound> = 1.0 } }]',
            None,
        ),
        (
            "secure_sum",
            'protocols = ["*"]\n<require_stages|require> = [{ stage = "clip", <min|least> = { <clip_norm|bound> = 2.0 } }]',
            "line 3: .* require_stages requires the stage clip with clip_norm of at least 2, not 1",
        ),
        (
            "torch",
            'protocols = ["*"]\n<allowed_imports|code> = ["models:other"]',
            "line 3: .* allowed_imports does not allow",
        ),
        ("lora.freeze_a", 'protocols = ["*"]\n<allowed_imports|code> = ["hf:some/model"]', None),
        ("lora.freeze_a", 'protocols = ["*"]\nallowed_models = ["hf:some/model"]', None),
        (
            "lora.freeze_a",
            'protocols = ["*"]\nallowed_models = ["hf:other"]',
            "line 3: .* allowed_models does not allow",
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


@pytest.mark.parametrize("entry", ["*", "models:net", "sha256:abc"])
def test_allowed_models_cannot_allow_an_import(entry):
    with pytest.raises(ConfigError, match="allowed_models contains the invalid entry"):
        Policy(allowed_models=(entry,))


def test_explain_shows_standard_spellings_and_its_json_keeps_the_former():
    explained = explanation(plan_of("split_learning.align"))
    text, data = explained.text(), explained.data()
    assert all(word in text for word in ("protocol: SplitLearning", "pipeline_depth = 0", "'ecdh'", "'psi'"))
    assert data["protocol"] == "SplitNetwork" and data["settings"]["ahead"] == 0
    assert data["settings"]["align"] == {"name": "align", "method": "multiplication", "least": 7}
    explained = explanation(plan_of("signsgd"))
    assert "  signsgd: " in explained.text() and explained.data()["protections"][0][0] == "one_bit"
