"""Small training scripts for Hansa's and NVFlare's client APIs, and a simulation that runs one."""

import textwrap

import numpy as np

import hansa as hs
from hansa.learners import Script
from hansa.simulation.simulate import try_simulate

# Site k adds k per epoch and has weight k, so two sites move the model by 5/3 per epoch.
SCRIPT = """
import sys
import nvflare.client as flare
from nvflare.apis.fl_constant import FLMetaKey
from nvflare.app_common.abstract.fl_model import FLModel, ParamsType
from nvflare.app_common.np.constants import NPConstants
from nvflare.client import tracking

flare.init()
k = int(flare.system_info()[FLMetaKey.SITE_NAME][-1])

@flare.evaluate
def score(received=None):
    return {"level": received.params[NPConstants.NUMPY_KEY].mean()}

@flare.train()
def fit(received=None, epochs=0):
    tracking.SummaryWriter().add_scalar("epochs", epochs)
    step = {NPConstants.NUMPY_KEY: 0 * received.params[NPConstants.NUMPY_KEY] + k * epochs}
    return FLModel(ParamsType.DIFF, step, meta={FLMetaKey.NUM_STEPS_CURRENT_ROUND: k})

while flare.is_running():
    score()
    if flare.is_train():
        fit(flare.receive(), epochs=int(sys.argv[2]))
"""


# Each round moves w halfway to the party's target.
TEMPLATE = """
import os, signal, subprocess, sys, time
import numpy as np
from hansa import client
model, target = {{"w": np.zeros(2)}}, float(sys.argv[1])
for task in client.rounds(model, evaluate=lambda: (4, {{"loss": ((model["w"] - target) ** 2).mean()}})):
    model["w"] += (target - model["w"]) / 2
    {body}
    client.send(model, examples=10 * target, metrics={{"loss": 1.0}})
"""
PARTIES = {"a": {"target": 1}, "b": {"target": 3}}


def zeros():
    return {"w": np.zeros(2)}


def simulate(folder, body="", *, source="", parties=PARTIES, learner=None, protocol=None, inputs=None, **program):
    (folder / "train.py").write_text(textwrap.dedent(source) or TEMPLATE.format(body=body))
    learner = learner or Script(program="p", initial=zeros)
    protocol = protocol or hs.FedAvg(rounds=2, cohort=len(parties), quorum=0.5)

    # A secure sum cannot go on with one of two parties, as the tests of faulty scripts must.
    tolerates_dropouts = getattr(protocol, "quorum", 1.0) <= 0.5
    plan = hs.Plan(protocol, learner, hs.mean()) if tolerates_dropouts else hs.Plan(protocol, learner)

    programs = {"p": {"command": ["python", "train.py", "{target}"], "folder": folder, **program}}
    return try_simulate(plan, hs.data.local(parties), programs=programs, folder=folder / "run", inputs=inputs)
