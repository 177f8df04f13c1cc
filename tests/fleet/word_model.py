"""A small PyTorch model with integer inputs, and the data of four devices for it."""

import numpy as np
from torch import nn

import hansa as hs

SYMBOLS = 12
LENGTH = 5


def make_model():
    layers = [nn.Embedding(SYMBOLS, 4), nn.Flatten(), nn.Linear(4 * LENGTH, 8), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(8, 3))


def make_devices():
    rng = np.random.default_rng(0)
    parties = {}
    for index in range(4):
        words = rng.integers(SYMBOLS, size=(13 + 3 * index, LENGTH))
        parties[f"phone-{index}"] = words, words[:, 0] % 3
    return hs.data.from_parties(parties, test=0.2)
