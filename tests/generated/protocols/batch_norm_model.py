"""FedBN's model, in a module of its own so that the other recipes do not import PyTorch."""

from torch import nn


def make_model():
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))
