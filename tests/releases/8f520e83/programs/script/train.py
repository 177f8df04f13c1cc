"""Moves a weight halfway to the site's number in each round."""

import sys

import numpy as np

from hansa import client

target = float(sys.argv[1])
model = {"w": np.zeros(1, np.float32)}


def evaluate():
    return 1, {"loss": float((model["w"][0] - target) ** 2)}


for task in client.rounds(model, evaluate=evaluate):
    assert 1 <= task.round <= task.total_rounds and task.config["step"] == 0.5
    model["w"] += task.config["step"] * (target - model["w"])
    client.send(model, examples=1)
