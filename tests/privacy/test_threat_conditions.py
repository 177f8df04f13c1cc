"""A plan's statement has the caveats of that plan, and no others."""

import importlib
from pathlib import Path

import pytest

import hansa as hs
from hansa.learners import BoostedTrees
from hansa.privacy.statement import statement

TREES = hs.Plan(hs.FederatedGBDT(), BoostedTrees(), hs.secure_sum())


def describe(plan, parties=3):
    stated = statement(plan, parties)
    return " ".join(
        [*stated.threats, *(item.discloses for item in stated.disclosures), *dict(stated.protections).values()]
    )


@pytest.mark.parametrize(
    ("words", "plan"),
    [
        ("Cox", hs.Plan(hs.FederatedGBDT(), BoostedTrees("cox"), hs.secure_sum())),
        ("absolute error", hs.Plan(hs.FederatedGBDT(), BoostedTrees("absolute_error"), hs.secure_sum())),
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


@pytest.mark.slow
def test_each_condition_names_one_sentence():
    root = Path(hs.__file__).parent
    files = [file for file in root.rglob("*.py") if "only_if={" in file.read_text(encoding="utf-8")]
    assert files

    for file in files:
        model = importlib.import_module(".".join(file.relative_to(root.parent).with_suffix("").parts)).THREAT_MODEL
        for key in model.only_if:
            for opening in [key] if isinstance(key, str) else key:
                assert f". {model.describe(False, None)}".count(f". {opening}") == 1, (file, opening)
