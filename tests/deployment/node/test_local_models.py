"""Results that stay on a node are available only to its owner."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec import structs
from safetensors.numpy import load_file

import hansa as hs
from hansa.artifacts import model_file
from hansa.core.message import Message, encode
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.deployment.audit_log.result_digests import record_result
from hansa.deployment.machine.settings import HubPolicy, HubSettings
from hansa.deployment.node import local_models, owner_socket
from hansa.deployment.node.node import Node
from hansa.deployment.store.digests import compute_digest
from hansa.deployment.wire.worker_messages import Body, Result
from hansa.errors import ConfigError, MessageError, StoreError, Unreachable
from hansa.vertical.inference.predictions import Predictions
from tests.deployment.federation import ANYTHING, PLAN, TWO, Federation, drive, federation

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")


async def fetch_models(fed: Federation, node: str, run: str) -> dict[str, Params]:
    home = fed.folder / node
    async with owner_socket.listening(home, fed.nodes[node], fed.nodes[node].log):
        return await asyncio.to_thread(local_models.models, home, run)


def replace_result(node: Node, run: str, body: Body) -> None:
    node.runs.keep_result(run, "server", body)
    record_result(node.audit, run, "server", compute_digest(body), body.size)


def params_equal(left: Params, right: Params) -> bool:
    return left.layout == right.layout and np.array_equal(left.flat, right.flat)


@pytest.mark.slow
def test_only_server_node_holds_global_model(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run, node = await fed.submit(FEDAVG, server="node-1"), fed.nodes["node-1"]
            assert (await fed.end(run)).status == "completed"
            by_party = await fetch_models(fed, "node-1", run)
            assert set(by_party) == {"server"} and params_equal(by_party["server"], fed.model(run))
            assert await fetch_models(fed, "node-0", run) == {}
            assert await fetch_models(fed, "node-1", "00000000000000aa") == {}
            # A missing or corrupt file raises an error.
            body = node.runs.results(run)["server"]
            for corrupt_body, error in (((body.size, None, "0" * 32), StoreError), ((5, b"spoil"), MessageError)):
                replace_result(node, run, Body(body.tag, *corrupt_body))
                with pytest.raises(error):
                    await fetch_models(fed, "node-1", run)

    drive(scenario())


def make_model_with_unshared_tensors():
    import torch
    from torch import nn

    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 3))
    model[2].weight = model[0].weight
    model.register_buffer("mask", torch.tensor([True, False]))
    return model


@pytest.mark.slow
@pytest.mark.parametrize("server", ["hub", "node-1"])
def test_fetched_model_file_has_the_tensors_of_a_simulated_one(tmp_path: Path, server: str) -> None:
    code, out = (f"{__name__}:make_model_with_unshared_tensors",), tmp_path / "out"
    plan = f'[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 2\n[learner]\nname = "torch"\nmodel = "{code[0]}"\n'

    async def scenario() -> None:
        hub = HubSettings(policy=HubPolicy(allowed_imports=code))
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, allowed_imports=code), hub=hub) as fed:
            view = await fed.end(await fed.submit(plan, server=server))
            assert view.status == "completed", view.cause
            out.mkdir()
            if server == "hub":
                await fed.caller.fetch(view.run, out)
                return
            home = fed.folder / server
            async with owner_socket.listening(home, fed.nodes[server], fed.nodes[server].log):
                models = await asyncio.to_thread(local_models.models, home, view.run)
                unshared = await asyncio.to_thread(local_models.read_unshared, home, view.run)
            local_models.write(models, out, unshared=unshared)

    drive(scenario())
    path, simulated = out / "model.safetensors", tmp_path / "simulated.safetensors"
    model_file.write(simulated, model_file.read(path), hs.learners.Torch(model=code[0]))
    assert {"1.num_batches_tracked", "2.weight", "mask"} <= load_file(path).keys()
    describe = lambda file: {name: (value.dtype, value.tolist()) for name, value in load_file(file).items()}  # noqa: E731
    assert describe(path) == describe(simulated)


@pytest.mark.slow
def test_each_peer_holds_its_decentralized_model(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run = await fed.submit(PLAN.format(name="d_psgd").replace("cohort = 4\n", ""))
            assert (await fed.end(run)).status == "completed"
            expected = fed.models(run)
            assert len(expected) == len(fed.nodes)
            for node in fed.nodes:
                by_party = await fetch_models(fed, node, run)
                assert set(by_party) == {node} and params_equal(by_party[node], expected[node])

    drive(scenario())


def test_unreachable_without_running_node(tmp_path: Path) -> None:
    with pytest.raises(Unreachable, match="no node is running"):
        local_models.models(tmp_path, "00000000000000aa")


def test_model_file_names(tmp_path: Path) -> None:
    params = Params.of({"w": np.arange(3, dtype=np.float32)})
    assert [path.name for path in local_models.write({"server": params}, tmp_path)] == ["model.safetensors"]
    names = [path.name for path in local_models.write({"ada": params, "bela": params}, tmp_path)]
    assert names == ["ada.safetensors", "bela.safetensors"]
    assert load_file(tmp_path / "bela.safetensors")["w"].tolist() == [0.0, 1.0, 2.0]


@pytest.mark.slow
def test_table_result_is_decoded_with_accepted_plan(tmp_path: Path) -> None:
    """The hub's plan.toml could differ and import arbitrary code, so it is never read."""

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            run, node = await fed.submit(FEDAVG, server="node-1"), fed.nodes["node-1"]
            await fed.end(run)
            predictions = Predictions(Tensor(np.array([2, 0])), Tensor(np.array([0.25, 0.5])))
            frame, described = encode(Result(None, encode(predictions))), node.runs.described(run)
            assert described is not None
            replace_result(node, run, Body(Result.tag, len(frame), frame))
            with pytest.raises(MessageError):  # FedAvg has no such result
                await fetch_tables(fed, "node-1", run)
            accepted = '[protocol]\nname = "joint_prediction"\n'
            node.runs.keep_described(run, structs.replace(described, plan=accepted))
            written = local_models.write_results(await fetch_tables(fed, "node-1", run), tmp_path)
            assert [path.name for path in written] == ["result-server.csv"]
            assert written[0].read_text() == "row,prediction\n0,0.5\n2,0.25\n"

    drive(scenario())


async def fetch_tables(fed: Federation, node: str, run: str) -> dict[str, Message]:
    home = fed.folder / node
    async with owner_socket.listening(home, fed.nodes[node], fed.nodes[node].log):
        return await asyncio.to_thread(local_models.tables, home, run)


async def fetch_personalized(fed: Federation, node: str, run: str, folder: Path) -> Params:
    home = fed.folder / node
    async with owner_socket.listening(home, fed.nodes[node], fed.nodes[node].log):
        path = await asyncio.to_thread(local_models.write_personal, home, run, folder)
    assert path is not None
    return model_file.read(path)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:A secure sum of two sites")
def test_personalized_model_matches_simulation(tmp_path: Path) -> None:
    """Given the same global model, it equals the simulator's; bit for bit if the party fine-tunes."""

    async def scenario() -> None:
        async with federation(tmp_path, TWO) as fed:
            runs = {}
            for protocol in ("ditto", "fedbabu", "pfedme"):
                text = (
                    FEDAVG.replace("fedavg", protocol)
                    .replace("rounds = 3", "rounds = 1")
                    .replace('"softmax"', '"mlp"\nhidden = [4]')
                )
                run = runs[protocol] = await fed.submit(text)
                assert (await fed.end(run)).status == "completed"
                (folder := tmp_path / protocol).mkdir()
                await fed.caller.fetch(run, folder)
                simulated = hs.simulate(hs.Plan.load(folder / "plan.toml"), fed.data)
                server: Any = simulated.states["server"]
                server = structs.replace(server, params=fed.model(run))
                simulated = replace(simulated, states={**simulated.states, "server": server})
                personalized = [await fetch_personalized(fed, node, run, folder) for node in ("node-0", "node-1")]
                for index, model in enumerate(personalized):
                    expected = simulated.personal(f"node-{index}", fed.data.shard(index).train)
                    np.testing.assert_allclose(model.flat, expected.flat, rtol=0, atol=1e-6 * (protocol == "ditto"))
                assert not params_equal(*personalized) and not params_equal(personalized[0], fed.model(run))
            fed.nodes["node-0"].settings = replace(fed.settings("node-0"), data={})
            with pytest.raises(ConfigError, match=r"PFedMe fine-tunes .* no longer binds"):
                await fetch_personalized(fed, "node-0", runs["pfedme"], tmp_path / "pfedme")
            model_file.write(tmp_path / "ditto" / "model.safetensors", Params.of({"w": np.zeros(3, np.float32)}))
            with pytest.raises(ConfigError, match="Ditto: cannot build a personalized model"):
                await fetch_personalized(fed, "node-0", runs["ditto"], tmp_path / "ditto")

    drive(scenario())
