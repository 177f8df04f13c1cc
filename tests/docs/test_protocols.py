"""The generated protocol pages match their golden diagrams and list everything that a plan discloses."""

from __future__ import annotations

import xml.etree.ElementTree as ET

import pytest

from docs.tools.protocols import GOLDEN, SUMS, Shown, diagram, index, names, page, picture, show, show_sum, sums
from hansa.aggregation.secure.secure_sum_base import SecureSumBase
from hansa.config import registry
from hansa.config.stability import find_evidence
from hansa.core.protocol import OBSERVER
from hansa.privacy.statement import disclosed
from hansa.privacy.threat_models import threat_model

REMEDY = "if the change is intended, run `python -m docs.tools.protocols` and review the diff"
# The page of boosting shows a run with `reveal_histograms`.
NEED_SINGLE_UPDATES = {"boosting", "cyclic", "fedbuff", "fedex", "ifca"}


@pytest.fixture(scope="module")
def shown() -> dict[str, Shown]:
    return {name: show(name) for name in names()}


@pytest.mark.parametrize("name", names())
def test_messages_and_disclosures_match_golden_files(name: str, shown: dict[str, Shown]) -> None:
    file = GOLDEN / f"{name}.mmd"
    assert file.exists(), f"{name} has no golden diagram; {REMEDY}"
    assert diagram(shown[name]) == file.read_text(encoding="utf-8"), REMEDY


def test_no_stale_golden_files() -> None:
    assert {file.stem for file in GOLDEN.iterdir()} == set(names())


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in names() if name != "flower"])  # its page has no run
def test_diagram_shows_every_message_and_report(name: str, shown: dict[str, Shown]) -> None:
    root = ET.fromstring(picture(shown[name]))
    arrows = [line for line in root.iter() if line.tag.endswith("line") and line.get("marker-end")]
    dashed = [line for line in root.iter() if line.tag.endswith("line") and line.get("stroke-dasharray")]
    entries = shown[name].run.log.entries
    assert len(arrows) == sum(entry.to != OBSERVER for entry in entries) > 0
    assert len(dashed) == sum(entry.to == OBSERVER for entry in entries) == len(shown[name].run.history)
    labels = [text.text or "" for text in root.iter() if text.tag.endswith("text")]
    rounds = [text.split()[1] for text in labels if text.startswith("round ")]
    assert rounds == [str(record.round) for record in shown[name].run.history if record.round]
    one_step = {
        "psi",
        "feature_selection",
        "information_value",
        "joint_correlation",
        "joint_prediction",
        "online_prediction",
        "prediction_service",
        "unbalanced_psi",
    }
    one_round = ("one_shot", "cross_site", "evaluate", "fleet_statistics", "transfer_learning")
    assert rounds == ([] if name in one_step else ["1"] if name in one_round else ["1", "2"])
    assert {entry.kind for entry in entries if entry.to != OBSERVER} == {
        text.split()[0] for text in labels if text.endswith(" B")
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", names())
def test_page_documents_disclosures_and_settings(name: str, shown: dict[str, Shown]) -> None:
    text = page(shown[name])
    for role in shown[name].roles.values():
        for kind in role.receives:
            assert f"| `{kind.__name__}` |" in text and disclosed(kind, shown[name].plan) in text
    assert f"**[Maturity](../maturity.md): {find_evidence('protocols', name).maturity}" in text
    protocol = shown[name].plan.protocol
    if protocol.terms().has_devices:  # a fleet has secure aggregation by default
        assert "The stage `helper_sum`: The server and the gateways may be malicious" in text
    elif protocol.driver:
        assert "## Threat model\n\nThe driver and its coordinator may be malicious" in text
    else:
        assert "## Threat model\n\nSemi-honest " in text
        has_open_sums = name in NEED_SINGLE_UPDATES
        has_secure_sum = "aggregation" in protocol.uses and not has_open_sums
        assert ("no secure aggregation, so" in text) == ("learner" in protocol.uses and not has_secure_sum)
        assert ("The stage `mean`: The server sees" in text) == has_open_sums
        assert ("The stage `secure_sum`: A malicious server" in text) == has_secure_sum
    assert ">>> " not in text and ":mod:" not in text and ":class:" not in text
    for line in text.splitlines():
        if line.startswith("| `") and line.count("|") == 4:
            assert not line.endswith("|  |"), f"a setting that no docstring describes: {line}"
    assert f"({name}.md)" in index(list(shown.values()))


def test_every_secure_aggregation_stage_is_documented() -> None:
    secure = [name for name in registry.names("stages") if issubclass(registry.find("stages", name), SecureSumBase)]
    assert set(secure) == set(SUMS)
    text = sums([show_sum(name) for name in SUMS])
    for name in SUMS:
        stage = registry.find("stages", name)()
        assert f"## `{name}`" in text
        for kind in (*stage.messages, *stage.answers):
            assert f"| `{kind.__name__}` |" in text and kind.discloses in text


def test_page_lists_tests_and_benchmarks(shown: dict[str, Shown]) -> None:
    text = page(shown["ditto"])
    assert "- Ditto minimizes its personalized objective (`tests/horizontal/test_personalization.py`)." in text
    assert "(../../../bench/accuracy.md#personalization)" in text
    assert "Ditto minimizes" not in page(shown["fedavg"])


def test_threat_model_includes_inherited_text() -> None:
    inherited, specific = threat_model("hansa.horizontal.optimization.fednova")
    assert (
        inherited
        == threat_model("hansa.horizontal.engine.server")[0]
        == threat_model("hansa.horizontal.optimization.fedavg")[0]
    )
    assert specific.startswith("In addition, a client reveals its effective number")
    with pytest.raises(ValueError, match=r"hansa\.core\.rng must state its threat model"):
        threat_model("hansa.core.rng")
