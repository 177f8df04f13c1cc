"""Train an image classifier at eight small sites, and compare it with local and pooled training.

python run.py [DATA_FOLDER]
"""

import sys
from pathlib import Path

import torch
from classifier import evaluate, loader, make_model, train
from sites import write_sites

import hansa as hs
from hansa.data.public import locate

HERE = Path(__file__).resolve().parent

# Each method has the learning rate that did best on validation images.
LOCAL_LEARNING_RATE = 0.01
POOLED_LEARNING_RATE = 0.001


def train_baseline(root, epochs, learning_rate):
    """Return the model that the plain PyTorch program trains on one folder."""
    torch.manual_seed(1)
    model = make_model()
    for _ in range(epochs):
        train(model, loader("train", root), learning_rate)
    return model


def main(data_folder=None):
    sites, pooled_root = write_sites(locate("cifar10", data_folder), HERE / "data")

    plan = hs.Plan.load(HERE / "plan.toml")
    data = hs.data.local({name: {"root": str(root)} for name, root in sites.items()}, loader=loader)
    run = hs.simulate(plan, data)

    epochs = plan.protocol.rounds
    pooled_model = train_baseline(pooled_root, epochs, POOLED_LEARNING_RATE)
    local = {}
    pooled = {}
    for name, root in sites.items():
        local_model = train_baseline(root, epochs, LOCAL_LEARNING_RATE)
        local[name] = evaluate(local_model, loader("test", root))
        pooled[name] = evaluate(pooled_model, loader("test", root))

    gains = hs.Gains.from_scores(local=local, federated=run.history[-1].parties, pooled=pooled)
    print(gains)
    gains.plot(HERE / "result.svg")


if __name__ == "__main__":
    main(*sys.argv[1:])
