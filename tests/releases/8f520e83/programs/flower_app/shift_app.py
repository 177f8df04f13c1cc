"""A Flower app whose clients add their partition's number to a weight."""

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


@client.train()
def train(message, context):
    weight = message.content["arrays"]["w"].numpy() + np.float32(context.node_config["partition-id"])
    metrics = MetricRecord({"train_loss": 1.0, "num-examples": 1})
    return Message(RecordDict({"arrays": ArrayRecord({"w": Array(weight)}), "metrics": metrics}), reply_to=message)


@server.main()
def main(grid, context):
    FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord({"w": Array(np.zeros(1, np.float32))}), num_rounds=2)
