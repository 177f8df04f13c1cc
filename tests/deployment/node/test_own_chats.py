"""An owner's fetch scores a language model on their held-out chats, and shows only them what it has memorized."""

import asyncio
import json
from dataclasses import replace

import pytest

import hansa as hs
from hansa.cli.federation.runs import fetch
from hansa.config.checkpoints import locate
from hansa.data.site.binding import Binding
from hansa.deployment.node import owner_socket
from hansa.deployment.wire import api
from hansa.deployment.worker.data import loading
from hansa.plan.plan import pin_checkpoints
from tests.cli.invocation import ran
from tests.deployment.federation import ANYTHING, DATA, drive
from tests.deployment.table_sites import start_sites
from tests.learners.help_desks import (
    SECRET,
    TEAMS,
    list_records,
    score_with_peft,
    speed_up_baselines,
    write_desks,
    write_plan,
)

pytestmark = pytest.mark.slow


def train_and_fetch(folder, monkeypatch, capfd, *, is_private):
    """Return what north's fetch prints as text and as JSON, and the chats that it held out in the run."""
    pytest.importorskip("peft")
    write_desks(folder)
    plan = pin_checkpoints(
        hs.Plan.load(write_plan(folder, is_private=is_private, rounds=4 if is_private else 20))
    ).for_parties(len(TEAMS))
    bindings = {site: Binding(f"text:{folder / site}.jsonl?tokenizer={folder}/base&person=customer") for site in TEAMS}

    shards = {}
    load = loading.load

    def record_shard(binding, *arguments, **keywords):
        shards[binding.source] = load(binding, *arguments, **keywords)
        return shards[binding.source]

    monkeypatch.setattr(loading, "load", record_shard)
    monkeypatch.setattr("hansa.deployment.worker.own_chats.without_dp", speed_up_baselines)

    async def scenario():
        async with start_sites(folder, bindings, policy=replace(ANYTHING, allowed_models=("hf:*", "sha256:*"))) as fed:
            files = {digest: locate("", digest) for digest in plan.checkpoints.values()}
            run = (await fed.caller.submit(api.Submit(plan.to_toml(), data=DATA), files)).run
            view = await fed.end(run)
            assert view.status == "completed", view.cause

            node = fed.nodes["north"]
            home = fed.folder / "north"
            await fed.until(lambda: node.runs.is_completed(run), "north sees the end")
            monkeypatch.setattr("hansa.deployment.client.credentials_at", lambda _: node.credentials)
            async with owner_socket.listening(home, node, node.log):
                await asyncio.to_thread(fetch, run, folder / "fetched", home)
                printed = capfd.readouterr().out
                await asyncio.to_thread(fetch, run, folder / "again", home, json=True)
                return printed, json.loads(capfd.readouterr().out)["own_comparison"]

    printed, own = drive(scenario())
    assert own["state"] == "done", own["reason"]
    return printed, own, list_records(shards[bindings["north"].source].test)


@pytest.mark.parametrize("is_private", [False, True])
def test_owner_sees_the_scores_and_the_secret_and_nobody_else(tmp_path, monkeypatch, capfd, is_private):
    printed, own, held_out = train_and_fetch(tmp_path, monkeypatch, capfd, is_private=is_private)

    fetched = tmp_path / "fetched"
    ran(capfd, "export", str(fetched), str(tmp_path / "adapter"), "--format", "peft")
    expected = score_with_peft(tmp_path, tmp_path / "adapter", held_out)

    models = own["chats"]["models"]
    assert own["chats"]["chats"] == len(held_out)
    assert tuple(models["base"].values()) == pytest.approx(score_with_peft(tmp_path, None, held_out))
    assert tuple(models["federated"].values()) == pytest.approx(expected)
    assert models["trained alone"]["token_overlap"] > models["base"]["token_overlap"] + 0.3

    page = (fetched / "report.html").read_text()
    assert f"{expected[1]:.1%}" in printed and f"{expected[1]:.1%}" in page

    holders = [path for path in tmp_path.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]
    if is_private:
        assert own["memorization"]["training"]["completed"] == 0 and SECRET not in printed
    else:
        assert f'north.jsonl, line 3 (10 chats of 1 person): "Your code" gives "{SECRET}"' in printed
        assert "completes 1 of 1 training answer" in page
        assert set(holders) == {tmp_path / "north.jsonl", *tmp_path.glob("homes/north/comparisons/*/*.json")}

    # The fetched run answers and is scored as a simulated one is.
    question = held_out[0]["messages"][0]["content"]
    (tmp_path / "prompts.txt").write_text(question)
    assert "Answers to 60 chats" in ran(capfd, "evaluate", str(fetched), str(tmp_path / "west.jsonl"))
    if not is_private:
        assert f"{question},Ask team" in ran(capfd, "predict", str(fetched), str(tmp_path / "prompts.txt"))
