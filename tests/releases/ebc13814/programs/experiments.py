"""The examples of drivers, grids and cross-validation in the manual of 0.4.0."""

import hansa as hs


def main(fed: hs.Driver):
    model = fed.initial_model()
    for _ in range(fed.rounds):
        scores = fed.evaluate(model).parties
        worst = max(scores, key=lambda party: scores[party]["loss"])
        print(f"{worst} has the highest loss, {scores[worst]['loss']:.2f}")
        model = fed.train(model, per_party={worst: {"epochs": 3}}).model

    return model


data = hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(0.3), parties=5)
plan = hs.Plan(hs.Driven(main=main, rounds=4), hs.learners.Softmax())
run = hs.simulate(plan, data).raise_if_failed()

import hansa as hs

digits = hs.data.load("sklearn:digits")
plan = hs.Plan(hs.FedAvg(rounds=3, cohort=5), hs.learners.Softmax(optimizer=hs.SGD(0.3), batch_size=10))


def split_digits(seed, alpha):
    return digits.partition(hs.data.Dirichlet(alpha=alpha), parties=10, seed=seed)


result = hs.grid(
    plan,
    {"data.alpha": [0.1, 1.0]},
    methods={"FedAvg": hs.FedAvg(rounds=3, cohort=5), "FedProx": hs.FedProx(rounds=3, cohort=5, mu=0.1)},
    data=split_digits,
    seeds=2,
)
print(result.to_markdown("test_accuracy"))

import hansa as hs

clinics = hs.data.load("sklearn:breast_cancer", standardize="party").partition(hs.data.IID(), parties=3, seed=0)
learner = hs.learners.Softmax(metrics=("pooled_roc_auc", "brier"))
plan = hs.Plan(hs.FedAvg(rounds=5, cohort="all"), learner)

print(hs.cross_validate(plan, clinics, folds=3))

print(hs.cross_validate(plan, clinics, folds="sites"))
