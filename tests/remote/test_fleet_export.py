"""What ``hansa submit`` makes of a fleet's plan before it contacts the hub."""

import pytest

from hansa.config.toml import tables_of
from hansa.deployment.wire import versions
from hansa.deployment.worker.setup import describe
from hansa.errors import ConfigError
from hansa.plan.exported_learner import restore_learner
from hansa.remote.plan_source import pack, read_source
from tests.fleet.phones import write_plan

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def with_own_import_path(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)  # so that the entry that a plan adds is removed afterwards


def pack_plan(folder, **tables):
    source = read_source(write_plan(folder, **tables), [], print)
    return pack(source, folder, False, print)


def test_hubs_plan_names_no_code_and_remembers_its_learner(tmp_path):
    text, files = pack_plan(tmp_path)

    described = describe(text)
    assert set(files) == {"untrained", "graphs"}
    assert set(described.summary.code) == set(described.files.values())
    assert described.summary.learner == "softmax"
    assert restore_learner(tables_of(text))["learner"]["name"] == "softmax"


def test_release_0_3_is_refused_by_name(tmp_path):
    text, _ = pack_plan(tmp_path)

    reason = versions.explain_outdated(describe(text), versions.Peer("0.3.0", 2), "university", "the hub")

    assert "a fleet of devices needs protocol 3" in reason
    assert "upgrade university" in reason


def test_plan_without_data_asks_for_a_sample(tmp_path):
    with pytest.raises(ConfigError, match=r"no \[data\] table"):
        pack_plan(tmp_path, data=None)


def test_plan_with_a_code_bundle_is_told_that_it_needs_none(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "net.py").write_text("class Net: ...\n")

    with pytest.raises(ConfigError, match="needs no code bundle"):
        pack_plan(tmp_path, code="code", learner={"name": "torch", "model": "net:Net"})


def test_fetched_plan_cannot_be_submitted_as_it_is(tmp_path):
    text, _ = pack_plan(tmp_path)

    with pytest.raises(ConfigError, match=r"\[learner.original\]"):
        pack_plan(tmp_path, learner=tables_of(text)["learner"])
