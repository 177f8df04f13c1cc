"""The model card reflects the run folder, and escapes untrusted names."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.export import model_card
from hansa.privacy import PrivacyBudget
from tests.monitoring.folders import CURVE, write

NAME = "[click](http://evil) <script> `x` | ![](y)\n# top"

SOURCED = """
name = "www.evil.example &lt;b&gt; ~~gone~~ @ada $x$"
[protocol]
name = "fedavg"
rounds = 1
cohort = 2
[learner]
name = "softmax"
[data]
source = "csv:{folder}/table.csv?target=ill"
partition = "iid"
parties = 2
"""


def test_card_contains_run_metadata(tmp_path: Path) -> None:
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum(), name=NAME)
    run = hs.simulate(plan, data, folder=tmp_path / "run")
    card = model_card(hs.read_run(tmp_path / "run"), license="CC-BY-4.0")
    digest = hashlib.sha256((tmp_path / "run" / "model.safetensors").read_bytes()).hexdigest()
    assert run.plan.digest in card and digest in card and "among 3 sites" in card and "CC-BY-4.0" in card
    assert f"{run.metrics['test_accuracy']:.1%}" in card and "simulated" in card
    assert not re.search(r"(?<!\\)\]\(|[^\\]://", card) and "<script>" not in card and "\n# top" not in card
    assert "not stated" in model_card(hs.read_run(tmp_path / "run")).lower()


def test_card_has_no_local_paths_or_links(tmp_path: Path) -> None:
    (tmp_path / "ada").mkdir()
    (tmp_path / "ada" / "table.csv").write_text("age,ill\n" + "1,0\n2,1\n" * 10)
    plan = hs.plan.parse(SOURCED.format(folder=tmp_path / "ada"), {}, "", tmp_path)[0]
    hs.simulate(plan, folder=tmp_path / "run", progress=False)
    card = model_card(hs.read_run(tmp_path / "run"))
    assert "csv:table.csv?target=ill" in card and "/ada" not in card
    assert not re.search(r"www\.|(?<!\\)[&~@$]", card)


def test_card_omits_party_names_under_client_level_dp(tmp_path: Path) -> None:
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=4)
    for privacy, named in ((None, True), (PrivacyBudget(8.0, unit="client"), False)):
        plan = hs.Plan(
            hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax(), hs.clip(1.0) | hs.mean("uniform"), privacy=privacy
        )
        hs.simulate(plan, data, folder=tmp_path / "run", replace=True)
        assert bool(re.search(r"client-\d", model_card(hs.read_run(tmp_path / "run")))) == named


def test_run_without_model_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no model"):
        model_card(hs.read_run(write(tmp_path / "run", CURVE)))
