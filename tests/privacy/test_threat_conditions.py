"""A plan's statement has the caveats of that plan, and no others."""

import importlib
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

import hansa as hs
from hansa.analytics.inference import checked_model
from hansa.core.privacy.threat_model import Situation, ThreatModel
from hansa.horizontal.engine import server as engine_server
from hansa.horizontal.gbdt import server as gbdt_server
from hansa.learners import BoostedTrees, Softmax
from hansa.privacy.statement import statement
from hansa.privacy.threat_models import threat_model

TREES = hs.Plan(hs.FederatedGBDT(), BoostedTrees(), hs.secure_sum())


def describe(plan, parties=3):
    stated = statement(plan, parties)
    return " ".join(
        [*stated.threats, *(item.discloses for item in stated.disclosures), *dict(stated.protections).values()]
    )


@pytest.mark.parametrize(
    ("words", "plan"),
    [
        ("no horizon", hs.Plan(hs.FederatedGBDT(propose_trees=False), BoostedTrees("survival"), hs.secure_sum())),
        (
            "absolute error",
            hs.Plan(hs.FederatedGBDT(propose_trees=False), BoostedTrees("absolute_error"), hs.secure_sum()),
        ),
        ("bagging", hs.Plan(hs.FederatedGBDT(cyclic=True), BoostedTrees(), hs.secure_sum())),
        ("for each client", hs.Plan(hs.FederatedGBDT(reveal_histograms=True), BoostedTrees())),
    ],
)
def test_trees_have_only_their_own_caveats(words, plan):
    assert words in describe(plan)
    assert words not in describe(TREES)


def test_a_secure_sum_counts_who_may_collude():
    assert "1 of the 3 parties colludes" in describe(TREES)
    assert "sparse graph" not in describe(TREES)
    assert "40 of the 200 parties collude" in describe(TREES, 200)
    assert "sparse graph" in describe(TREES, 200)


@pytest.mark.parametrize("runs_submitted_code", [False, True])
@pytest.mark.parametrize("plan", [TREES, hs.Plan(hs.FedAvg(), Softmax())], ids=["trees", "fedavg"])
def test_rewording_does_not_change_which_statements_are_chosen(plan, runs_submitted_code, monkeypatch):
    module = gbdt_server if plan is TREES else engine_server
    situation = Situation(plan.protocol, plan.learner, plan.aggregation.is_secure, 3, runs_submitted_code)
    model = module.THREAT_MODEL
    (original,) = threat_model(module.__name__, situation=situation)
    chosen = [index for index, each in enumerate(model.statements) if each.text in original]
    assert chosen

    # The new words are those by which earlier releases would have dropped a sentence.
    wording = "Even so, {} never leave."
    reworded = [replace(each, text=wording.format(index)) for index, each in enumerate(model.statements)]
    monkeypatch.setattr(module, "THREAT_MODEL", replace(model, text="", statements=reworded))
    assert threat_model(module.__name__, situation=situation) == [" ".join(map(wording.format, chosen))]


@pytest.mark.parametrize(("adjusts", "shown"), [(["site"], 1), ([], 0)])
def test_a_prominent_statement_is_shown_whatever_its_words(adjusts, shown, monkeypatch):
    model = checked_model.THREAT_MODEL
    reworded = [replace(each, text="Reworded.") for each in model.statements]
    monkeypatch.setattr(checked_model, "THREAT_MODEL", replace(model, statements=reworded))

    query = SimpleNamespace(_list_site_variables=lambda: adjusts)
    paragraphs = threat_model(checked_model.__name__, situation=Situation(query, None, True, 3), only_prominent=True)
    assert paragraphs == [f"{model.text} Reworded."] * shown


def test_promise_of_an_extension_excludes_submitted_code(monkeypatch):
    extension = ModuleType("extension")
    monkeypatch.setitem(sys.modules, "extension", extension)
    secure = Situation(None, None, True, 3)

    extension.THREAT_MODEL = ThreatModel("Semi-honest. Heads never leave.")
    assert threat_model("extension", situation=secure) == ["Semi-honest. Heads never leave."]
    assert threat_model("extension", situation=secure._replace(runs_submitted_code=True)) == ["Semi-honest."]


@pytest.mark.slow
def test_no_built_in_model_relies_on_its_words():
    root = Path(hs.__file__).parent
    files = [file for file in root.rglob("*.py") if "Final = ThreatModel(" in file.read_text(encoding="utf-8")]
    assert files

    submitted = Situation(None, None, False, None, runs_submitted_code=True)
    for file in files:
        model = importlib.import_module(".".join(file.relative_to(root.parent).with_suffix("").parts)).THREAT_MODEL
        assert "never leave" not in model.describe(False, submitted), file
