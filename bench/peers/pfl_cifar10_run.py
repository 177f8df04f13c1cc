"""Time :mod:`bench.peers.cifar10` in pfl-research, in its own environment; report as ``pfl_run`` does.

This is its best case: the users' tensors are in memory as floats, and only the first, untimed round evaluates.

    python bench/peers/pfl_cifar10_run.py ROUNDS DATA.npz MODEL.npy
"""

from __future__ import annotations

import sys
from importlib import import_module

import numpy as np
import torch
from pfl.data.dataset import Dataset


def main(rounds: int, path: str, model_path: str) -> None:
    torch.set_num_threads(1)
    runner = import_module("pfl_run")
    setting = import_module("simple_cnn")
    archive = np.load(path)
    x = torch.from_numpy(archive["x"]).float()
    y = torch.from_numpy(archive["y"])
    users = {i: Dataset((x[i], y[i]), user_id=str(i)) for i in range(len(x))}
    module = setting.load_model(torch.from_numpy(archive["start"]))
    runner.time_fedavg(module, users, rounds, int(archive["cohort"]), setting.RATE, setting.BATCH)
    np.save(model_path, torch.nn.utils.parameters_to_vector(module.parameters()).detach().numpy())


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3])
