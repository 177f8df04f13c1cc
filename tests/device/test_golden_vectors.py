"""The golden vectors in sdk/vectors/ are current, and agree with the SDK and with independent implementations."""

import json
import math
from typing import Any

import msgspec
import numpy as np
import pytest
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from msgspec.structs import replace

from hansa.device import Ledger, Policy, Refusal
from hansa.device.envelopes import Trust
from hansa.device.task import NEVER, Envelope, Privacy, Task
from tests.device.golden_vectors import FOLDER, GENERATORS, generate, is_close

pytestmark = pytest.mark.skipif(not FOLDER.parent.is_dir(), reason="the source distribution has no sdk/")


def read(name: str) -> Any:
    return json.loads((FOLDER / name).read_text())


def expand_by_blocks(seed: bytes, size: int) -> list[int]:
    """Return the keystream's words from AES's block function, as the README defines them."""
    counters = b"".join(block.to_bytes(16, "big") for block in range(size // 4 + 1))
    stream = Cipher(algorithms.AES(seed), modes.ECB()).encryptor().update(counters)
    return np.frombuffer(stream, "<u4")[:size].tolist()


@pytest.mark.parametrize("name", GENERATORS)
def test_file_is_current(name: str) -> None:
    assert is_close(read(name), generate(name)), "run: python -m tests.device.golden_vectors"


def test_readme_describes_every_file() -> None:
    readme = (FOLDER / "README.md").read_text()
    assert {path.name for path in FOLDER.glob("*.json")} == {name for name in GENERATORS if name in readme}


def test_envelopes_are_accepted_or_refused_as_listed() -> None:
    vectors = read("envelopes.json")
    trust = Trust.from_hex(vectors["population"], vectors["federation_key"], vectors["helper_key"])

    for kind, open_envelope in {"tasks": trust.open_task, "models": trust.open_model}.items():
        for case in vectors[kind]:
            code = None
            try:
                open_envelope(msgspec.convert(case["envelope"], Envelope))
            except Refusal as refusal:
                code = refusal.code
            assert code == case["refusal"], case["name"]


def test_offers_are_accepted_or_refused_as_listed() -> None:
    vectors = read("participation.json")
    template = msgspec.convert(vectors["task"], Task)

    for case in vectors["cases"]:
        policy = Policy(**case["policy"])
        ledger = Ledger({})
        for offer in case["offers"]:
            task = replace(template, round=offer["round"], privacy=msgspec.convert(offer["privacy"], Privacy))
            code = None
            try:
                policy.check_task(task)
                ledger = ledger.add(offer["run"], task.round, task.privacy, policy)
            except Refusal as refusal:
                code = refusal.code

            entry = ledger.runs.get(offer["run"])
            eligible_from = None if entry is None else min(entry.next_round, NEVER)
            assert (code, eligible_from) == (offer["refusal"], offer["eligible_from"]), case["name"]


def test_permutations_follow_the_readme() -> None:
    golden = 0x9E3779B97F4A7C15

    def mix(x: int) -> int:
        x %= 2**64
        x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        x = (x ^ x >> 27) * 0x94D049BB133111EB % 2**64
        return x ^ x >> 31

    for case in read("shuffle.json")["permutations"]:
        key = bytes.fromhex(case["key"])
        seed = int.from_bytes(key[:8], "little") ^ mix(int.from_bytes(key[8:], "little") + case["epoch"] * golden)
        draws = [mix(seed + (index + 1) * golden) for index in range(case["examples"])]
        assert case["order"] == sorted(range(case["examples"]), key=draws.__getitem__)


def test_masks_and_rounding_follow_the_readme() -> None:
    for case in read("mask.json")["cases"]:
        words = expand_by_blocks(bytes.fromhex(case["seed"]), case["offset"] + len(case["words"]))
        assert words[case["offset"] :] == case["words"]

    for case in read("rounding.json")["cases"]:
        vector = np.array(case["vector"]) / max(math.hypot(*case["vector"]), 1)
        scale = (2**31 - 1) // case["summands"]
        margin = 1 - (math.sqrt(vector.size) + 1) / scale
        assert np.floor(vector * margin * scale + case["uniforms"]).tolist() == case["integers"]
        assert math.hypot(*case["integers"]) <= scale == case["scale"]


def test_report_opens_with_the_private_key() -> None:
    report = read("report.json")
    body = bytes.fromhex(report["body"])
    suite = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_128_GCM)
    key = X25519PrivateKey.from_private_bytes(bytes.fromhex(report["report_private_key"]))

    seed = suite.decrypt(body[:80], key, bytes.fromhex(report["info"]))
    assert seed.hex() == report["mask_seed"]

    mask = np.array(expand_by_blocks(seed, len(report["vector"])), np.uint32)
    assert (np.frombuffer(body[80:], "<u4") - mask).view(np.int32).tolist() == report["integers"]


@pytest.mark.slow
def test_optimizer_steps_equal_pytorch() -> None:
    torch = pytest.importorskip("torch")

    for case in read("optimizers.json")["cases"]:
        training = case["training"]
        scales = np.ones(len(case["parameters"]))
        for part in training["rate_scales"]:
            scales[part["start"] : part["stop"]] = part["scale"]

        parameters = [torch.tensor(value, requires_grad=True) for value in case["parameters"]]
        groups = [{"params": [parameter]} for parameter in parameters]
        if training["optimizer"] == "sgd":
            settings = {"momentum": training["momentum"], "nesterov": training["nesterov"]}
        else:
            settings = {"betas": (training["beta_1"], training["beta_2"]), "eps": training["eps"]}
        kind = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam, "adamw": torch.optim.AdamW}[training["optimizer"]]
        optimizer = kind(groups, weight_decay=training["weight_decay"], **settings)

        for step in case["steps"]:
            for group, gradient, scale in zip(optimizer.param_groups, step["gradient"], scales, strict=True):
                group["lr"] = step["learning_rate"] * scale
                group["params"][0].grad = torch.tensor(gradient) if scale else None
            if training["max_grad_norm"] is not None:
                torch.nn.utils.clip_grad_norm_(parameters, training["max_grad_norm"])

            optimizer.step()
            assert [parameter.item() for parameter in parameters] == pytest.approx(step["parameters"], abs=1e-6)
