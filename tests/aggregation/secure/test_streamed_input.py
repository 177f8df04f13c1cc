"""A node masks a large update while it writes the message, with the same bytes as if it had masked the whole vector."""

import asyncio
import tracemalloc
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.clipping import clip_update
from hansa.aggregation.secure import secure_sum_base, streamed_input
from hansa.aggregation.secure.fixed_point import BLOCK, pack
from hansa.aggregation.secure.messages import Masked
from hansa.core.message import encode, wire_size
from hansa.core.params import Layout
from hansa.core.tensor import Tensor
from hansa.core.update import UNREACHED_CLIP_NORM, Bounded, Update
from hansa.crypto.primitives.prg import add_keystreams
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire.bodies import store_message
from hansa.deployment.worker.party import DeployedParty
from hansa.errors import NonFinite
from tests.deployment.worker.cases import deploy, plan

ROUNDING = bytes(range(32))
SEEDS = [(b"a" * 32, False), (b"b" * 32, True)]
PROTOCOL = hs.FedAvg(rounds=2, cohort=3, evaluation=hs.Evaluation(every=0, parties=0))
PLAN = replace(plan(PROTOCOL), aggregation=hs.clip(UNREACHED_CLIP_NORM) | hs.secure_sum(weights="examples"))
WITH_EITHER_KEYS = pytest.mark.parametrize("has_session", [False, True], ids=["five phases", "session keys"])


@pytest.mark.parametrize("size", [7, BLOCK, 2 * BLOCK + 3])
@pytest.mark.parametrize("settings", [{"weights": "examples"}, {"bits": 32}, {"bits": 24}, {"bits": 16}], ids=str)
def test_stream_has_the_bytes_of_the_whole_masked_vector(size, settings, tmp_path):
    stage = hs.secure_sum(**settings)
    layout = Layout(("weight", "mean"), ((size - 2,), (2,)), buffers=frozenset({"mean"}))
    delta = np.random.default_rng(size).normal(size=size).astype(np.float32)
    value = clip_update(Update(Tensor(delta), 30.0, {"loss": 0.5}), 0.1, statistics=2, lazy=True)

    words, codes = stage.numbers(value, 3, ["loss"], ROUNDING, layout)
    add_keystreams([words, codes], SEEDS)
    expected = encode(Masked(1, Tensor(pack(codes, stage.code_bits)), words.tobytes()))

    streamed = Masked(1, *stage.stream_numbers(value, 3, ["loss"], ROUNDING, layout).mask(SEEDS))
    spool = Spool(tmp_path)
    body = store_message(streamed, 0, spool)

    assert spool.path(body.blob).read_bytes() == expected
    assert body.size == wire_size(streamed) == len(expected)
    assert encode(streamed) == expected
    assert encode(Masked(1, Tensor(streamed.vector.array), streamed.numbers)) == expected


def test_non_finite_update_is_rejected_before_its_message_exists():
    delta = np.zeros(2 * BLOCK, np.float32)
    delta[-1] = np.nan

    with pytest.raises(NonFinite):
        hs.secure_sum().stream_numbers(Bounded(Update(Tensor(delta), 1.0, {}), 1.0), 3, [], ROUNDING, None)


@WITH_EITHER_KEYS
def test_node_never_holds_the_masked_vector_of_a_large_model(has_session, tmp_path, monkeypatch):
    peaks = []

    async def run_and_measure(function, *arguments):
        tracemalloc.start()
        try:
            result = function(*arguments)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

        is_client = asyncio.current_task().get_name().startswith("worker client")
        if is_client and not isinstance(result, Update):  # the training's memory is the learner's
            peaks.append(peak)
        return result

    monkeypatch.setattr(DeployedParty, "keeps_session_keys", has_session)
    monkeypatch.setattr("hansa.deployment.worker.inline._run_inline", run_and_measure)
    run = deploy(replace(PLAN, learner=hs.learners.MLP(hidden=(1024, 1024), batch_size=100)), tmp_path)

    model_bytes = run.results["server"].flat.nbytes
    assert model_bytes > 4e6

    # This learner's update is a row of a matrix, so reading it takes the model's size. The masked vector would add twice that.
    assert 0 < max(peaks) < 1.5 * model_bytes


@pytest.mark.slow
@WITH_EITHER_KEYS
def test_streaming_node_reaches_the_same_model_after_a_crash_at_every_report(has_session, tmp_path, monkeypatch):
    monkeypatch.setattr(DeployedParty, "keeps_session_keys", has_session)
    expected = deploy(PLAN, tmp_path / "whole", inline=100)

    monkeypatch.setattr(streamed_input, "MIN_STREAMED_SIZE", 1)
    stream_update = Mock(wraps=secure_sum_base.stream_update)
    monkeypatch.setattr(secure_sum_base, "stream_update", stream_update)

    for n_reports in range(1, len(expected.parties["client-1"].reports)):
        stream_update.reset_mock()
        after = deploy(PLAN, tmp_path / str(n_reports), inline=100, kill=("client-1", n_reports))
        assert stream_update.call_count >= 6  # three clients in two rounds
        assert after.killed and not after.troubles and not after.failures, n_reports
        assert after.results["server"].equals(expected.results["server"]), n_reports
