"""quality/personal: personalized models against the global model, on the clients' own test rows.

*fashion* is Fashion-MNIST split by Dirichlet(0.1) over 100 clients: 100 rounds of 10, SGD at 0.05, batch size 32.
*femnist* has 105 writers, of whom 21 never train: 160 rounds of 20, SGD at 0.06, batch size 10. The CNN has
convolutions of 16 and 32 channels and a dense layer of 128, and trains for one local epoch. The *-dense* variants train
a hidden layer of 128 for 30 and 60 rounds. The suite runs FedAvg on *fashion*. Other settings take minutes per protocol
and seed::

    python -m bench.quality.personalization femnist --protocols fedavg ditto --seeds 0 1 2
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import nn

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.public_data import find_data
from hansa.core.party import public_rng
from hansa.data.federated import FederatedData
from hansa.horizontal import PersonalizationBaselines
from hansa.horizontal.engine.local_baselines import Baseline
from hansa.horizontal.engine.sampling import Uniform

MODELS: Final[Mapping[Baseline, str]] = {
    "common": "FedAvg",
    "tuned": "FedAvg, fine-tuned",
    "prior": "FedAvg with the local class prior",
    "local": "local only",
}
PROTOCOLS: Final[Mapping[str, Callable[..., Any]]] = {
    "fedavg": hs.FedAvg,
    "ditto": hs.Ditto,
    "fedper": hs.FedPer,
    "fedrep": hs.FedRep,
    "apfl": hs.APFL,
    "fedbabu": hs.FedBABU,
}


@dataclass(frozen=True)
class Trial:
    """A data set with the settings of its runs."""

    data_set: str
    file: str
    classes: int
    cohort: int
    rounds: int
    rate: float
    batch: int
    local_epochs: int
    unseen: int = 0
    dense: bool = False

    def learner(self) -> Any:
        """Return the learner."""
        if self.dense:
            return hs.learners.MLP((128,), optimizer=hs.SGD(self.rate), batch_size=self.batch)
        model = partial(network, self.classes)
        return hs.learners.Torch(model=model, optimizer=hs.SGD(self.rate), batch_size=self.batch)


FASHION: Final = Trial("fashion-mnist", "fashion_mnist.npz", 10, 10, 100, 0.05, 32, 5)
FEMNIST: Final = Trial("femnist-writers", "femnist_105writers.npz", 62, 20, 160, 0.06, 10, 30, 21)
TRIALS: Final[Mapping[str, Trial]] = {
    "fashion": FASHION,
    "femnist": FEMNIST,
    "fashion-dense": replace(FASHION, rounds=30, dense=True),
    "femnist-dense": replace(FEMNIST, rounds=60, dense=True),
}


class FirstConvolution(nn.Conv2d):
    """A convolution of one channel as a matrix product, which takes half as long as torch's own on a CPU."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        size = self.kernel_size[0]
        side = x.shape[-1] - self.kernel_size[0] + 1
        patches = x.unfold(1, size, 1).unfold(2, size, 1).reshape(-1, size * size)
        output = torch.addmm(self.bias, patches, self.weight.flatten(1).t())  # type: ignore[arg-type]  # it has one
        return output.view(len(x), side, side, -1).permute(0, 3, 1, 2)


def network(classes: int) -> nn.Module:
    """Return a network for rows of 784 pixels."""
    return nn.Sequential(
        nn.Unflatten(1, (28, 28)),
        FirstConvolution(1, 16, 5),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 5),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(512, 128),
        nn.ReLU(),
        nn.Linear(128, classes),
    )


def load_clients(name: str, seed: int) -> FederatedData:
    """Return the parties, each with training and test rows of its own."""
    trial = TRIALS[name]
    file = find_data(trial.data_set, trial.file)
    if trial.data_set == FASHION.data_set:
        dataset = hs.data.load(f"npz:{file}", shape=(784,))
        return dataset.partition(hs.data.Dirichlet(0.1), parties=100, seed=seed, test=0.2)

    with np.load(file) as archive:
        arrays = {part: archive[part] for part in archive.files}

    def rows(part: str, writer: int) -> tuple[Any, Any]:
        mask = arrays[f"w_{part}"] == writer
        ink = 1 - arrays[f"x_{part}"][mask].reshape(-1, 784).astype(np.float32) / 255
        return ink, arrays[f"y_{part}"][mask].astype(np.int64)

    writers = {
        writer_name: (*rows("train", index), *rows("test", index))
        for index, writer_name in enumerate(arrays["writers"].tolist())
    }
    return hs.data.from_parties(writers, seed=seed)


def accuracies(
    name: str, protocol: str, seed: int = 0, rounds: int = 0, models: Sequence[Baseline] = tuple(MODELS)
) -> dict[str, float]:
    """Return metrics such as ``accuracy_mean`` and ``unseen_accuracy_worst_decile``.

    For FedAvg they include the baselines in ``models``, such as ``tuned_accuracy_mean``. ``accuracy_decile`` is the 10th
    percentile over the clients that train.
    """
    trial = TRIALS[name]
    data = load_clients(name, seed)
    compare = PersonalizationBaselines(tuple(models), local_epochs=trial.local_epochs) if protocol == "fedavg" else None
    evaluation = hs.Evaluation(every=0, parties=len(data), held_out_clients=trial.unseen, compare=compare)
    method = PROTOCOLS[protocol](rounds=rounds or trial.rounds, cohort=trial.cohort, evaluation=evaluation)
    run = hs.simulate(hs.Plan(method, trial.learner(), hs.mean()), data, seed=seed, workers=1)
    unseen = Uniform().draw(public_rng(seed, "server", "unseen"), data.names, trial.unseen) if trial.unseen else ()
    seen = [scores for party, scores in run.history[-1].parties.items() if party not in unseen]
    percentiles = {
        f"{metric}_decile": float(np.quantile([scores[metric] for scores in seen], 0.1))
        for metric in seen[0]
        if metric.endswith("accuracy")
    }

    return percentiles | {
        metric.removeprefix("party_"): value for metric, value in run.metrics.items() if metric.startswith("party_")
    }


def measure(size: Size) -> Figures:
    """Compare each personalized baseline's mean client accuracy on Fashion-MNIST with the global model's."""
    metrics = accuracies("fashion", "fedavg", rounds=size.of(0, 1))
    global_accuracy = metrics["common_accuracy_mean"]

    return [
        Figure(
            f"quality/personal/fashion-{model}",
            metrics[f"{model}_accuracy_mean"],
            "accuracy",
            "FedAvg",
            global_accuracy,
        )
        for model in MODELS
        if model != "common"
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Accuracy of global and personalized models on the clients' own test rows."
    )
    parser.add_argument("data", choices=sorted(TRIALS))
    parser.add_argument("--protocols", nargs="+", choices=list(PROTOCOLS), default=["fedavg", "ditto"])
    parser.add_argument(
        "--models", nargs="*", choices=list(MODELS), default=list(MODELS), help="baselines derived from FedAvg"
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    args = parser.parse_args()
    patterns = ("{}_mean", "{}_worst_decile", "{}_decile", "unseen_{}_mean")
    print("| model | mean | worst decile | 10th percentile | unseen clients |\n|---|---|---|---|---|")

    for protocol in args.protocols:
        metrics = {MODELS[model]: f"{model}_accuracy" for model in args.models} if protocol == "fedavg" else {}
        runs = list[dict[str, float]]()
        for seed in args.seeds:
            runs.append(accuracies(args.data, protocol, seed, models=args.models))
            for label, metric in (metrics or {protocol: "accuracy"}).items():
                row = [f"{runs[-1].get(pattern.format(metric), np.nan):.3f}" for pattern in patterns]
                print(f"seed {seed}: {label}: {' '.join(row)}", file=sys.stderr, flush=True)

        for label, metric in (metrics or {protocol: "accuracy"}).items():
            columns = [[run.get(pattern.format(metric), np.nan) for run in runs] for pattern in patterns]
            cells = [f"{np.mean(column):.3f} ± {np.std(column, ddof=len(runs) > 1):.3f}" for column in columns]
            print(f"| {label} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
