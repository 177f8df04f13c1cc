"""A small plan for a fleet, and devices of the Python SDK that have the data of its simulated parties."""

import csv
from concurrent.futures import ThreadPoolExecutor

import numpy as np

import hansa as hs
from hansa import plan as plans
from hansa.cli.fleet.plan_devices import PlanDevices, load_fleet_plan
from hansa.horizontal import RoundRobin
from hansa.simulation.plan_data import load_data
from tests.fleet.federation import report

POPULATION = "phones"
N_PHONES = 8
COHORT = 4
FEATURES = ("a", "b", "c")
CLASSES = ("bike", "bus", "walk")
PROTOCOL = {
    "name": "fleet",
    "population": POPULATION,
    "rounds": 2,
    "cohort": COHORT,
    "over_selection": 1.0,
    "quorum": 1.0,
    "deadline": 120.0,
}
WITHOUT_DP = PROTOCOL | {"differential_privacy": False}
SOFTMAX = {"name": "softmax", "batch_size": 4, "optimizer": {"name": "sgd", "learning_rate": 0.5, "momentum": 0.5}}
QUANTIZATION_ERROR = 1e-5


def write_table(path, columns=("phone", *FEATURES, "mode"), seed=0):
    """Write twelve rows for each phone. The columns are written in the given order."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(12 * N_PHONES, len(FEATURES))).round(3)
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        for index, values in enumerate(x):
            row = dict(zip(FEATURES, values, strict=True))
            writer.writerow(row | {"phone": f"phone-{index % N_PHONES}", "mode": CLASSES[values.argmax()]})
    return path


def write_plan(folder, name="modes", **tables):
    """Write a plan with its sample data, and return its file. ``tables`` replace the default ones; None removes one."""
    write_table(folder / "phones.csv")
    defaults = {
        "name": name,
        "seed": 3,
        "protocol": WITHOUT_DP,
        "learner": SOFTMAX,
        "data": {"source": "csv:phones.csv?target=mode&party=phone"},
    }
    path = folder / f"{name}.toml"
    path.write_text(plans.to_toml({key: table for key, table in (defaults | tables).items() if table is not None}))
    return path


def simulate(plan_file, **options):
    run = hs.simulate(hs.Plan.load(plan_file), progress=False, workers=1, **options)
    run.raise_if_failed()
    return run


class Phones:
    """One device for each party of a plan. They take turns as the simulator's do, and spread over the gateways."""

    def __init__(self, fed, plan_file, gateways=None, **options):
        plan, population = load_fleet_plan(plan_file)
        urls = gateways or [fed.url]
        data = PlanDevices(plan)

        self._fed = fed
        self.devices = []
        for index, name in enumerate(load_data(plan).names):
            app = data.get_data(index)
            callbacks = {"examples": app.examples, "measurements": app.measurements, "shuffle_key": app.shuffle_key}
            url = urls[index % len(urls)]
            self.devices.append(fed.make_device(name, population, gateway=url, **callbacks, **options))

    def get_cohort(self, round):
        return RoundRobin().draw(None, self.devices, COHORT, round)

    def report(self, run, *rounds):
        """Let the cohort of each round report, its devices at the same time."""
        for round in rounds:
            report_together(self.get_cohort(round), run, round)
            self._fed.wait_until_closed(run, round)


def report_together(devices, run, round):
    with ThreadPoolExecutor(len(devices)) as pool:
        return list(pool.map(lambda device: report(device, run, round), devices))
