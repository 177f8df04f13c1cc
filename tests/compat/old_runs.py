"""Runs with faults and work in flight, as the earlier releases stored them in ``archives/RELEASE.tar.xz``.

To make an archive, run this file with the release's own Python: ``python old_runs.py 0.1.0``.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np

import hansa as hs
from hansa.simulation import Crash, Device, Devices, FaultPlan, Simulation

ARCHIVES = Path(__file__).with_name("archives")
CUT = 3


def network():
    from torch import nn

    class Network(nn.Module):
        """Its layers are not in alphabetical order, and it has frozen parameters and buffers."""

        def __init__(self):
            super().__init__()
            self.stem, self.norm, self.head = nn.Linear(4, 6).requires_grad_(False), nn.BatchNorm1d(6), nn.Linear(6, 2)

        def forward(self, x):
            return self.head(self.norm(self.stem(x)).relu())

    return Network()


network.__module__ = "tests.compat.old_runs"  # the plan names it so, also when this file is run as a script


def federation():
    x = np.random.default_rng(0).normal(size=(240, 4)).astype(np.float32)
    return hs.data.arrays(x, (x.sum(axis=1) > 0).astype(np.int64)).partition(hs.data.IID(), parties=12, seed=0)


def _rounds(**more):
    return {"rounds": 6, "cohort": 4, "deadline": 4, "missed_quorum": "skip", "over_selection": 1.5} | more


def _fedbuff():
    return hs.FedBuff(rounds=6, concurrency=5, buffer=2, deadline=20, server_momentum=0.5)


def _secure(cohort, **more):
    settings = _rounds(cohort=cohort, deadline=30, evaluation=hs.Evaluation(every=0), **more)
    return hs.FedAvg(**settings), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum()


def _sklearn():
    from sklearn.linear_model import SGDClassifier

    return hs.FedAvg(**_rounds()), hs.learners.Sklearn(SGDClassifier(alpha=0.01))


def _torch():
    return hs.Scaffold(**_rounds()), hs.learners.Torch(model=network, loss="cross_entropy", batch_size=8)


FAULTS = FaultPlan(drop=0.1, duplicate=0.1, delay=(0, 1), crashes=(Crash("client-2", 3, 2),))
DEVICES = Devices(
    ((2, Device(examples_per_second=50, latency=0.1)), (1, Device(examples_per_second=9))), {"server": Device()}
)
CASES = {
    "0.1.0": {
        "scaffold": lambda: (hs.Scaffold(**_rounds()), hs.learners.MLP(hidden=(6,))),
        "fedbuff": lambda: (_fedbuff(), hs.learners.Softmax()),
        "cyclic": lambda: (hs.Cyclic(rounds=6, order="shuffled", deadline=5, quorum=0.1), hs.learners.Softmax()),
        "dpsgd": lambda: (hs.decentralized.DecentralizedSGD(rounds=6, steps=None, deadline=30), hs.learners.Softmax()),
        "sklearn": _sklearn,
        "torch": _torch,
    },
    "0.2.0": {
        "secure": lambda: _secure(8),
        "small-roster": lambda: _secure(12, over_selection=1, quorum=0.25),
    },
}


def simulate(release, name, folder, **more):
    faults = {
        "small-roster": FaultPlan(drop=0.25, delay=(0, 1)),
        # 0.2.0 corrected what a peer does that hears none of its neighbours, so no message is lost here.
        "dpsgd": FaultPlan(duplicate=0.1, delay=(0, 1)),
    }.get(name, FAULTS)
    devices = Devices(DEVICES.kinds) if name == "dpsgd" else DEVICES  # it has no server
    settings = more.pop("settings", Simulation(faults=faults, devices=devices))
    plan = hs.Plan(*CASES[release][name](), seed=more.pop("seed", 2))
    return hs.simulate(plan, federation(), settings=settings, folder=folder, **more)


class Interrupt:
    def __init__(self, round):
        self.at = round

    def begin(self, info): ...

    def round(self, record):
        if record.round == self.at:
            raise KeyboardInterrupt

    def end(self, end): ...


if __name__ == "__main__":
    release = sys.argv[1]
    with tempfile.TemporaryDirectory() as place, tarfile.open(ARCHIVES / f"{release}.tar.xz", "w:xz") as archive:
        for name in CASES[release]:
            run = simulate(release, name, Path(place, name)).raise_if_failed()
            np.save(Path(place, name, "flat.npy"), run.params.flat)
            simulate(release, name, Path(place, f"{name}-cut"), trackers=[Interrupt(CUT)])
        for file in sorted(Path(place).glob("*/*")):
            if file.suffix not in (".html", ".csv"):
                member = tarfile.TarInfo(file.relative_to(place).as_posix())
                member.size = file.stat().st_size
                with file.open("rb") as content:
                    archive.addfile(member, content)
