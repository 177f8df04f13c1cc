"""Under a budget, two tables that differ in one person's values give the same status, and the same messages without noise.

The cohorts hold that person in one table and not in the other, alone or beside a few others.
"""

import contextlib
import random
from dataclasses import replace

import msgspec
import pytest

from hansa.aggregation import Contribution
from hansa.core.message import decode
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import HansaError
from tests.deployment.federation import ANYTHING, DATA, drive, federation

pytestmark = pytest.mark.slow

FEDAVG = 'protocol = { name = "fedavg", rounds = 1, cohort = 1 }\n'
BUDGET = 'privacy = { unit = "example", epsilon = 1.0, delta = 1e-6, setup_share = 0.0 }\n'
"""A private setup would send a noisy survey, which differs between any two runs."""
LINEAR = FEDAVG + BUDGET + 'learner = { name = "linear", batch_size = 64 }\n'
SOFTMAX = LINEAR.replace("linear", "softmax")
CITIES = 'codebook.city.categories = ["ghent", "oslo"]\n'
AGE = "codebook.age.range = [0, 120]\n"
RANGES = AGE + "codebook.bmi.range = [10, 60]\n"
SEEN = "codebook.seen.range = [18000, 19000]\n"
OTHER_RANGES = "codebook.hiv.range = [0, 1]\ncodebook.grade.range = [0, 2]\n" + SEEN
NUMBERS = 'features = ["age", "bmi"]\n'
TREES = 'learner = { name = "boosted_trees", max_depth = 1 }\nprotocol = { name = "boosting", rounds = 1%s }\n'
QUERY = 'protocol = { name = "analysis", record_level_dp = { epsilon = 1.0 }, query = { %s } }\n'
COMPLETING = {
    "real target": LINEAR + CITIES + AGE + SEEN + 'target = "bmi"\nfeatures = ["age", "seen", "city"]\n',
    "integer target": LINEAR.replace('"linear"', '"linear", loss = "mse"') + NUMBERS + RANGES + 'target = "grade"\n',
    "derived target": LINEAR + AGE + 'variables.y = "bmi * hiv"\ntarget = "y"\nfeatures = ["age"]\n',
    "either task": LINEAR.replace('"linear"', '"mlp", loss = "auto"') + AGE + 'target = "bmi"\nfeatures = ["age"]\n',
    "plain mean": 'aggregation = [{ name = "mean" }]\n' + SOFTMAX + NUMBERS + RANGES,
    "bound classes": SOFTMAX + CITIES + RANGES + OTHER_RANGES,
    "condition": SOFTMAX + AGE + 'variables.y = "bmi > 25"\ntarget = "y"\nfeatures = ["age"]\n',
    "complete rows": SOFTMAX + NUMBERS + 'preparation.missing = "drop"\n',
    "group split": SOFTMAX + NUMBERS + RANGES + 'preparation.split_by = "group:grade"\n',
    "column split": SOFTMAX + NUMBERS + RANGES + 'preparation.split_by = "column:grade"\n',
    "random trees": TREES % "" + BUDGET + NUMBERS + RANGES,
    "histogram trees": TREES % ", record_level_dp = { epsilon = 1.0 }, ranges = [[0, 120]]" + NUMBERS,
    "statistics": QUERY % 'name = "statistics", columns = ["bmi"], low = [10], high = [60]',
    "attrition": QUERY % 'name = "attrition"',
}
FAILING = {
    "undeclared categories": SOFTMAX,
    "undeclared classes": SOFTMAX + NUMBERS + RANGES + 'target = "grade"\n',
    "integers without a task": LINEAR + NUMBERS + RANGES + 'target = "grade"\n',
    "undeclared names": LINEAR + NUMBERS + RANGES + 'target = "city"\n',
    "weights": SOFTMAX + NUMBERS + RANGES + 'preparation.weight = "grade"\n',
}
COHORTS = ["age >= 90 AND hiv = 1", "(age >= 90 AND hiv = 1) OR age = 30", "hiv = 1"]
TIDY = {"bmi": "23,25", "seen": "03/04/2020", "city": "oslo", "grade": "0", "outcome": "ill"}
UNTIDY = {
    "bmi": ["", "23", "1,234", "inf", "n/a", "heavy", "1e300"],
    "seen": ["", "soon", "2020-04-03"],
    "city": ["", "lima", "7", "OSLO"],
    "grade": ["", "-1", "1", "0,5", "99"],
    "outcome": ["", "unsure", "1"],
}


def make_table(hiv, cells, visits):
    """Return 40 patients, and some visits of a 97-year-old with these cells."""
    rows = [
        f"{n + 1};{30 + n};{n % 2};{20 + n // 3},{n % 7};{1 + n % 28:02}/05/2020;{('ghent', 'oslo')[n % 2]};{n % 3};"
        + ("ill", "well")[n % 4 > 0]
        for n in range(40)
    ]
    hers = ";".join(["99", "97", str(hiv), *cells.values()])
    return "\n".join(["mrn;age;hiv;" + ";".join(TIDY), *[hers] * visits, *rows])


@contextlib.asynccontextmanager
async def observed_node(folder, monkeypatch):
    """Yield a function that runs a plan on a table, and returns its status, its cause and what the node sent exactly."""
    sent, send_control, send = [], NodeEgress.send_to_hub, NodeEgress.send

    def record_control(self, message):
        if hasattr(message, "run"):
            sent.append(msgspec.structs.replace(message, run="run"))
        send_control(self, message)

    def record(self, spec, sender, receiver, body):
        with contextlib.suppress(HansaError):
            update = decode(body.inline, (Contribution,))
            sent.append((update.delta.shape, update.weight, dict(update.scalars)))
        send(self, spec, sender, receiver, body)

    monkeypatch.setattr(NodeEgress, "send_to_hub", record_control)
    monkeypatch.setattr(NodeEgress, "send", record)
    policy = replace(ANYTHING, max_epsilon={"*": 1000.0}, expressions="any")
    async with federation(folder / "homes", start=[], policy=policy) as fed:
        await fed.stop_hub()
        await fed.start_hub(replace(fed.hub_settings, data={}))
        fed.workers["node-0"] = InlineWorkers(loading.load_serialized)
        options = {"target": "outcome", "decimal": ",", "parse_dates": "seen"}
        source = f"csv:{folder / 'table.csv'}"
        bound = binding.Binding(source, test=0.5, options=options, classes=("ill", "well"), person="mrn")
        await fed.start_node("node-0", replace(fed.settings("node-0"), data={DATA: bound}))

        async def observe(plan, table):
            (folder / "table.csv").write_text(table)
            sent.clear()
            run = await fed.submit(plan, parties=["node-0"])
            view = await fed.end(run)
            runs = fed.nodes["node-0"].runs
            await fed.until(lambda: runs.state(run) != "started")
            return view.status, view.cause.replace(run, "run"), [*sent]

        yield observe


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", [*COMPLETING, *FAILING])
def test_one_person_decides_no_status(tmp_path, monkeypatch, name):
    rng = random.Random(name)

    async def scenario():
        async with observed_node(tmp_path, monkeypatch) as observe:
            for cohort in COHORTS:
                plan = (COMPLETING | FAILING)[name] + f'cohort.chosen = "{cohort}"'
                expected = await observe(plan, make_table(0, TIDY, visits=1))
                assert (expected[0] == "completed") == (name in COMPLETING), expected[1]

                changes = [{column: rng.choice(cells)} for column, cells in UNTIDY.items()]
                for change in [{}, *(changes if cohort == COHORTS[0] else rng.sample(changes, 1))]:
                    table = make_table(1, TIDY | change, visits=rng.choice([1, 3]))
                    assert await observe(plan, table) == expected, (cohort, change)

    drive(scenario())
