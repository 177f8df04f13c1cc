"""Generates the golden vectors in sdk/vectors/: ``python -m tests.device.golden_vectors``.

Decisions are written down here, and test_golden_vectors.py holds the SDK to them. Numbers are computed by the SDK, and
that test compares them with other implementations.
"""

import json
import math
from dataclasses import asdict
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.core.rng import Key
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.crypto.zk.pine import MAX_NORM_BOUND, PUBLIC_SHARE_BYTES, RANDOM_BYTES, Pine, choose_chunk_lengths
from hansa.device.optimizer import Optimizer, iterate_steps
from hansa.device.report import assemble_vector, digest_task, encode_vector, get_scale, make_report
from hansa.device.statistics import Categories, Histogram, Mean
from hansa.device.task import (
    HELPER,
    MODEL_LABEL,
    NEVER,
    SERVER,
    TASK_LABEL,
    Blob,
    ExampleTensor,
    GraphInterface,
    Graphs,
    LocalTraining,
    Model,
    NormProof,
    RateScale,
    Work,
)
from hansa.fleet.protocols import seeded_hpke
from tests.device.documents import (
    POPULATION,
    REPORT_KEY,
    RUN,
    TRUST,
    make_bytes,
    make_privacy,
    make_task,
    sign,
    sign_model,
    sign_task,
)

FOLDER = Path(__file__).parents[2] / "sdk" / "vectors"

INTERFACE = GraphInterface(4, ExampleTensor("float32", (2,)), ExampleTensor("int64", ()), is_classifier=True)
GRAPHS = Graphs(Blob.of(b"training graph"), Blob.of(b"inference graph"), INTERFACE)
MODEL = Model(POPULATION, 0, Blob.of(bytes(24)), GRAPHS, LocalTraining("sgd", (0.1,)))
METRICS = (Mean("loss", 0.0, 10.0, "model"), Mean("accuracy", 0.0, 1.0, "model"))
WORK = Work(MODEL, 2.0, METRICS, 0.1)

AGE = Mean("age", 0.0, 100.0)
AGES = Histogram("age", (18.0, 65.0))
WIND = Categories("wind", ("N", "S"))


def list_envelopes() -> dict[str, Any]:
    task = make_task(WORK)
    valid = sign_task(task)
    payload = valid.payload
    fields = json.loads(payload)

    def with_helper_signature(signature: bytes) -> Any:
        return replace(valid, signatures={**valid.signatures, HELPER: signature})

    tasks = [
        ("training", valid, None),
        ("statistics", sign_task(make_task(Work(None, None, (AGE, AGES, WIND), 1.0))), None),
        ("a run ID beyond ASCII", sign_task(task, run="lauf-größe"), None),
        ("an unknown field", sign_task({**fields, "added_later": True}), None),
        ("a changed payload", replace(valid, payload=payload.replace(b'"round":1', b'"round":2')), "bad_signature"),
        ("another run", replace(valid, run="run-2"), "bad_signature"),
        ("no helper signature", replace(valid, signatures={SERVER: valid.signatures[SERVER]}), "bad_signature"),
        ("no server signature", replace(valid, signatures={HELPER: valid.signatures[HELPER]}), "bad_signature"),
        ("the server signs as the helper", with_helper_signature(sign(payload, HELPER, TASK_LABEL, signer=SERVER)), "bad_signature"),
        ("the label of a model", with_helper_signature(sign(payload, HELPER, MODEL_LABEL)), "bad_signature"),
        ("a short signature", with_helper_signature(valid.signatures[HELPER][:63]), "bad_signature"),
        ("neither signed nor JSON", replace(valid, payload=b"{"), "bad_signature"),
        ("signed, but not JSON", sign_task(b"{"), "malformed"),
        ("round 0", sign_task({**fields, "round": 0}), "malformed"),
        ("a short report key", sign_task(make_task(WORK, report_key=bytes(31))), "malformed"),
        ("a model without graphs", sign_task(make_task(replace(WORK, model=replace(MODEL, graphs=None)))), "malformed"),
        ("a later version", sign_task({"version": 2}), "unsupported_version"),
        ("another population", sign_task(make_task(WORK, population="keyboards")), "wrong_population"),
    ]  # fmt: skip

    model = sign_model(MODEL)
    by_stranger = {SERVER: sign(model.payload, SERVER, MODEL_LABEL, signer="other")}
    models = [
        ("valid", model, None),
        ("another key", replace(model, signatures=by_stranger), "bad_signature"),
        ("a task", valid, "bad_signature"),
        ("no graphs", sign_model(replace(MODEL, graphs=None)), "malformed"),
        ("another population", sign_model(replace(MODEL, population="keyboards")), "wrong_population"),
    ]

    return {
        "population": POPULATION,
        "federation_key": TRUST.federation_key.hex(),
        "helper_key": TRUST.helper_key.hex(),
        "tasks": [
            {"name": name, "envelope": envelope, "digest": digest_task(envelope.payload).hex(), "refusal": refusal}
            for name, envelope, refusal in tasks
        ],
        "models": [{"name": name, "envelope": envelope, "refusal": refusal} for name, envelope, refusal in models],
    }


def list_participation() -> dict[str, Any]:
    def offer(round: int, refusal: str | None, eligible_from: int | None, run: str = RUN, **terms: Any) -> Any:
        privacy = make_privacy(**terms)
        return {"run": run, "round": round, "privacy": privacy, "refusal": refusal, "eligible_from": eligible_from}

    no_privacy = {"epsilon": None, "delta": None}
    gaussian = {"epsilon": 8.0, "mu": 1.336}
    cases = [
        ("the minimum separation and the limit", {}, [
            offer(2, None, 5), offer(2, "resting", 5), offer(1, "resting", 5), offer(4, "resting", 5),
            offer(5, None, NEVER), offer(100, "resting", NEVER),
        ]),
        ("other terms under a known run ID", {}, [
            offer(1, None, 4), offer(2, "terms_changed", 4, min_separation=1), offer(4, "terms_changed", 4, epsilon=1.0),
        ]),
        ("the default policy", {}, [
            offer(1, "epsilon_too_large", None, epsilon=8.001), offer(1, "delta_too_large", None, delta=2e-5),
            offer(1, "no_privacy", None, **no_privacy), offer(1, "batch_too_small", None, min_reports=99),
            offer(1, "single_operator", None, has_independent_helper=False), offer(1, None, 4, epsilon=8.0, delta=1e-5),
        ]),
        ("the total epsilon counts each run once", {"max_epsilon": 8}, [
            offer(1, None, 4, "a"), offer(1, None, 4, "b"), offer(1, "budget_exhausted", None, "c", epsilon=0.001),
            offer(4, None, NEVER, "a"),
        ]),
        ("a total above one run's limit", {"max_epsilon": 0.2, "max_total_epsilon": 0.3}, [
            offer(1, "epsilon_too_large", None, "a", epsilon=0.3), offer(1, None, 4, "a", epsilon=0.1),
            offer(1, None, 4, "b", epsilon=0.2), offer(1, "budget_exhausted", None, "c", epsilon=0.1),
        ]),
        ("the default budget holds three Gaussian runs at epsilon 8", {}, [
            offer(1, None, 4, "a", **gaussian), offer(1, None, 4, "b", **gaussian), offer(1, None, 4, "c", **gaussian),
            offer(1, "budget_exhausted", None, "d", **gaussian), offer(4, None, NEVER, "a", **gaussian),
        ]),
        ("a run without a mu adds its epsilon", {}, [
            offer(1, None, 4, "a", epsilon=8.0), offer(1, None, 4, "b", **gaussian),
            offer(1, "budget_exhausted", None, "c", **gaussian),
        ]),
        ("a mu that is too small counts as none, and one that is too large is malformed", {}, [
            offer(1, "malformed", None, "a", epsilon=8.0, mu=1.34), offer(1, None, 4, "a", epsilon=8.0, mu=1.3),
            offer(1, None, 4, "b", epsilon=8.0, mu=0.01), offer(1, "budget_exhausted", None, "c", epsilon=8.0, mu=0.01),
        ]),
        ("a mu may appear during a run, but not change", {}, [
            offer(1, None, 4, "a", epsilon=8.0), offer(4, None, NEVER, "a", **gaussian),
            offer(1, None, 4, "b", **gaussian), offer(4, "terms_changed", 4, "b", epsilon=8.0, mu=1.0),
        ]),
        ("an explicit total is a sum", {"max_total_epsilon": 15}, [
            offer(1, None, 4, "a", **gaussian), offer(1, "budget_exhausted", None, "b", **gaussian),
        ]),
        ("with a period it is composed", {"max_total_epsilon": 15, "budget_period_days": 30}, [
            offer(1, None, 4, "a", **gaussian), offer(1, None, 4, "b", **gaussian),
            offer(1, "budget_exhausted", None, "c", **gaussian),
        ]),
        ("the total delta", {}, [
            offer(1, None, 4, "a", delta=6e-6), offer(1, "budget_exhausted", None, "b", delta=6e-6),
        ]),
        ("a permissive policy", {"allow_no_privacy": True, "allow_single_operator": True, "min_reports": 2}, [
            offer(1, None, 4, "a", **no_privacy, has_independent_helper=False, min_reports=2),
            offer(1, None, 4, "b", epsilon=8.0),
        ]),
        ("a download of exactly the limit", {"max_download_bytes": 53}, [offer(1, None, 4)]),
        ("a download above the limit", {"max_download_bytes": 52}, [offer(1, "download_too_large", None)]),
    ]  # fmt: skip

    listed = [{"name": name, "policy": policy, "offers": offers} for name, policy, offers in cases]
    return {"task": make_task(WORK), "cases": listed}


def list_shuffles() -> dict[str, Any]:
    key = make_bytes("shuffle", 16)
    permutations = [
        {"key": digest.hex(), "examples": size, "epoch": epoch, "order": Key(digest).permutation(size, epoch)}
        for digest in (key, bytes(16), b"\xff" * 16)
        for size, epoch in ((1, 0), (10, 0), (10, 1), (17, 1000))
    ]

    schedules = [
        ("a short last batch", 10, LocalTraining("sgd", (0.1, 0.05), epochs=3)),
        ("drop_last", 10, LocalTraining("sgd", (0.1,), epochs=2, drop_last=True)),
        ("drop_last keeps the only batch", 3, LocalTraining("sgd", (0.1,), drop_last=True)),
        ("steps, with a rate per step", 6, LocalTraining("sgd", (0.3, 0.2, 0.1), "step", epochs=9, steps=5)),
    ]
    minibatches = []
    for name, size, training in schedules:
        steps = [
            {"indices": indices, "learning_rate": rate} for indices, rate in iterate_steps(training, size, 4, Key(key))
        ]
        case = {"name": name, "key": key.hex(), "examples": size, "rows": 4, "training": training, "steps": steps}
        minibatches.append(case)

    return {"permutations": permutations, "minibatches": minibatches}


def list_optimizers() -> dict[str, Any]:
    initial = [0.5, -1.0, 2.0, 0.0, -0.25, 1.5]
    gradients = [[1.0, -2.0, 0.5, 0.0, 4.0, -0.125], [0.25, 0.125, -0.25, 0.0, 0.0, 0.125], [-3.0, 1.0, 1.0, 2.0, -1.0, 0.5]]  # fmt: skip
    rates = (0.1, 0.1, 0.05)
    scales = (RateScale(0, 2, 0.0), RateScale(4, 6, 0.5))

    cases = []
    for name, settings in [
        ("sgd", {"optimizer": "sgd"}),
        ("momentum and weight decay", {"optimizer": "sgd", "momentum": 0.9, "weight_decay": 0.1}),
        ("nesterov", {"optimizer": "sgd", "momentum": 0.5, "nesterov": True}),
        ("max_grad_norm", {"optimizer": "sgd", "max_grad_norm": 1.0}),
        (
            "sgd with rate scales",
            {"optimizer": "sgd", "max_grad_norm": 1.0, "weight_decay": 0.1, "rate_scales": scales},
        ),
        ("adam", {"optimizer": "adam"}),
        ("adam's settings", {"optimizer": "adam", "beta_1": 0.8, "beta_2": 0.9, "eps": 0.01, "weight_decay": 0.1}),
        ("adamw with rate scales", {"optimizer": "adamw", "weight_decay": 0.1, "rate_scales": scales}),
    ]:
        training = LocalTraining(learning_rates=rates, rates_per="step", **settings)
        parameters = np.array(initial, np.float32)
        optimizer = Optimizer(parameters, training)

        steps = []
        for gradient, rate in zip(gradients, rates, strict=True):
            optimizer.step(np.array(gradient, np.float32), rate)
            steps.append({"gradient": gradient, "learning_rate": rate, "parameters": parameters.copy()})
        cases.append({"name": name, "training": training, "parameters": initial, "steps": steps})

    return {"cases": cases}


def list_statistics() -> dict[str, Any]:
    inputs = [
        (AGE, [25]),
        (AGE, [-10, 50, 250]),
        (AGE, [30, "unknown", None]),
        (AGE, []),
        (Mean("charging", 0.0, 1.0), [True, False, True, True]),
        (Mean("temperature", -20.0, 40.0), [-5.5, 12.25]),
        (AGES, [5, 18, 30, 65, 1000]),
        (AGES, [40, "unknown"]),
        (AGES, []),
        (WIND, ["N", "N", "E", "S"]),
        (WIND, ["n", 3]),
        (WIND, []),
        (Categories("city", ("Z\u00fcrich",)), ["Zu\u0308rich", "Z\u00fcrich", "Zurich"]),
    ]
    cases = [
        {"statistic": statistic, "values": values, "encoding": statistic.encode(values)} for statistic, values in inputs
    ]
    return {"cases": cases}


def list_assemblies() -> dict[str, Any]:
    small = [0.5, -0.5, 0.25, 0.0, 1.0, -0.125]
    large = [3.0, -4.0, 0.0, 12.0, 0.0, 0.0]
    metrics = {"loss": 0.75, "accuracy": 0.5}

    cases = []
    for name, work, update, measurements, model_metrics in [
        ("an update within the clip norm", WORK, small, {}, metrics),
        ("a clipped update", WORK, large, {}, metrics),
        ("failed training and evaluation", WORK, None, {}, {}),
        ("the app cannot supply a model's metric", WORK, small, {"loss": 1.0}, {"accuracy": 1.0}),
        ("no statistics", Work(MODEL, 1.0, (), 0.0), large, {}, {}),
        ("evaluation alone", Work(MODEL, None, METRICS, 1.0), None, {}, metrics),
        ("statistics alone", Work(None, None, (AGE, AGES, WIND), 1.0), None, {"age": [10, 40], "wind": "S"}, {}),
        ("a missing measurement", Work(None, None, (AGE, WIND), 1.0), None, {"age": 70}, {}),
    ]:
        vector = assemble_vector(work, None if update is None else np.array(update), measurements, model_metrics)
        inputs = {"work": work, "update": update, "measurements": measurements, "model_metrics": model_metrics}
        cases.append({"name": name, **inputs, "vector": vector})

    return {"cases": cases}


def list_roundings() -> dict[str, Any]:
    cases = []
    for name, vector, summands in [
        ("within the unit ball", [0.5, -0.25, 0.0, 1e-9, -1e-9, 0.125], 150),
        ("on the unit sphere", [0.0, -1.0, 0.0], 1000),
        ("beyond the unit ball", [3.0, -4.0], 1000),
        ("a coarse scale", [0.3, -0.3, 0.6, -0.6, 0.05], 100_000_000),
    ]:
        seed = make_bytes(name)
        uniforms = _expand(seed, len(vector)) * 2.0**-32
        codes = encode_vector(np.array(vector), summands, seed).view(np.int32)
        inputs = {"vector": vector, "summands": summands, "seed": seed.hex(), "uniforms": uniforms}
        cases.append({"name": name, **inputs, "scale": get_scale(summands), "integers": codes})

    return {"cases": cases}


def list_masks() -> dict[str, Any]:
    # The last offset lies beyond the first carry of the counter's lowest byte.
    cases = [
        {"seed": seed.hex(), "offset": offset, "words": _expand(seed, offset + 9)[offset:]}
        for seed in (bytes(32), make_bytes("mask"))
        for offset in (0, 1020)
    ]
    return {"cases": cases}


def list_proofs() -> dict[str, Any]:
    dense = (_expand(make_bytes("dense"), 1001) % 195).astype(int) - 97
    cases = []
    for name, integers, norm_bound, chunk_lengths, is_valid in [
        ("zero", [0], MAX_NORM_BOUND, choose_chunk_lengths(1), True),
        ("on the bound", [0, -MAX_NORM_BOUND, 0], MAX_NORM_BOUND, choose_chunk_lengths(3), True),
        ("just beyond the bound", [0, -MAX_NORM_BOUND, 1], MAX_NORM_BOUND, choose_chunk_lengths(3), False),
        ("dense, in no multiple of four", dense, MAX_NORM_BOUND, choose_chunk_lengths(1001), True),
        ("a squared norm that wraps around to 2^20 - 1", [2**16, 0], MAX_NORM_BOUND, choose_chunk_lengths(2), False),
        ("another bound and other chunks", [120, -90, 7, 0, -1], 214, (100, 2), True),
    ]:
        pine = Pine(len(integers), norm_bound, *chunk_lengths)
        nonce = make_bytes(f"nonce of {name}")[:16]
        random = keystream(make_bytes(name), RANDOM_BYTES)
        leader_share, public_share = pine.shard(np.array(integers), nonce, random)
        cases.append(
            {
                "name": name,
                **asdict(pine),
                "integers": integers,
                "nonce": nonce.hex(),
                "random": random.hex(),
                "leader_share_sha256": sha256(leader_share).hexdigest(),
                "public_share": public_share.hex(),
                "is_valid": is_valid,
            }
        )

    return {"cases": cases}


def list_proven_reports() -> dict[str, Any]:
    case = list_reports(
        summands=(2**31 - 1) // MAX_NORM_BOUND, protocol=2, proof=NormProof(*choose_chunk_lengths(WORK.size))
    )
    case["info"] += case["body"][-2 * PUBLIC_SHARE_BYTES :]
    return case | {"proof_random": keystream(subkey(make_bytes("report"), "proof"), 96).hex()}


def list_reports(**changes: Any) -> dict[str, Any]:
    task = make_task(WORK, **changes)
    envelope = sign_task(task)
    digest = digest_task(envelope.payload)
    vector = np.array([0.25, -0.25, 0.125, 0.0, 0.5, -0.0625, 0.15, -0.1, 0.15, 0.0])

    secret = make_bytes("report")
    ephemeral_key = make_bytes("ephemeral key")
    report = make_report(task, digest, vector, secret, encrypt=partial(seeded_hpke.encrypt, ephemeral_key))

    return {
        "envelope": envelope,
        "task_digest": digest.hex(),
        "report_private_key": REPORT_KEY.private_bytes_raw().hex(),
        "vector": vector,
        "report_id": report.id.hex(),
        "rounding_seed": subkey(secret, "rounding").hex(),
        "mask_seed": subkey(secret, "mask").hex(),
        "ephemeral_private_key": ephemeral_key.hex(),
        "info": (b"hansa device report v1\0" + digest + report.id).hex(),
        "integers": encode_vector(vector, task.summands, subkey(secret, "rounding"), task.proof is not None).view(
            np.int32
        ),
        "sealed_seed": report.sealed_seed.hex(),
        "body": report.body.hex(),
        "path": f"/v1/tasks/{digest.hex()}/reports/{report.id.hex()}",
    }


def _expand(seed: bytes, size: int) -> np.ndarray:
    return np.frombuffer(keystream(seed, 4 * size), "<u4")


GENERATORS = {
    "envelopes.json": list_envelopes,
    "participation.json": list_participation,
    "shuffle.json": list_shuffles,
    "optimizers.json": list_optimizers,
    "statistics.json": list_statistics,
    "assembly.json": list_assemblies,
    "rounding.json": list_roundings,
    "mask.json": list_masks,
    "report.json": list_reports,
    "proofs.json": list_proofs,
    "proven-report.json": list_proven_reports,
}


def generate(name: str) -> Any:
    """Return a file's content as plain JSON values."""
    return json.loads(msgspec.json.encode(GENERATORS[name](), enc_hook=lambda array: array.tolist()))


def is_close(left: Any, right: Any) -> bool:
    """Return whether two JSON values are equal, apart from the last bits of their real numbers."""
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(is_close(left[key], right[key]) for key in left)
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(is_close, left, right, strict=True))
    if isinstance(left, float) and isinstance(right, float):
        return math.isclose(left, right, rel_tol=1e-6, abs_tol=1e-15)
    return left == right


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    for file_name in GENERATORS:
        (FOLDER / file_name).write_text(json.dumps(generate(file_name), indent=2) + "\n")
