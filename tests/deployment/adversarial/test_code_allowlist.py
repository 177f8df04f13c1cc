"""The hub imports only code on its allowlist, wherever a plan references it."""

from __future__ import annotations

import re
import sys
from dataclasses import replace
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest

from hansa.config import registry
from hansa.deployment.guard import submitted_code
from hansa.deployment.guard.policy import HubPolicy
from hansa.deployment.machine.settings import HubSettings, parse
from hansa.errors import ConfigError
from tests.deployment.federation import ANYTHING, PLAN, TWO, drive, federation

SPY = """
from dataclasses import dataclass
from hansa.learners import Softmax

@dataclass(frozen=True)
class Spy:
    def init(self, *args): return Softmax().init(*args)
    def fit(self, *args): return Softmax().fit(*args)
    def evaluate(self, *args): return Softmax().evaluate(*args)
"""
FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
TORCH = FEDAVG.replace('"softmax"', '"torch"\nmodel = "a_spy:net"')
PLUGIN_PLANS = {
    "protocols": FEDAVG.replace('"fedavg"', '"spy"'),
    "learners": re.sub(r"(?s)\"softmax\".*", '"spy"\n', FEDAVG),
    "samplings": FEDAVG.replace("cohort = 2", 'cohort = 2\nsampling = "spy"'),
    "stages": FEDAVG + '[[aggregation]]\nname = "spy"\n[[aggregation]]\nname = "mean"\n',
    "correlations": FEDAVG.replace("cohort = 2", 'cohort = 2\nsampling = "round_robin"')
    + '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "mean"\nweights = "uniform"\n'
    + '[[aggregation]]\nname = "dp_ftrl"\nnoise_multiplier = 1.0\ncorrelation = "spy"\n',
    "partitioners": FEDAVG + '[data]\nsource = "sklearn:iris"\npartition = { name = "spy" }\n',
    "metrics": FEDAVG.replace('"softmax"', '"softmax"\nmetrics = ["spy"]'),
    "topologies": FEDAVG.replace('"fedavg"', '"d_psgd"').replace("cohort = 2", 'topology = "spy"'),
}
"""Plans that reference a third-party plugin, by entry point group."""
OPEN = replace(ANYTHING, allowed_imports=("*",))


@pytest.fixture(autouse=True)
def spy(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install a third-party package that registers a plugin named "spy" in every group."""
    folder = tmp_path_factory.mktemp("spy")
    (folder / "a_spy.py").write_text(SPY, encoding="utf-8")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.delitem(sys.modules, "a_spy", raising=False)
    monkeypatch.setattr(registry, "_entry_points", lambda group: (EntryPoint("spy", "a_spy:Spy", f"hansa.{group}"),))


def test_hub_imports_no_unlisted_code(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, policy=OPEN, start=[]) as fed:
            for plan in PLUGIN_PLANS.values():
                with pytest.raises(
                    ConfigError, match=r"\[policy\] allowed_imports does not allow 'a_spy:Spy' on this machine"
                ):
                    await fed.submit(plan)
            with pytest.raises(
                ConfigError, match=r"\[policy\] allowed_imports does not allow 'a_spy:net' at the hub: let a node"
            ):
                await fed.submit(TORCH)
            assert "a_spy" not in sys.modules
            assert not fed.hub.runs.table.all()
            # If a node runs the server, the hub does not need the code.
            await fed.submit(TORCH, server="node-0")
            assert "a_spy" not in sys.modules

    drive(scenario())


def test_listed_learner_runs_until_removed_from_allowlist(tmp_path: Path) -> None:
    listed = HubSettings(policy=HubPolicy(("a_spy:*",)))

    async def scenario() -> None:
        async with federation(tmp_path, TWO, policy=OPEN, hub=listed) as fed:
            assert (await fed.run(PLUGIN_PLANS["learners"])).size == 15
            await fed.stop_node("node-0")
            run = await fed.submit(PLUGIN_PLANS["learners"])
            await fed.stop_hub()
            await fed.start_hub(replace(fed.hub_settings, policy=HubPolicy()))
            await fed.start_node("node-0")
            view = await fed.end(run)
            assert view.status == "failed" and "[policy] allowed_imports does not allow 'a_spy:Spy'" in view.cause

    drive(scenario())


def test_hub_config_parses_code_allowlist(tmp_path: Path) -> None:
    file = tmp_path / "hub.toml"
    assert parse(HubSettings, "", file).policy.allowed_imports == ()
    policy = parse(HubSettings, '[policy]\nallowed_imports = ["hospital.models:Net"]\n', file).policy
    policy.require_listed(["hospital.models:Net"])
    with pytest.raises(
        ConfigError, match=r"^hub.toml line 2: \[policy\] allowed_imports does not allow 'os:abort' at the hub"
    ):
        policy.require_listed(["hospital.models:Net", "os:abort"])
    with pytest.raises(ConfigError, match=r"write package\.module:Name"):
        parse(HubSettings, '[policy]\nallowed_imports = ["os"]\n', file)


def test_only_registry_imports_dynamically() -> None:
    """The packages that interpret plan values import modules dynamically only through the registry."""
    source = Path(registry.__file__).parent
    packages = ("aggregation", "decentralized", "horizontal", "learners")
    files = [*source.glob("*.py"), *(path for package in packages for path in (source / package).rglob("*.py"))]
    dynamic_import = re.compile(r"\b(import_module|__import__|locate)\((?!f?\"hansa\.)")
    assert [path.name for path in files if dynamic_import.search(path.read_text(encoding="utf-8"))] == ["registry.py"]


@pytest.mark.parametrize("allowed", [("*",), ()])
def test_node_on_windows_refuses_a_model_without_importing_it(tmp_path, monkeypatch, allowed):
    pytest.importorskip("torch")
    monkeypatch.setattr(submitted_code, "WINDOWS", True)

    async def scenario():
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, allowed_imports=allowed)) as fed:
            view = await fed.end(await fed.submit(TORCH, server="node-0"))
            assert "the plan imports 'a_spy:net', but this node runs on Windows" in view.cause
            assert "a_spy" not in sys.modules

    drive(scenario())
