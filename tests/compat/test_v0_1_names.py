"""The names, keywords, positional orders and series of 0.1.0 work, and warn at the user's line."""

import contextlib
import inspect
import re
import subprocess
import sys
import tomllib
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from docs.tools.former_names import render_former_names
from hansa._compat.v0_1 import tables
from hansa._compat.v0_1.renames import resolve
from hansa.deployment import HubSettings, Metrics, NodeSettings, Policy, identity, store, worker
from hansa.deployment.process.address import Address
from hansa.learners import metrics
from hansa.monitoring import RunFolder
from hansa.simulation import FaultPlan, Simulation

ROOT = Path(__file__).resolve().parents[2]


def entries(table):
    return [(place, old, new) for place, renamed in table.items() for old, new in renamed.items()]


@contextlib.contextmanager
def deprecated(successor):
    with pytest.warns(DeprecationWarning, match=f"use .*{re.escape(successor)}") as caught:
        yield
    assert {warning.filename for warning in caught} == {__file__}


@pytest.mark.parametrize(("module", "old", "place"), entries(tables.NAMES))
def test_former_name(module, old, place):
    with deprecated(tables.ADVICE.get(old, place.replace(":", "."))):
        assert getattr(import_module(module), old) is resolve(place)
    namespace = {}
    exec(f"from {module} import *", namespace)  # without a warning
    assert namespace[old] is resolve(place)


@pytest.mark.parametrize(("place", "old", "new"), entries(tables.METHODS))
def test_former_method_forwards_to_its_successor(place, old, new):
    method = getattr(resolve(place), old)
    former, current = (list(inspect.signature(one).parameters)[1:] for one in (method, getattr(resolve(place), new)))
    with deprecated(new):
        received = method(SimpleNamespace(**{new: dict}), **{name: n for n, name in enumerate(former)})
    assert received == {name: n for n, name in enumerate(current)}


@pytest.mark.parametrize(("place", "old", "new"), entries(tables.ATTRIBUTES))
def test_former_attribute_reads_and_writes_its_successor(place, old, new):
    kind, instance = resolve(place), SimpleNamespace()
    assert re.search(rf"self\.{new}\b|^    {new}:", inspect.getsource(kind), re.MULTILINE)
    with deprecated(new):
        getattr(kind, old).fset(instance, 7)
        assert getattr(kind, old).fget(instance) == getattr(instance, new) == 7


@pytest.mark.parametrize(("place", "old", "new"), entries(tables.KEYWORDS))
def test_former_keyword_becomes_its_successor(place, old, new):
    module, _, path = place.partition(":")
    function = import_module(module)
    for name in path.split("."):
        function = getattr(function, name)
    assert new in inspect.signature(function).parameters
    # The call lacks the other arguments; Python would report an unknown keyword first.
    with deprecated(f"{new}="), pytest.raises(TypeError, match="missing") as error:
        function(**{old: b""})
    assert repr(new) not in str(error.value)


def test_metric_keywords():
    target, scores = np.array([0, 0, 1, 1]), np.array([0.1, 0.4, 0.35, 0.8])
    with deprecated("score="):
        assert metrics.auc(target=target, scores=scores) == 0.75
        assert metrics.accuracy(target, predicted=np.array([0, 1, 1, 1])) == 0.75
        assert metrics.cross_entropy(target, probabilities=np.full((4, 2), 0.5)) == pytest.approx(np.log(2))
    with pytest.raises(TypeError, match="both 'score' and its former name"):
        metrics.mse(target, score=scores, predicted=scores)


def test_former_positional_orders_are_told_by_type():
    faults, health = FaultPlan(delay=(0.0, 1.0)), Address("127.0.0.1", 9464)
    hub, node, policy = HubSettings(), NodeSettings(), ((),) * 9 + (2,)
    with deprecated("keywords"):
        assert Simulation(2, 3, faults, digest=True) == Simulation(workers=2, threads=3, faults=faults, digest=True)
        assert HubSettings(hub.listen, None, health, "json") == HubSettings(health=health, log="json")
        assert NodeSettings({}, node.policy, node.limits, None, None, health) == NodeSettings(health=health)
        assert Policy(*policy, 50, 60.0) == Policy(*policy, most_rounds=50, most_deadline=60.0)
        assert Policy(*policy, 50, 60, "automatic").most_rounds == 50
        algorithm = hs.horizontal.Algorithm(print, print, (), print, print, 2, True)
    assert (algorithm.width, algorithm.confirmed, algorithm.scalars) == (2, True, ())


def test_current_positional_orders_do_not_warn():
    assert Simulation(2, "", 0.0, 3).threads == 3
    assert HubSettings(HubSettings().listen, None, ()).others == ()
    assert Policy(*((),) * 9, 2, 7, 0, 50).most_rounds == 50


def test_positional_calls_that_stay_broken_are_not_silent():
    with pytest.warns(DeprecationWarning, match="was most_rounds in 0.1.0 and is least_rows now"):
        assert Policy(*((),) * 9, 2, 50).least_rows == 50
    with pytest.raises(TypeError, match="pass the fields after memory by keyword"):
        worker.Setup("run", "party", "role", "", {}, {}, "", 0, None, 1, 0, None, True)


def test_members_without_a_plain_successor():
    data = hs.data.arrays([[0.0]] * 4, [0, 1, 0, 1]).partition(hs.data.IID(), parties=1, test=0.0)
    with deprecated("hansa.data.skew.measure"):
        assert data.skew().entropy.tolist() == [1.0]
    with deprecated("terms().cohort"):
        assert hs.horizontal.Cyclic.cohort == hs.horizontal.Cyclic(rounds=1).cohort == 1
    with deprecated("mixing_matrix"):
        assert hs.decentralized.weights_of(((1, 2), (0,), (0,)), 1) == pytest.approx({0: 1 / 3, 1: 2 / 3})


@pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")
def test_store_spool_and_pins(tmp_path):
    with contextlib.closing(store.Database(path=tmp_path / "hub.db")) as database:
        spool = worker.Spool(tmp_path / "spool")
        mailbox = store.Mailbox(database, spool)
        assert database.path == tmp_path / "hub.db"
        assert mailbox.crowded("north", 1, 10, False) == "" and "spool is full" in mailbox.crowded(
            "north", 11, 10, False
        )
        kept, unwanted = (spool.draft().finish() for _ in range(2))
        assert spool.sweep({kept}) == 1 and unwanted not in spool.files() and kept in spool.files()
        pins = identity.Pins(tmp_path / "pins.json")
        for name in ("south", "north"):
            pins.pin(name, identity.SealingKeys.make().public)
        pins.forget("south")
        assert identity.Pins(tmp_path / "pins.json").names() == ("north",)


@pytest.mark.parametrize("by_keyword", [False, True])
def test_checkpoint_in_one_piece(tmp_path, by_keyword):
    folder = RunFolder(tmp_path)
    (tmp_path / "metrics.jsonl").touch()
    with deprecated("snapshot=" if by_keyword else "[frame]"):
        folder.write_checkpoint(frame=b"state", history=[]) if by_keyword else folder.write_checkpoint(b"state", [])
    assert RunFolder(tmp_path).checkpoint() == (b"state", [])


def test_former_series_have_real_values(tmp_path):
    served = Metrics()
    served.workers_lost.add(by=2)
    with contextlib.closing(store.Database(tmp_path / "hub.db")) as database:
        mailbox = store.Mailbox(database, worker.Spool(tmp_path / "spool"), on_duplicate=served.duplicates.add)
        assert [mailbox.accept("north", "run", number) for number in (1, 2, 2)] == [True, True, False]
    expected = {"hansa_worker_restarts_total 2.0", "hansa_workers_lost_total 2.0", "hansa_duplicates_total 1.0"}
    assert expected <= {*served.text().splitlines()}


def test_import_hansa_loads_only_the_tables():
    code = "import sys, hansa; print(*sorted(m for m in sys.modules if m.startswith(('hansa._compat.v0_1.', 'hansa.core', 'numpy'))))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["hansa._compat.v0_1.tables"]


def test_upgrade_page_covers_the_tables_and_the_accepted_breaks():
    page = (ROOT / "docs" / "reference" / "upgrading.md").read_text(encoding="utf-8")
    generated = render_former_names().partition("\n## Names of 0.1.0\n")[2]
    words = {*re.findall(r"\w+", " ".join(re.findall(r"`([^`]+)`", page + generated)))}
    former = {
        old
        for table in (tables.NAMES, tables.METHODS, tables.ATTRIBUTES, tables.KEYWORDS)
        for _, old, _ in entries(table)
    }
    assert {*former, *tables.SERIES, *(place.partition(":")[2] for place in tables.ORDERS)} - words == set()
    remaining = page.partition("\n### Remaining breaks")[2]
    for file in (ROOT / "tests" / "releases" / "accepted").glob("*.toml"):
        for entry in (entry for part in tomllib.loads(file.read_text(encoding="utf-8")).values() for entry in part):
            assert f"\n#### {entry['section']}\n" in remaining
            section = remaining.partition(f"\n#### {entry['section']}\n")[2].partition("\n#")[0]
            for line in entry["breaks"]:
                subject = next(
                    filter(None, re.match(r"message (\S+):|[\w.]+\((\w+)\)|plan, \w+: (\w+)", line).groups())
                )
                assert f"`{subject}`" in section, line
