"""The driver with which the protocol ``driver`` joins the suites that iterate over the registry."""

REFERENCE = "tests.generated.small_driver:train_and_evaluate"
"""The driver's name in a plan file."""


def train(fed):
    """Run FedAvg, and return the final model."""
    model = fed.initial_model()
    for _ in range(fed.rounds):
        model = fed.train(model, settings=fed.config).model
    return model


def train_and_evaluate(fed):
    """Run FedAvg, and have the parties evaluate the final model unless the plan's differential privacy forbids it."""
    model = train(fed)
    if fed.evaluations:
        fed.evaluate(model)
    return model


def ask_query(fed):
    """Ask the plan's query ``target``, and log the mean of the column of that name."""
    fed.log(mean=fed.query("target")["mean"]["target"])
