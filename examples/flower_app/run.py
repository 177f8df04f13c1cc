"""Run an unchanged Flower app behind secure aggregation, and compare it with local and pooled training.

python run.py [DATA_FOLDER]
"""

import contextlib
import shutil
import subprocess
import sys
from pathlib import Path

from heart import task
from safetensors.torch import load_file
from torch.utils.data import ConcatDataset

import hansa as hs
from hansa.data.public import locate

HERE = Path(__file__).resolve().parent
SECURE_AGGREGATION = '[{name="clip", clip_norm=10.0}, {name="secure_sum", weights="examples", max_weight=300}]'

# The baselines train as long as the app does in pyproject.toml.
EPOCHS = 20
LEARNING_RATE = 0.05


def run_hansa(*arguments):
    subprocess.run([sys.executable, "-m", "hansa", *arguments], stdout=sys.stderr, check=True)


def train_federated():
    """Convert the app to a plan, simulate it, and return the trained model."""
    Path("plan.toml").unlink(missing_ok=True)
    Path("initial.safetensors").unlink(missing_ok=True)
    shutil.rmtree("runs/heart-1", ignore_errors=True)

    run_hansa("import", "flower", ".", "--parties", "4")
    run_hansa("simulate", "plan.toml", "--set", f"aggregation={SECURE_AGGREGATION}")

    model = task.make_model()
    model.load_state_dict(load_file("runs/heart-1/model.safetensors"))
    return model


def train_baseline(dataset):
    model = task.make_model()
    task.train(model, dataset, EPOCHS, LEARNING_RATE)
    return model


def score(model, dataset):
    _, accuracy = task.evaluate(model, dataset)
    return {"accuracy": accuracy}


def compare(federated_model):
    """Score the three models on each hospital's own test patients."""
    train = {}
    test = {}
    for index, name in enumerate(task.HOSPITALS):
        train[name], test[name] = task.load_data({"partition-id": index})

    pooled_model = train_baseline(ConcatDataset(train.values()))
    return hs.Gains.from_scores(
        local={name: score(train_baseline(train[name]), test[name]) for name in test},
        federated={name: score(federated_model, test[name]) for name in test},
        pooled={name: score(pooled_model, test[name]) for name in test},
    )


def main(data_folder=None):
    source = locate("heart-disease-4-hospitals", data_folder)
    (HERE / "data").mkdir(exist_ok=True)
    for file in source.glob("processed.*.data"):
        (HERE / "data" / file.name).write_bytes(file.read_bytes())

    with contextlib.chdir(HERE):  # the app reads its data from the working directory
        gains = compare(train_federated())

    print(gains)
    gains.plot(HERE / "result.svg")


if __name__ == "__main__":
    main(*sys.argv[1:])
