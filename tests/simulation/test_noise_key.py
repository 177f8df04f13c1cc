"""The noise of a private simulation is secret, unless the user has stated a seed."""

import secrets
import stat
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.core.privacy.claim import PUBLIC_NOISE
from hansa.simulation import noise_key
from hansa.testing import Intercepted

X = np.random.default_rng(0).normal(size=(300, 3)).astype(np.float32)
DATA = hs.data.arrays(X, (X[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=3)
PARTS = (hs.FedAvg(rounds=3), hs.learners.Softmax(classes=2))
PRIVATE = hs.Plan(*PARTS, privacy=hs.privacy.PrivacyBudget(3.0))


class Interrupt:
    """A tracker that interrupts the run in its second round."""

    def begin(self, info): ...

    def end(self, end): ...

    def round(self, record):
        if record.round == 2:
            raise KeyboardInterrupt


@pytest.fixture(autouse=True)
def draw_real_keys(monkeypatch):
    monkeypatch.setattr(noise_key, "draw_key", lambda: secrets.token_bytes(32))


def test_noise_is_new_in_each_run_and_the_model_counts_as_private(tmp_path):
    first = hs.simulate(PRIVATE, DATA, folder=tmp_path / "run")
    second = hs.simulate(first.plan, DATA)

    assert not first.params.equals(second.params)
    assert PUBLIC_NOISE not in first.summary()
    assert not hs.read_run(first.folder).statement.caveat
    assert not (first.folder / "noise.key").exists()


def test_stated_seed_repeats_the_noise_and_the_run_says_so():
    in_plan = hs.simulate(hs.Plan(*PARTS, privacy=hs.privacy.PrivacyBudget(3.0), seed=0), DATA)
    in_call = hs.simulate(PRIVATE, DATA, seed=0)

    assert in_plan.params.equals(in_call.params)
    assert PUBLIC_NOISE in in_call.summary()


def test_interrupted_run_resumes_with_its_own_key(tmp_path, monkeypatch):
    folder = tmp_path / "run"
    hs.simulate(PRIVATE, DATA, folder=folder, trackers=[Interrupt()])
    key_file = folder / "noise.key"
    key = key_file.read_bytes()
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600

    resumed = hs.simulate(PRIVATE, DATA, folder=folder, resume=True)

    monkeypatch.setattr(noise_key, "draw_key", lambda: key)
    assert resumed.params.equals(hs.simulate(PRIVATE, DATA).params)


def test_signatures_from_which_vertical_noise_follows_are_secret_too():
    signatures = []

    async def sign_first(me, original):
        if me.name == "server":
            signatures.append(await me.sign("noise", b""))
        return await original(me)

    plan = replace(PRIVATE, protocol=Intercepted(hs.FedAvg(rounds=1, cohort=3), sign_first))
    for seed in (None, None, 0, 0):
        hs.simulate(plan, DATA, seed=seed)

    assert len(set(signatures)) == 3 and signatures[2] == signatures[3]
