"""A node refuses a language model without DP until its owner admits it, and everyone is told that it can repeat records."""

import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import hansa as hs
from hansa.cli.plan_summary import explanation
from hansa.config.bundles.format import Bundle
from hansa.deployment.guard.offer_checks import list_offer_obstacles
from hansa.deployment.guard.policy import Policy, RunRequest, list_obstacles
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.node.refusals.proposal import propose_edit
from hansa.deployment.worker.description import describe
from tests.deployment.node.reviews import AS_CLIENT
from tests.deployment.node.reviews import parse as parse_plan

SETTING = "allow_nonprivate_language_models"
FEDAVG = 'protocol = { name = "fedavg", rounds = 2, cohort = 3, quorum = 1.0 }\n'
CODE = Bundle({"train.py": ""})
BUNDLE = f'code = "{CODE.digest}"\n'
DIGEST = "sha256:" + "0" * 64
PINNED = f'checkpoints = {{ "lab/base" = "{DIGEST}" }}\n'
TABLE = "csv:chats.csv"
POLICY = """[policy]
submitters = ["ada"]
data = ["chats"]
protocols = ["*"]
learners = ["*"]
allowed_imports = ["*"]
allowed_models = ["hf:*", "sha256:*"]
"""


def write_lora(settings="", learner=""):
    return f'learner = {{ name = "torch", model = {{ name = "lora", base = "hf:lab/base"{settings} }}{learner} }}\n{PINNED}'


def write_texts(options=""):
    return f'data = {{ source = "text:chats.jsonl?tokenizer=lab/base{options}", sites = {{ north = {{}} }} }}\n'


def write_privacy(epsilon, further=""):
    return f'privacy = {{ epsilon = {epsilon}, delta = 1e-5, unit = "example"{further} }}\n'


OWN_MODEL = 'learner = { name = "torch", model = "torch.nn:Identity" }\n' + PINNED
TRAINER = 'learner = { name = "hugging_face", model = "torch.nn:Identity", trainer = "builtins:dict" }\n' + PINNED
SCRIPT = BUNDLE + 'learner = { name = "script", program = "train.py" }\n'
TASK_BY_SITE = 'data = { source = "text:?tokenizer=lab/base", sites = { a = { task = "classification" }, b = {} } }\n'
CENTRAL_NOISE = (
    'aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "secure_sum", weights = "uniform" },'
    ' { name = "gaussian", noise_multiplier = 20.0 }]\n'
)

REFUSED = {
    "lora on arrays": (write_lora(), "npz:tokens.npz"),
    "lora on texts": (write_lora() + write_texts(), TABLE),
    "lora whose source claims to classify": (write_lora() + write_texts("&task=classification"), TABLE),
    "lora in a bundle": (BUNDLE + write_lora(learner=', loss = "train:loss"'), TABLE),
    "other spelling": (BUNDLE + write_lora(learner=', loss = "train:loss"').replace("lora", "Lo-RA"), TABLE),
    "causal task": (OWN_MODEL + write_texts("&task=causal_lm"), TABLE),
    "unstated task": (OWN_MODEL + write_texts(), TABLE),
    "label that a binding need not have": (OWN_MODEL + write_texts("&label=label"), "text:chats.jsonl"),
    "task of only one site": (OWN_MODEL + TASK_BY_SITE, TABLE),
    "unstated source": (OWN_MODEL, "text:chats.jsonl"),
    "trainer": (TRAINER + write_texts(), TABLE),
    "large epsilon": (write_lora() + write_privacy(50.0), TABLE),
    "noise without a budget": (write_lora(learner=", dp_sgd = { noise_multiplier = 0.001 }"), TABLE),
    "noise that the server adds": (write_lora() + CENTRAL_NOISE, TABLE),
}
UNAFFECTED = {
    "dp-sgd": (write_lora() + write_privacy(8.0), TABLE),
    "shared noise": (write_lora() + write_privacy(8.0, ', noise = "shared"'), TABLE),
    "lora classifier": (write_lora(", classes = 3") + write_texts(), "text:chats.jsonl"),
    "lora classifier in a bundle": (BUNDLE + write_lora(", classes = 3", ', loss = "train:loss"'), "text:chats.jsonl"),
    "task in the plan": (OWN_MODEL + write_texts("&task=classification"), "text:chats.jsonl"),
    "task in the binding": (OWN_MODEL + write_texts(), "text:chats.jsonl?task=regression"),
    "own model on a table": (OWN_MODEL, TABLE),
    "frozen base": ('learner = { name = "pretrained", base = "hf:lab/base" }\n' + PINNED, "text:chats.jsonl"),
    "learner for tables": ('learner = "softmax"\n', "text:chats.jsonl"),
}


def make_offer(text):
    plan = describe(text, ("*",))
    assert not hasattr(plan, "reason"), plan.reason

    terms = {"run": "r", "attempt": 1, "digest": plan.summary.digest, "submitter": "ada", "data": "chats"}
    return SimpleNamespace(bundle=CODE.encoded if plan.bundle else b"", **terms, **AS_CLIENT), plan


def write_node(source, approval="manual"):
    return f'{POLICY}approval = "{approval}"\n[data.chats]\nsource = "{source}"\n'


def find_refusal(node, text):
    """Return the node's objection to the language model, if any. Its other obstacles are not the subject here."""
    offer, plan = make_offer(text)
    obstacles = list_offer_obstacles(parse(NodeSettings, node, Path("node.toml")), offer, plan, "north")
    return " ".join(str(obstacle) for obstacle in obstacles if SETTING in str(obstacle))


@pytest.mark.parametrize("approval", ["manual", "automatic"])
@pytest.mark.parametrize("name", REFUSED)
def test_language_model_is_refused(name, approval):
    text, source = REFUSED[name]
    refusal = find_refusal(write_node(source, approval), FEDAVG + text)
    assert "word for word" in refusal and "[privacy]" in refusal and "--admit" in refusal


@pytest.mark.parametrize("name", UNAFFECTED)
def test_private_training_and_classifiers_need_no_admission(name):
    text, source = UNAFFECTED[name]
    assert find_refusal(write_node(source), FEDAVG + text) == ""


def test_evaluation_needs_no_admission():
    text = f'protocol = {{ name = "evaluate" }}\ninputs = {{ model = "{DIGEST}" }}\n{write_lora()}'
    assert find_refusal(write_node(TABLE), text) == ""


def test_only_a_plan_with_an_open_task_is_told_to_state_it():
    assert "task=classification" in find_refusal(write_node(TABLE), FEDAVG + OWN_MODEL + write_texts())
    assert "task=classification" not in find_refusal(write_node(TABLE), FEDAVG + write_lora())


def test_other_admissions_do_not_cover_a_language_model():
    from hansa.learners import LoRA, Torch

    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), Torch(model=LoRA(base="hf:lab/base")))
    policy = Policy(**tomllib.loads(POLICY)["policy"], min_rows=1, min_parties=1, allow_open_sums=True)
    request = RunRequest("r", plan.digest, "ada", "chats", ("north", "south", "west"))

    assert [obstacle.setting for obstacle in list_obstacles(policy, plan, request)] == [SETTING]


@pytest.mark.parametrize("name", ["lora on arrays", "unstated source"])
def test_admission_changes_only_its_own_setting(tmp_path, name):
    text, source = REFUSED[name]
    offer, plan = make_offer(FEDAVG + text)
    file = tmp_path / "node.toml"

    old = parse(NodeSettings, write_node(source), file)
    new = parse(NodeSettings, propose_edit(write_node(source), file, offer, plan, "north"), file)

    assert new.policy == replace(old.policy, **{SETTING: True})
    assert list_offer_obstacles(new, offer, plan, "north") == []


@pytest.mark.parametrize("name", ["lora on texts", "lora in a bundle", "trainer", "large epsilon"])
def test_memorization_is_the_worst_exposure(name):
    text, _ = REFUSED[name]
    _, plan = make_offer(FEDAVG + text)

    worst, remedy = plan.statement.summarize_exposure(on_hub=True)
    assert "repeat a record word for word" in worst and "[privacy]" in remedy


@pytest.mark.parametrize("name", ["dp-sgd", "lora classifier", "task in the plan", "own model on a table"])
def test_other_statements_do_not_warn_of_memorization(name):
    text, _ = UNAFFECTED[name]
    _, plan = make_offer(FEDAVG + text)
    assert "word for word" not in " ".join(plan.statement.threats)


def test_script_is_warned_of_if_it_pins_a_pretrained_model():
    exposures = [make_offer(FEDAVG + SCRIPT + pins)[1].statement.exposure for pins in ("", PINNED)]
    assert ["if the model generates text" in " ".join(exposure) for exposure in exposures] == [False, True]


def test_short_explanation_names_the_leak_and_its_remedy(tmp_path):
    summary = explanation(parse_plan(tmp_path, FEDAVG + write_lora())).summarize()
    assert "repeat a record word for word" in summary and "[privacy]" in summary
