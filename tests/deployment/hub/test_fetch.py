"""Fetching a run's files from the hub, and who is authorized to."""

from __future__ import annotations

import asyncio
import contextlib
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from hansa.deployment.guard.policy import Policy
from hansa.deployment.hub import service
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.transport.hub_client import FILES, calling
from hansa.deployment.wire import api
from hansa.errors import LinkError, NotAuthorized
from tests.deployment.federation import MEAN, PLAN, TWO, drive, federation

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
DIVERGING = (
    PLAN.format(name="fedavg")
    .replace("learning_rate = 0.1", "learning_rate = 50.0")
    .replace(
        "rounds = 3", "rounds = 4\nevaluation = { parties_every = 1 }\nstop = { metric = 'party_loss', patience = 4 }"
    )
)
"""A plan whose last model is not its best."""
SAMPLED_DP = """
name = "drawn"
seed = 1
[protocol]
name = "fedavg"
rounds = 4
cohort = 2
[learner]
name = "softmax"
[[aggregation]]
name = "clip"
clip_norm = 1.0
[[aggregation]]
name = "mean"
weights = "uniform"
[privacy]
epsilon = 8.0
delta = 1e-5
population = 4
"""


def read_status(path: Path) -> dict[str, object]:
    status: dict[str, object] = json.loads((path / "status.json").read_text())
    return status


@pytest.mark.slow
def test_fetch_returns_model_metrics_and_traffic(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed") as fed:
            run = await fed.submit(DIVERGING + MEAN)
            await fed.end(run)
            out = tmp_path / "out"
            out.mkdir()
            written = await fed.caller.fetch(run, out)
            assert {path.name for path in written} == {path.name for path in out.iterdir()} <= FILES
            model = load_file(out / "model.safetensors")
            expected = fed.model(run).tensors()
            assert set(model) == set(expected)
            for name, tensor in expected.items():
                np.testing.assert_array_equal(model[name], tensor)
            rounds = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
            assert len(rounds) >= 4
            traffic = json.loads((out / "messages.json").read_text())
            contributions = sum(record["metrics"].get("contributors", 0) for record in rounds)
            assert traffic["Contribution"]["messages"] == traffic["TrainTask"]["messages"] == contributions > 0
            assert traffic["Contribution"]["bytes"] > contributions * sum(tensor.nbytes for tensor in model.values())
            best = load_file(out / "best.safetensors")
            losses = [record["metrics"]["party_loss"] for record in rounds]
            assert rounds[-1]["metrics"]["best_round"] == losses.index(min(losses)) < 4
            assert not any(np.array_equal(best[name], model[name]) for name in model)
            assert read_status(out)["status"] == "completed"
            second_out = tmp_path / "again"
            second_out.mkdir()
            await fed.caller.fetch(run, second_out)  # a second fetch returns identical files
            for path in out.iterdir():
                if path.suffix in (".safetensors", ".jsonl", ".toml"):
                    assert path.read_bytes() == (second_out / path.name).read_bytes()

    drive(scenario())


@pytest.mark.slow
def test_traffic_is_omitted_with_secret_cohorts(tmp_path: Path) -> None:
    """Amplification by sampling needs secret cohorts, and a message count would reveal their size."""

    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed") as fed:
            run = await fed.submit(SAMPLED_DP)
            assert (await fed.end(run)).status == "completed"
            await fed.caller.fetch(run, tmp_path)
            assert json.loads((tmp_path / "messages.json").read_text()) == {}

    drive(scenario())


def test_failed_run_files_give_the_cause(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", TWO) as fed:
            run = await fed.submit(FEDAVG, data="hearts")
            view = await fed.end(run)
            written = await fed.caller.fetch(run, tmp_path)
            assert "model.safetensors" not in {path.name for path in written}
            assert read_status(tmp_path)["status"] == "failed"
            assert read_status(tmp_path)["cause"] == view.cause

    drive(scenario())


@pytest.mark.slow
def test_model_on_a_node_is_not_fetched_from_hub(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", TWO) as fed:
            run = await fed.submit(FEDAVG, server="node-1")
            assert (await fed.end(run)).status == "completed"
            written = await fed.caller.fetch(run, tmp_path)
            assert "model.safetensors" not in {path.name for path in written}
            assert set(fed.models(run)) == {"server"}

    drive(scenario())


def test_console_fetches_have_a_separate_rate_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "MAX_FETCHES_PER_MINUTE", 1)

    async def scenario() -> None:
        async with federation(tmp_path, start=[]) as fed, fed.person("ada", "submitter") as ada:
            run = await fed.submit(FEDAVG, by=ada)
            out = tmp_path / "out"
            out.mkdir()
            pem = Credentials.load(fed.folder / "home of ada", fed.clock()).certificate.pem
            operator = Credentials.load(fed.folder / "hub" / "operator", fed.clock())
            console = replace(operator, addresses=(str(fed.address),), member=pem.decode())
            async with calling(console) as console_caller:
                await console_caller.fetch(run, out, model=False)
                with pytest.raises(LinkError, match="more than 1 fetches"):
                    await console_caller.fetch(run, out, model=False)
            assert await ada.fetch(run, out)

    drive(scenario())


def test_missing_and_forbidden_runs_raise_the_same_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", start=[]) as fed, fed.person("ada", "submitter") as ada:
            foreign_run, messages = await fed.submit(FEDAVG), set()
            for name in (foreign_run, "", "nothing", "../../etc/passwd", "0" * 16, "\x00"):
                with pytest.raises(NotAuthorized) as caught:
                    await ada.fetch(name, tmp_path)
                messages.add(str(caught.value).replace(repr(name), "it").replace(name or "\x00\x00", "it"))
                with pytest.raises(NotAuthorized):
                    async for _ in ada.events(name):
                        pass
            assert len(messages) == 1, messages
            await fed.caller.ask(api.StopRun(foreign_run), api.Done)

    drive(scenario())
    assert [path.name for path in tmp_path.iterdir()] == ["fed"]


@pytest.mark.slow
def test_concurrent_fetches_return_identical_files(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", TWO) as fed:
            run = await fed.submit(FEDAVG)
            await fed.end(run)
            outs = [tmp_path / f"out-{number}" for number in range(6)]
            for out in outs:
                out.mkdir()
            await asyncio.gather(*(fed.caller.fetch(run, out) for out in outs))
            for name in ("model.safetensors", "metrics.jsonl", "status.json"):
                assert len({(out / name).read_bytes() for out in outs}) == 1

    drive(scenario())


@pytest.mark.slow
def test_node_fetches_only_runs_it_accepted(tmp_path: Path) -> None:
    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", TWO, start=["node-0"]) as fed:
            await fed.start_node("node-1", fed.settings("node-1", policy=Policy()))
            run = await fed.submit(FEDAVG.replace("cohort = 2", "cohort = 1"), least=1)
            assert (await fed.end(run)).status == "completed"
            for name, files in (("node-0", {"model.safetensors", "metrics.jsonl"}), ("node-1", set())):
                credentials = replace(fed.nodes[name].credentials, addresses=(str(fed.address),))
                async with calling(credentials) as caller:
                    assert len((await caller.ask(api.ListRuns(), api.RunList)).runs) == 1
                    out = tmp_path / name
                    out.mkdir()
                    with contextlib.nullcontext() if files else pytest.raises(NotAuthorized, match="its metrics"):
                        await caller.fetch(run, out)
                    assert files <= {path.name for path in out.iterdir()}
                    assert files or not list(out.iterdir())

    drive(scenario())
