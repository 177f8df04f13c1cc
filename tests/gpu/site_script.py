"""A user's training script, which ``check_nodes.py`` submits. Its arguments are a device and a file outside the sandbox."""

import os
import sys

import numpy as np
import torch
from torch import nn

from hansa import client


def make_network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv1d(3, 8, 2), nn.Tanh(), nn.Flatten(), nn.Linear(8, 2))


def train(model, x, y):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for features, labels in zip(x.split(8), y.split(8), strict=True):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(features), labels)
        loss.backward()
        optimizer.step()
    return loss


def main(device, outside_file):
    torch.backends.cudnn.allow_tf32 = False
    arrays = np.load(os.environ["HANSA_DATA"])
    x, y = (torch.tensor(arrays[name], device=device) for name in "xy")
    model = make_network().to(device)

    for _ in client.rounds(model):
        loss = train(model, x, y)
        confinement = "unconfined" if os.path.exists(outside_file) else "confined"
        sys.stdout.write(f"trained on {loss.device.type}, {confinement}\n")
        sys.stdout.flush()
        client.send(model, examples=len(y))


if __name__ == "__main__":
    main(*sys.argv[1:])
