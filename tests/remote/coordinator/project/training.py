"""The local step of all three apps. It counts its calls, and waits in round 2 while the test holds a lock."""

import fcntl
import os
from pathlib import Path

import numpy as np


def get_target():
    index = int(os.environ["HANSA_PARTY"][-1])
    return np.array([index**2 / 4, 1.0 - index])


def train(weights, round, control):
    with Path(control, "calls").open("a") as calls:
        print(f"{os.environ['HANSA_PARTY']}@{round}", file=calls)

    if round == 2:
        with Path(control, "gate").open("a") as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
    return weights + 0.5 * (get_target() - weights)
