"""Input model files are uploaded with their plan, checked against its digests, and scoped to that run."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import numpy as np
import pytest
from msgspec.structs import replace
from safetensors.numpy import save_file

import hansa
from hansa import plan as plans
from hansa.config.plan_files import content_of
from hansa.core.message import encode
from hansa.deployment.hub import model_upload
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.transport import rpc
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.wire import api
from hansa.errors import ConfigError, HansaError, LinkError, NotAuthorized
from tests.deployment.federation import ANYTHING, DATA, PLAN, TWO, Federation, drive, federation

pytestmark = pytest.mark.slow

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")
START: dict[str, Any] = {
    "weight": np.arange(1, 13, dtype=np.float32).reshape(3, 4) / 10,
    "bias": np.ones(3, np.float32),
}


def write_model(folder: Path, name: str = "start", **changes: Any) -> Path:
    path = folder / name
    save_file({**START, **changes}, path)
    return path


def make_request(file: Path, **fields: Any) -> api.Submit:
    return api.Submit(f'{FEDAVG}[inputs]\nmodel = "{content_of(file)}"\n', **{"data": DATA, **fields})


async def send_frames(caller: Caller, *frames: Any, keep_open: bool = False) -> None:
    """Call Submit with arbitrary frames. With ``keep_open``, stall afterwards instead of ending the call."""

    async def stream() -> AsyncIterator[bytes]:
        for frame in frames:
            yield encode(frame)
        if keep_open:
            await asyncio.Event().wait()

    try:
        method: Any = caller._channel.stream_unary(rpc.SUBMIT)
        await method(stream())
    except grpc.aio.AioRpcError as error:
        raise rpc.from_grpc(error, "") from None


def is_spool_empty(fed: Federation) -> bool:
    """Return whether the hub's spool is empty and no upload is counted as in flight."""
    return not fed.hub.spool.files() and not any(fed.hub.mailbox.incoming.values())


def test_uploaded_model_survives_hub_restart(tmp_path: Path) -> None:
    file, other = write_model(tmp_path), write_model(tmp_path, "other", weight=np.zeros((3, 5), np.float32))
    unknown = write_model(tmp_path, "unknown", bias=np.zeros(3, np.float32))
    policy = dataclasses.replace(ANYTHING, allowed_imports=(content_of(file), content_of(other)))
    simulated = hansa.simulate(plans.parse(FEDAVG, {})[0], TWO, inputs={"model": file})

    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        async with federation(tmp_path / "fed", TWO, policy=policy, start=("node-0",)) as fed:
            run = (await fed.caller.submit(make_request(file), {"model": file})).run
            async with fed.person(
                "ada", "submitter"
            ) as ada:  # knowing the digest does not give another member the file
                with pytest.raises(ConfigError, match="submit it with: hansa submit"):
                    await ada.ask(make_request(file), api.Submitted)
            file.unlink()
            await fed.stop_hub(crash=True)
            await fed.start_hub()
            await fed.start_node("node-1")
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            np.testing.assert_allclose(fed.model(run).flat, simulated.params.flat, atol=1e-5)  # type: ignore[union-attr]
            fed.hub.database.commit()
            assert is_spool_empty(fed)  # a completed run cannot restart, so its input is deleted
            run = (await fed.caller.submit(make_request(other), {"model": other})).run
            view = await fed.end(run)
            assert view.status == "failed" and "'weight' has the shape (3, 5) there and (3, 4) here" in view.cause
            texts = [event.text async for event in fed.caller.events(run)]
            assert "node-1 takes part" in texts and "runs with 2 parties" not in texts  # no party was started
            await fed.caller.ask(api.ForgetRun(run), api.Done)
            assert is_spool_empty(fed)
            view = await fed.end((await fed.caller.submit(make_request(unknown), {"model": unknown})).run)
            assert view.status == "failed" and "allowed_models does not allow 'sha256:" in view.cause

    drive(scenario())


def test_server_on_a_node_starts_from_the_uploaded_model_and_verifies_it(tmp_path: Path) -> None:
    file = write_model(tmp_path)
    other = write_model(tmp_path, "other", bias=np.zeros(3, np.float32))
    policy = dataclasses.replace(ANYTHING, allowed_imports=(content_of(file),))
    simulated = hansa.simulate(plans.parse(FEDAVG, {})[0], TWO, inputs={"model": file})

    async def scenario() -> None:
        async with federation(tmp_path / "fed", TWO, policy=policy) as fed:
            request = make_request(file, server="node-1")
            run = (await fed.caller.submit(request, {"model": file})).run
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            np.testing.assert_allclose(fed.model(run).flat, simulated.params.flat, atol=1e-5)  # type: ignore[union-attr]

            # A resumed run gets the file again, and keeps the copy that its worker may have open.
            endless = replace(request, plan=request.plan.replace("rounds = 3", "rounds = 9999"))
            run = (await fed.caller.submit(endless, {"model": file})).run
            server = fed.nodes["node-1"]
            await fed.until(lambda: server.journal.given(run, "model"), "the file arrives")
            first_copy = server.journal.given(run, "model")
            await fed.caller.ask(api.StopRun(run), api.Done)
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            reached = (await fed.view(run)).round or 0
            await fed.until(lambda: (fed.hub.runs.run_events.get(run).round or 0) > reached + 3, "the run goes on")
            assert server.journal.given(run, "model") == first_copy
            await fed.caller.ask(api.StopRun(run), api.Done)

            # While the next run waits for a node, the hub confuses its file with that of another run.
            await fed.cut("node-0")
            run = (await fed.caller.submit(request, {"model": file})).run
            other_run = (await fed.caller.submit(make_request(other), {"model": other})).run
            _, other_file = fed.hub.journal.given(other_run, "model")  # type: ignore[misc]
            fed.hub.journal.give(run, "model", other_file)
            await fed.dial("node-0")

            view = await fed.end(run)
            assert view.status == "failed" and "digest" in view.cause

    drive(scenario())


def test_invalid_upload_is_rejected_and_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write_model(tmp_path)
    content, request = file.read_bytes(), make_request(file)

    def part(data: bytes, name: str = "model", last: bool = True) -> api.FilePart:
        return api.FilePart(name, data, last)

    cases: list[tuple[tuple[Any, ...], type[HansaError], str]] = [
        ((request, part(content[:-1] + b"x")), ConfigError, "digest mismatch"),
        ((request, part(content[:-1])), ConfigError, "digest mismatch"),
        ((request, part(content[:-1], last=False)), LinkError, "incomplete upload"),
        ((request,), LinkError, "incomplete upload"),
        ((request, part(content, "../../hub.db")), LinkError, "expected a chunk of 'model'"),
        ((request, part(b"", last=False), part(content)), LinkError, "expected a chunk of 'model'"),
        ((request, part(content + bytes(2000))), ConfigError, "the hub's limit for a model"),
        ((replace(request, server="nobody"), part(content)), ConfigError, "unknown node"),
        ((), HansaError, "shorter than its header"),
    ]

    async def scenario() -> None:
        (tmp_path / "fed").mkdir()
        limits = HubSettings(limits=HubLimits(max_message_size=1000))
        async with federation(tmp_path / "fed", TWO, hub=limits, start=()) as fed:
            for frames, kind, pattern in cases:
                with pytest.raises(kind, match=pattern):
                    await send_frames(fed.caller, *frames)
                fed.hub.database.commit()
                assert is_spool_empty(fed), pattern
            large = tmp_path / "large"
            large.write_bytes(bytes(20_000_000))
            with pytest.raises(ConfigError, match="the hub's limit for a model"):  # before it is sent
                await fed.caller.submit(make_request(large), {"model": large})
            with pytest.raises(ConfigError, match="submit it with: hansa submit"):
                await fed.caller.ask(request, api.Submitted)
            async with fed.person("eve", "observer") as eve:
                with pytest.raises(NotAuthorized):
                    await send_frames(eve, request, part(content))
            upload = asyncio.create_task(
                send_frames(fed.caller, request, part(content[:99], last=False), keep_open=True)
            )
            await fed.until(lambda: any(fed.hub.mailbox.incoming.values()))
            await fed.stop_hub(crash=True)
            await asyncio.gather(upload, return_exceptions=True)
            await fed.start_hub()
            assert is_spool_empty(fed)  # the partial upload is gone
            monkeypatch.setattr(model_upload, "CHUNK_TIMEOUT", 0.0)
            with pytest.raises(LinkError, match="upload timed out"):
                await send_frames(fed.caller, request, part(content))
            assert is_spool_empty(fed) and not fed.hub.runs.table.all()

    drive(scenario())
