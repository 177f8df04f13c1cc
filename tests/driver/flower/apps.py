"""Small Flower apps that know nothing of Hansa. Each ServerApp writes its outcome to result.json."""

import json
import random
import time
from functools import partial
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy_strategies
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as strategies


def save(*values):
    numbers = np.concatenate([np.ravel(value) for value in values])
    Path("result.json").write_text(json.dumps(numbers.tolist()))


def get_target(context):
    index = context.node_config["partition-id"]
    return np.array([index**2 / 4, 1.0 - index]), 10 * (index + 1)


client = ClientApp()


@client.train()
def train(message, context):
    config = message.content["config"]
    failing = context.run_config["failing"]
    if failing == "all" or failing == f"{context.node_config['partition-id']}@{config['server-round']}":
        raise OSError("the file server is down")

    target, count = get_target(context)
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    factor = context.state.get("schedule", {"factor": 1.0})["factor"]
    weights = weights + factor * config.get("lr", 0.5) * (target - weights)
    metrics = MetricRecord({"num-examples": count, "train_loss": float(abs(target - weights).sum()), "signed": -count})
    return Message(RecordDict({"arrays": ArrayRecord([weights]), "metrics": metrics}), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    target, count = get_target(context)
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    context.state["schedule"] = ConfigRecord({"factor": 0.9 * context.state.get("schedule", {"factor": 1.0})["factor"]})
    metrics = MetricRecord({"num-examples": count, "eval_errors": (target - weights).tolist()})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@client.query("append")
def append(message, context):
    assert message.metadata.dst_node_id == context.node_id
    assert message.content["config"]["run"] == context.run_id

    held = context.state.get("held", {"bytes": b""})["bytes"] + message.content["tree"]["0"].data
    context.state["held"] = ConfigRecord({"bytes": held})
    return Message(RecordDict({"tree": ArrayRecord({"0": Array("", (), "opaque", held)})}), reply_to=message)


@client.query("wait")
def wait(message, context):
    time.sleep(0.02)
    return Message(RecordDict(), reply_to=message)


impatient = ServerApp()


@impatient.main()
def run_impatiently(grid, context):
    def count_replies(timeout):
        messages = [Message(RecordDict(), node, "query.wait") for node in grid.get_node_ids()]
        return len(grid.send_and_receive(messages, timeout=timeout))

    save(count_replies(0.01), count_replies(0.01), count_replies(None))


class Projected(strategies.FedAvg):
    """Averages by hand, with state and a file of its own."""

    bound = 0.5

    def combine(self, models, metrics):
        return np.average(models, axis=0, weights=[record["num-examples"] for record in metrics])

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if not reply.has_error()]
        models = [content["arrays"].to_numpy_ndarrays()[0] for content in contents]
        self.bound *= 2.5
        with Path("rounds.txt").open("a") as file:
            file.write(f"{server_round} ")

        model = self.combine(models, [content["metrics"] for content in contents]).clip(-self.bound, self.bound)
        return ArrayRecord([model]), super().aggregate_train(server_round, replies)[1]


class ByLoss(Projected):
    def combine(self, models, metrics):
        return np.average(models, axis=0, weights=[record["train_loss"] for record in metrics])


class Unweighted(Projected):
    def combine(self, models, metrics):
        return np.mean(models, axis=0)


Clipping = partial(strategies.DifferentialPrivacyServerSideFixedClipping, strategies.FedAvg(), 0.0, 0.3, 4)
Sampling = partial(strategies.FedAvg, fraction_train=0.5)
Waiting = partial(strategies.FedAvg, min_available_nodes=9)

phases = ServerApp()


@phases.main()
def run_phases(grid, context):
    random.seed(3)
    name = context.run_config["strategy"]
    strategy = (globals().get(name) or getattr(strategies, name))()

    def test(round, arrays):
        if Path("crash").exists() and round == 1:
            Path("crash").unlink()
            raise MemoryError("no memory for the test set")
        return MetricRecord({"norm": float(np.linalg.norm(arrays["0"].numpy())), "time": time.time()})

    slow = ConfigRecord({"lr": context.run_config["lr"]})
    warm = strategies.FedAvg().start(grid, ArrayRecord([np.zeros(2)]), num_rounds=1, train_config=slow)
    result = strategy.start(grid, warm.arrays, num_rounds=2, evaluate_fn=test)

    trained = result.train_metrics_clientapp.get(2, {})
    errors = result.evaluate_metrics_clientapp.get(2, {}).get("eval_errors", [])
    save(result.arrays.to_numpy_ndarrays(), errors, trained.get("train_loss", []), trained.get("signed", []))


actions = ServerApp()


@actions.main()
def run_actions(grid, context):
    def make_messages(*payloads):
        messages = []
        for payload in payloads:
            tree = ArrayRecord({"0": Array("", (), "opaque", payload)})
            content = RecordDict({"tree": tree, "config": ConfigRecord({"run": grid.run.run_id})})
            messages += [Message(content, node, "query.append") for node in grid.get_node_ids()]
        return messages

    grid.push_messages(make_messages(b"\x01"))  # nobody pulls these
    replies = grid.send_and_receive(make_messages(b"\x02", b"\x03"))
    pulled = grid.pull_messages(grid.push_messages(make_messages(b"\x04")))
    save(*(list(reply.content["tree"]["0"].data) for reply in [*replies, *pulled]))


def measure(context):
    target, count = get_target(context)
    correct = count * 3 // 5 + int(target[0])
    return count, {"correct": correct, "acc:top1": correct / count, "loss": 1e-10 * count**2, "examples": 7 * count}


def pool(reports):
    counts = [count for count, _ in reports]
    pooled = {
        "accuracy": sum(own["correct"] for _, own in reports) / sum(counts),
        "weighted": np.average([own["acc:top1"] for _, own in reports], weights=counts),
        "plain": 1e10 * np.mean([own["loss"] for _, own in reports]),
        "seen": int(sum(own["examples"] for _, own in reports)),
    }
    if "confusion" in reports[0][1]:
        pooled["confusion"] = np.sum([own["confusion"] for _, own in reports], axis=0).tolist()
    return pooled


counting_client = ClientApp()


@counting_client.evaluate()
@counting_client.train()
def count_predictions(message, context):
    count, metrics = measure(context)
    metrics = MetricRecord(metrics | {"num-examples": count, "confusion": [count // 4, 1, 0, count]})
    return Message(RecordDict({"arrays": message.content["arrays"], "metrics": metrics}), reply_to=message)


counting = ServerApp()


@counting.main()
def run_counting(grid, context):
    def aggregate(contents, key):
        return MetricRecord(pool([(content["metrics"][key], content["metrics"]) for content in contents]))

    strategy = strategies.FedAvg(
        fraction_evaluate=context.run_config["lr"], train_metrics_aggr_fn=aggregate, evaluate_metrics_aggr_fn=aggregate
    )
    result = strategy.start(grid, ArrayRecord([np.zeros(2)]), num_rounds=2)
    save(*result.train_metrics_clientapp[2].values(), *result.evaluate_metrics_clientapp[2].values())


class LegacyCountingClient(NumPyClient):
    def __init__(self, context):
        self.count, self.metrics = measure(context)

    def fit(self, parameters, config):
        return parameters, self.count, self.metrics

    def evaluate(self, parameters, config):
        return 1 / self.count, self.count, self.metrics


legacy_counting_client = ClientApp(lambda context: LegacyCountingClient(context).to_client())
legacy_counting = ServerApp()


@legacy_counting.main()
def run_legacy_counting(grid, context):
    strategy = legacy_strategies.FedAvg(
        fraction_evaluate=context.run_config["lr"],
        initial_parameters=ndarrays_to_parameters([np.ones(2)]),
        fit_metrics_aggregation_fn=pool,
        evaluate_metrics_aggregation_fn=pool,
    )
    context = LegacyContext(context, ServerConfig(2), strategy)
    DefaultWorkflow()(grid, context)

    history = context.history
    save(history.losses_distributed, *history.metrics_distributed_fit.values(), *history.metrics_distributed.values())


class LegacyClient(NumPyClient):
    def __init__(self, context):
        self.target, self.count = get_target(context)

    def get_parameters(self, config):
        return [np.ones(2)]

    def fit(self, parameters, config):
        return [parameters[0] + config["lr"] * (self.target - parameters[0])], self.count, {}

    def evaluate(self, parameters, config):
        return float(abs(self.target - parameters[0]).sum()), self.count, {}


def make_legacy_client(context):
    return LegacyClient(context).to_client()


def make_legacy_strategy(context):
    name = context.run_config["strategy"]
    return getattr(legacy_strategies, name, legacy_strategies.FedAvg)(
        min_available_clients=9 if name == "Waiting" else 2,
        initial_parameters=None if name == "FedAvg" else ndarrays_to_parameters([np.ones(2)]),
        on_fit_config_fn=lambda round: {"lr": 1 / (round + 1)},
        evaluate_fn=lambda round, arrays, config: save(arrays),
    )


legacy_client = ClientApp(make_legacy_client)
legacy = ServerApp(
    server_fn=lambda context: ServerAppComponents(strategy=make_legacy_strategy(context), config=ServerConfig(3))
)

secagg_client = ClientApp(make_legacy_client, mods=[secaggplus_mod])
secagg = ServerApp()


@secagg.main()
def run_secagg(grid, context):
    workflow = DefaultWorkflow(SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2, max_weight=40))
    workflow(grid, LegacyContext(context, ServerConfig(3), make_legacy_strategy(context)))
