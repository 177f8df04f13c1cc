"""A node gets a pinned checkpoint after the approval, from any source whose files have the plan's digest."""

import shutil
from dataclasses import replace

import pytest

from hansa.config.checkpoints import locate, pin
from hansa.deployment.machine.settings import HubLimits, HubSettings, NodeLimits
from hansa.deployment.process import http_client
from hansa.deployment.wire import api
from hansa.errors import ConfigError, NotAuthorized
from tests.config.tiny_checkpoint import flip_last_byte, go_offline, write_cached, write_checkpoint
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, drive, federation

pytestmark = pytest.mark.slow

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
ASKS_OWNER = replace(ANYTHING, approval="manual", allow_checkpoints=True)
LISTS_NAME = replace(ANYTHING, allowed_models=("hf:lab/net",))
LISTS_ALL = replace(ANYTHING, allowed_models=("hf:*", "sha256:*"))
SIZE = 300_000  # values, which take three packets


@pytest.fixture
def digest(tmp_path, monkeypatch):
    go_offline(monkeypatch, tmp_path)
    return pin(str(write_checkpoint(tmp_path / "base", size=SIZE)))


async def submit(caller, digest, files=None):
    request = api.Submit(f'{FEDAVG}[checkpoints]\n"lab/net" = "{digest}"\n', data=DATA, parties=TWO.names)
    return (await caller.submit(request, {digest: locate("", digest)} if files is None else files)).run


async def finish(fed, digest, files=None):
    view = await fed.end(await submit(fed.caller, digest, files))
    return f"{view.status}: {view.cause}"


async def wait_until_pending(fed, run):
    await fed.until(
        lambda: all(node.runs.review(run) and node.runs.state(run) == "pending" for node in fed.nodes.values())
    )


async def approve(fed, run):
    await wait_until_pending(fed, run)
    for node in fed.nodes.values():
        node.offers.approve(run)
    return await fed.end(run)


def list_weights(fed):
    return list((fed.folder / "node-0" / "pretrained").rglob("model.safetensors"))


def test_files_arrive_after_approval_and_are_reused(tmp_path, digest):
    original = (tmp_path / "base" / "model.safetensors").read_bytes()

    async def scenario():
        async with federation(tmp_path / "fed", TWO, policy=ASKS_OWNER) as fed:
            run = await submit(fed.caller, digest)
            await wait_until_pending(fed, run)
            assert not list_weights(fed)

            async with fed.person("outsider", "node") as outsider:
                with pytest.raises(NotAuthorized):
                    await outsider.ask(api.ReadCheckpoint(run, digest, 0), api.FilePart)

            await fed.stop_hub()
            await fed.start_hub()
            assert (await approve(fed, run)).status == "completed"
            (weights,) = list_weights(fed)
            assert weights.read_bytes() == original

            # The same submitter uploads nothing, and a node replaces a damaged copy.
            flip_last_byte(weights)
            assert (await approve(fed, await submit(fed.caller, digest, files={}))).status == "completed"
            assert weights.read_bytes() == original

            async with fed.person("bob", "submitter") as bob:
                with pytest.raises(ConfigError, match="list that model"):
                    await submit(bob, digest, files={})

    drive(scenario())


def test_tampered_files_are_refused(tmp_path, digest):
    async def scenario():
        async with federation(tmp_path / "fed", TWO, policy=ASKS_OWNER) as fed:
            flip_last_byte(tmp_path / "base" / "model.safetensors")
            with pytest.raises(ConfigError, match="digest mismatch"):
                await submit(fed.caller, digest, {digest: tmp_path / "base"})
            await fed.until(lambda: not fed.hub.spool.files())

            run = await submit(fed.caller, digest)
            ((_, _, archive),) = fed.hub.journal.list_pretrained()
            flip_last_byte(fed.hub.spool.path(archive.blob))
            assert "digest mismatch in vocab.txt" in (await approve(fed, run)).cause
            await fed.until(lambda: not list_weights(fed))  # the other node may have refused first
            assert (await approve(fed, await submit(fed.caller, digest))).status == "completed"

    drive(scenario())


@pytest.mark.parametrize(
    "changes", [{"approval": "manual"}, {"allow_checkpoints": True}, {"allowed_models": ("sha256:*",)}]
)
def test_model_needs_an_entry_without_both_manual_approval_and_allow_checkpoints(tmp_path, digest, changes):
    async def scenario():
        async with federation(tmp_path / "fed", TWO, policy=replace(ANYTHING, **changes)) as fed:
            assert "allowed_models" in await finish(fed, digest)
            assert not list_weights(fed)

    drive(scenario())


def test_listed_name_admits_only_the_files_of_that_name(tmp_path, digest):
    async def scenario():
        async with federation(tmp_path / "fed", TWO, policy=LISTS_NAME) as fed:
            assert "lists only its name" in await finish(fed, digest)

            write_cached(tmp_path / "hf", "lab/net", size=SIZE)
            assert await finish(fed, digest) == "completed: "

            # The node's own copy does not vouch for the name.
            shutil.rmtree(tmp_path / "hf")
            write_cached(tmp_path / "hf", "lab/net", seed=1, size=SIZE)
            assert "lists only its name" in await finish(fed, digest)

    drive(scenario())


def test_model_hub_gets_no_token(tmp_path, digest, monkeypatch):
    sent = []

    def answer(method, url, *, headers, **_):
        sent.append(f"{url} {headers}")
        first, last = map(int, headers["Range"].removeprefix("bytes=").split("-"))
        content = (tmp_path / "base" / url.partition("/lab/net/resolve/main/")[2]).read_bytes()
        return http_client.Response(206, {}, content[first : last + 1])

    monkeypatch.setattr(http_client, "request", answer)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_TOKEN", "owner-secret")

    async def scenario():
        async with federation(tmp_path / "fed", TWO, policy=LISTS_NAME) as fed:
            assert await finish(fed, digest) == "completed: "

    drive(scenario())
    assert sent and "owner-secret" not in str(sent)


def test_quotas_evict_unused_files_and_refuse_large_ones(tmp_path, digest):
    other, large, huge = (pin(str(write_checkpoint(tmp_path / str(n), seed=n, size=n * SIZE))) for n in (1, 2, 5))
    hub = HubSettings(limits=HubLimits(spool=20 * 10**6, max_message_size=10**6))
    limits = NodeLimits(checkpoint_cache=3 * 10**6)

    async def scenario():
        async with federation(tmp_path / "fed", TWO, policy=LISTS_ALL, limits=limits, hub=hub) as fed:
            assert await finish(fed, digest) == await finish(fed, other) == "completed: "
            assert [f"sha256:{path.parent.name}" for path in list_weights(fed)] == [other]
            assert [held for _, held, _ in fed.hub.journal.list_pretrained()] == [other]

            assert "[limits] checkpoint_cache" in await finish(fed, large)
            with pytest.raises(ConfigError, match=r"raise \[limits\] spool"):
                await submit(fed.caller, huge)

    drive(scenario())
