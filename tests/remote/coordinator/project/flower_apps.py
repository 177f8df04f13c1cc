"""Two Flower apps with server momentum: one on the Message API, which begins with a query, and one with a server_fn."""

import json
from pathlib import Path

import numpy as np
import training
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg


class Momentum:
    weights = np.zeros(2)
    velocity = 0.0

    def step(self, mean):
        self.velocity = 0.5 * self.velocity + mean - self.weights
        self.weights = self.weights + self.velocity
        Path("result.json").write_text(json.dumps(self.weights.tolist()))
        return self.weights


message_client = ClientApp()
message_server = ServerApp()


@message_client.query()
def describe(message, context):
    return Message(RecordDict({"shape": MetricRecord({"features": len(training.get_target())})}), reply_to=message)


@message_client.train()
def train(message, context):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    weights = training.train(weights, message.content["config"]["server-round"], context.run_config["control"])
    content = RecordDict({"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)


class MessageStrategy(Momentum, FedAvg):
    def aggregate_train(self, server_round, replies):
        mean, metrics = super().aggregate_train(server_round, replies)
        return ArrayRecord([self.step(*mean.to_numpy_ndarrays())]), metrics


@message_server.main()
def main(grid, context):
    replies = grid.send_and_receive([Message(RecordDict(), node, "query") for node in grid.get_node_ids()])
    (features,) = {reply.content["shape"]["features"] for reply in replies}
    MessageStrategy(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(features)]), num_rounds=3)


class LegacyClient(NumPyClient):
    def __init__(self, context):
        self.control = context.run_config["control"]

    def fit(self, parameters, config):
        return [training.train(parameters[0], config["round"], self.control)], 1, {}


class LegacyStrategy(Momentum, LegacyFedAvg):
    def aggregate_fit(self, server_round, results, failures):
        mean, metrics = super().aggregate_fit(server_round, results, failures)
        return ndarrays_to_parameters([self.step(*parameters_to_ndarrays(mean))]), metrics


def server_fn(context):
    strategy = LegacyStrategy(
        fraction_evaluate=0.0,
        initial_parameters=ndarrays_to_parameters([np.zeros(2)]),
        on_fit_config_fn=lambda round: {"round": round},
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=3))


legacy_client = ClientApp(client_fn=lambda context: LegacyClient(context).to_client())
legacy_server = ServerApp(server_fn=server_fn)
