"""Instruction-tune a language model at three film archives, and compare it with local and pooled tuning.

python run.py [DATA_FOLDER]
"""

import sys
from pathlib import Path

import transformers
from films import write_archives
from tuning import make_model, make_trainer

import hansa as hs
from hansa.data.public import locate

HERE = Path(__file__).resolve().parent


def train_baseline(folder, epochs):
    """Return the model that plain TRL trains on one folder."""
    transformers.set_seed(1)
    trainer = make_trainer(make_model(), folder, epochs)
    trainer.train()
    return trainer.model


def score(model, folder):
    metrics = make_trainer(model, folder).evaluate()
    return {"loss": metrics["eval_loss"], "mean_token_accuracy": metrics["eval_mean_token_accuracy"]}


def main(data_folder=None):
    movies = locate("movielens-latest-small", data_folder) / "movies.csv"
    archives, pooled_folder = write_archives(movies, HERE / "data")

    plan = hs.Plan.load(HERE / "plan.toml")
    data = hs.data.local({name: {"folder": str(folder)} for name, folder in archives.items()})
    run = hs.simulate(plan, data)
    run.save_pretrained(HERE / "results" / "adapters")

    epochs = plan.protocol.rounds
    local = {name: score(train_baseline(folder, epochs), folder) for name, folder in archives.items()}
    pooled_model = train_baseline(pooled_folder, epochs)
    pooled = {name: score(pooled_model, folder) for name, folder in archives.items()}

    gains = hs.Gains.from_scores(local=local, federated=run.history[-1].parties, pooled=pooled)
    print(gains)
    gains.plot(HERE / "result.svg")


if __name__ == "__main__":
    main(*sys.argv[1:])
