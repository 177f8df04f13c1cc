"""The same training, with the names of NVFlare's Client API."""

import sys

import hansa.client as flare

target = float(sys.argv[1])

flare.init()
while flare.is_running():
    received = flare.receive()
    weight = received.params["w"]
    if flare.is_evaluate():
        flare.send(flare.FLModel(metrics={"loss": float((weight[0] - target) ** 2)}))
    else:
        flare.send(flare.FLModel(params={"w": weight + 0.5 * (target - weight)}, meta={"NUM_STEPS_CURRENT_ROUND": 1}))
