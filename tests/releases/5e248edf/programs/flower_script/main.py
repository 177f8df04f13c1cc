"""A Flower script whose clients add their partition's number to a weight."""

import sys
from pathlib import Path

import flwr as fl
import numpy as np


class Client(fl.client.NumPyClient):
    def __init__(self, shift):
        self.shift = shift

    def fit(self, parameters, config):
        return [parameters[0] + self.shift], 1, {}


def make_client(context):
    return Client(int(context.node_config["partition-id"])).to_client()


def write_weight(server_round, parameters, config):
    Path(sys.argv[1]).write_text(str(float(parameters[0][0])), encoding="utf-8")


initial = fl.common.ndarrays_to_parameters([np.zeros(1)])
strategy = fl.server.strategy.FedAvg(fraction_evaluate=0.0, initial_parameters=initial, evaluate_fn=write_weight)
config = fl.server.ServerConfig(num_rounds=2)
fl.simulation.start_simulation(client_fn=make_client, num_clients=3, config=config, strategy=strategy)
