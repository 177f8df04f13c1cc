"""Interoperability with the TypeScript node in examples/typescript, which implements specs/wire-protocol.md independently."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("grpc", reason="needs the extra 'site'")

import hansa
from docs.tools.packets import SPECIFICATION
from hansa.aggregation.contributions import Contribution
from hansa.core.message import Message, encode, fields_of
from hansa.core.params import Params
from hansa.core.protocol import Withdraw
from hansa.crypto.transparency.update_log import hash_checkpoint
from hansa.deployment.hub import round_records
from hansa.deployment.wire import api
from hansa.horizontal import SiteEvaluation
from hansa.horizontal.engine.client import TrainTask
from hansa.horizontal.engine.evaluation import EvaluateTask
from hansa.plan import parse
from tests.deployment.federation import drive, federation, iris

FOLDER = Path(__file__).resolve().parents[2] / "examples" / "typescript"
NAME = "typescript"
PLAN = """
name = "two languages"
seed = 7
[protocol]
name = "fedavg"
rounds = 4
cohort = 2
quorum = 1.0
[learner]
name = "softmax"
batch_size = 1000
epochs = 3
l2 = 1e-5
optimizer = { name = "sgd", learning_rate = 0.05 }
[preparation]
standardize = "none"
missing = "error"
[[aggregation]]
name = "mean"
"""


async def run(*command: str | Path, stdin_text: str = "") -> str:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *map(str, command), cwd=FOLDER, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate(stdin_text.encode())
    assert process.returncode == 0, output.decode()
    return output.decode()


def test_wire_docs_list_round_message_fields_in_order() -> None:
    text = SPECIFICATION.read_text(encoding="utf-8")

    def fields(title: str) -> list[str]:
        table = text.partition(f"**{title}**")[2].split("\n\n")[1]
        return [line.split("`")[1] for line in table.splitlines() if line.startswith("| `")]

    kinds: tuple[type[Message], ...] = (TrainTask, EvaluateTask, Contribution, SiteEvaluation, Withdraw)
    for kind in kinds:
        assert fields(f"`{kind.tag}`") == list(kind.__struct_fields__)
    sent = fields_of(encode(EvaluateTask(1, Params.of({"weight": np.zeros((3, 4))}))))["params"]
    assert fields("Params, a map.") == [*sent, "frozen", "groups"]


@pytest.mark.slow
def test_typescript_node_trains_with_python_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if shutil.which("node") is None or not (FOLDER / "node_modules").is_dir():
        pytest.skip("needs Node.js 26, and `npm ci` in examples/typescript")
    data = iris(2)
    simulated = hansa.simulate(parse(PLAN, {})[0], data)
    assert simulated.params is not None
    expected = simulated.params.flat
    shard = data.shard(1).train
    lines = [[*map(str, row), data.classes[label]] for row, label in zip(shard.x, shard.y, strict=True)]
    table = tmp_path / "iris.csv"
    table.write_text("".join(",".join(line) + "\n" for line in [[*data.features, "species"], *lines]))

    checkpoints = list[str]()

    def record_checkpoint(head: str) -> str:
        checkpoints.append(head)
        return hash_checkpoint(head)

    monkeypatch.setattr(round_records, "hash_checkpoint", record_checkpoint)

    async def scenario() -> None:
        await run("node", "node_modules/typescript/bin/tsc")
        await run("npm", "test")
        async with federation(tmp_path, data, start=["node-0"]) as fed:
            token = (await fed.caller.ask(api.Invite(NAME), api.Invited)).token
            main, home = FOLDER / "dist" / "src" / "main.js", tmp_path / NAME
            assert "is a node of trial" in await run("node", main, "join", home, stdin_text=token)
            node = await asyncio.create_subprocess_exec(
                "node", main, "start", home, table, "species", "operator/operator"
            )
            try:
                await fed.until(lambda: fed.hub.connected(NAME), "the node in TypeScript connects")
                parties = ["node-0", NAME]
                # Messages to a server on the hub are plaintext; those to the other node are sealed.
                for server in ("hub", "node-0"):
                    model = await fed.run(PLAN, parties=parties, server=server)
                    np.testing.assert_allclose(model.flat, expected, rtol=1e-5, atol=1e-6)
                    # The node reconnects after a hub restart and resumes its lanes.
                    await fed.stop_hub()
                    await fed.start_hub()
                other = PLAN.replace("learning_rate", "momentum = 0.5, learning_rate")
                refused = await fed.end(await fed.submit(other, parties=parties))
                assert refused.status == "failed" and "'momentum' of optimizer" in refused.cause
                # The hub verified the node's commitments and recorded them.
                assert sum(f"/{NAME}\n" in head for head in checkpoints) >= 4
            finally:
                node.terminate()
                await node.wait()

    drive(scenario(), patience=300)
