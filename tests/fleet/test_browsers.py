"""The TypeScript SDK in a real federation, behind nginx with TLS and two gateways.

test_browser_package.py checks that reloads and several tabs keep the participation limits.
"""

import contextlib
import json
import shutil
import subprocess
import sys

import numpy as np
import pytest

pytest.importorskip("aiohttp", reason="needs the extra 'site'")
pytest.importorskip("onnxruntime", reason="needs the extra 'device'")

import hansa as hs
from bench.deployment.ingress import NGINX
from bench.fleet.browser import SDK, find_obstacle, launch_chromium, serve_folder, write_app
from hansa.artifacts.saved_run import read_run
from hansa.core.party.keys import public_rng
from hansa.core.rng import Key
from hansa.horizontal import RoundRobin
from hansa.simulation.plan_data import load_data
from tests.fleet.federation import federation, report
from tests.generated.protocols.cluster import PATIENCE, ROOT, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle()),
    pytest.mark.skipif(NGINX is None, reason="needs nginx"),
]

# Each device has 10 to 18 training examples, so an epoch has several minibatches, and most end with a short one.
EXACT_PLAN = """
seed = 5
[protocol]
name = "fleet"
population = "words"
rounds = 3
release = "every_round"
cohort = 2
quorum = 1.0
over_selection = 4.0
min_separation = 2
differential_privacy = false
[learner]
name = "torch"
model = "tests.fleet.word_model:make_model"
batch_size = 4
epochs = 2
max_grad_norm = 1.0
optimizer = { name = "sgd", learning_rate = 0.1, momentum = 0.5, weight_decay = 0.01 }
[data]
source = "python:tests.fleet.word_model:make_devices"
"""

PRIVATE_PLAN = """
[protocol]
name = "fleet"
population = "{population}"
rounds = {rounds}
release = "every_round"
cohort = {cohort}
quorum = 1.0
over_selection = 4.0
verify_norms = true
[learner]
name = "softmax"
batch_size = 4
[data]
source = "sklearn:iris"
partition = "iid"
parties = 18
"""

# With `pauseAt`, the device waits for window.resume() when it has its first task, or before its first upload.
MAKE_DEVICE = """({ token, examples, shuffleKeys, pauseAt = null, ...options }) => {
    window.events = [];
    const resumed = new Promise((resolve) => { window.resume = resolve; });
    const pause = async (step) => {
        if (step === pauseAt) {
            window.hasPaused = true;
            await resumed;
        }
    };

    window.device = new hansa.Device({
        ...options,
        token: () => pause(events.at(-1)?.type).then(() => token),
        examples: () => pause("task").then(() => examples),
        shuffleKey: shuffleKeys && (({ round }) => Uint8Array.from(shuffleKeys[round])),
        onEvent: ({ type, round, status, code, error }) => events.push({ type, round, status, code, error: error?.message }),
    });
}"""
REPORT = """async () => {
    for (;;) {
        const outcome = await device.participate();
        if (outcome.type !== "waiting") {
            return outcome;
        }
        await new Promise((resolve) => setTimeout(resolve, 100));
    }
}"""
NODE_PROGRAM = f"""
import {{ Device }} from "@hansa/device";

const {{ token, examples, ...options }} = JSON.parse(process.argv[1]);
const device = new Device({{ ...options, token: () => token, examples: () => examples }});
const outcome = await ({REPORT})();

let model = await device.getModel();
while (!model?.round) {{
    await new Promise((resolve) => setTimeout(resolve, 100));
    model = await device.getModel();
}}
console.log(JSON.stringify({{ outcome, parameters: [...model.parameters], metrics: await model.evaluate(examples) }}));
"""


@pytest.fixture(scope="module")
def fed(tmp_path_factory):
    settings = {"allowed_origins": ["*"], "min_retry_after": 0.2, "max_retry_after": 2.0, "verdict_timeout": 14.0}
    with federation(tmp_path_factory.mktemp("fleet"), gateways=2, tls=True, gateway_settings=settings) as fed:
        yield fed


@pytest.fixture
def open_tab(tmp_path):
    """Yield a function that opens the app with a device, in a new context unless it is given one."""
    write_app(tmp_path / "site")
    with serve_folder(tmp_path / "site") as origin, launch_chromium() as browser:

        def open_tab(settings, context=None):
            # nginx's certificate is from the test's own CA.
            page = (context or browser.new_context(ignore_https_errors=True)).new_page()
            page.set_default_timeout(1000 * PATIENCE)
            page.goto(origin)
            page.evaluate(MAKE_DEVICE, settings)
            return page

        yield open_tab


def write_plan(folder, text):
    """Return the plan's file, the plan, and its data."""
    file = folder / "plan.toml"
    file.write_text(text)
    plan = hs.Plan.load(file)
    return file, plan, load_data(plan)


def describe_device(fed, plan, data, index, **options):
    """Return the settings of the device that holds a party's data."""
    population = plan.protocol.population
    shard = data.shard(index)
    examples = {"x": shard.train.x.tolist(), "y": shard.train.y.tolist()}
    examples["test"] = {"x": shard.test.x.tolist(), "y": shard.test.y.tolist()}
    return {
        "gateway": fed.url,
        "population": population,
        "federationKey": fed.federation_key,
        "helperKey": fed.helper_key,
        "token": fed.issue_token(population, f"app-{index}"),
        "examples": examples,
        "policy": {"minReports": 2, "allowNoPrivacy": plan.privacy is None},
        **options,
    }


def get_shuffle_key(plan, name, round):
    return public_rng(plan.seed, name, "fit", round).digest


def list_turns(plan, data):
    """Return each round with each device that the simulator invites to it."""
    rounds = range(1, plan.protocol.rounds + 1)
    indices = range(len(data))
    return [
        (round, index) for round in rounds for index in RoundRobin().draw(None, indices, plan.protocol.cohort, round)
    ]


def wait_for_round(fed, plan, run, round):
    """Wait until every gateway has left the earlier rounds, in which a device's report would be late."""
    for url in fed.gateway_urls.values():
        observer = fed.make_device("observer", plan.protocol.population, gateway=url, ca_file=None)

        def has_model(observer=observer):
            model = observer.latest_model()
            return model is not None and (model.run, model.round) == (run, round - 1)

        until(has_model, f"round {round} begins")


def load_result(fed, run):
    fed.wait(run)
    return read_run(fed.fetch(run))


def train_in_chromium(fed, open_tab, file, plan, data):
    tabs = []
    for index, name in enumerate(data.names):
        keys = [list(get_shuffle_key(plan, name, round)) for round in range(plan.protocol.rounds + 1)]
        tabs.append(open_tab(describe_device(fed, plan, data, index, shuffleKeys=keys)))

    run = fed.submit(file)
    for round, index in list_turns(plan, data):
        wait_for_round(fed, plan, run, round)
        outcome = report_from(tabs[index])
        assert (outcome["run"], outcome["round"]) == (run, round)
    return load_result(fed, run)


def report_from(tab):
    """Let a tab check in until it has delivered a report."""
    tab.evaluate(
        f"() => {{ window.outcome = null; ({REPORT})().catch(String).then((value) => {{ outcome = value; }}); }}"
    )
    outcome = tab.wait_for_function("() => outcome", polling=200).json_value()
    assert isinstance(outcome, dict) and outcome["type"] == "reported", outcome
    return outcome


def train_in_python(fed, file, plan, data):
    def make_device(index):
        name = data.names[index]
        shard = data.shard(index)
        return fed.make_device(
            name,
            plan.protocol.population,
            examples=lambda interface: (shard.train.x, shard.train.y, shard.test.x, shard.test.y),
            shuffle_key=lambda run, round: get_shuffle_key(plan, name, round),
        )

    devices = [make_device(index) for index in range(len(data))]
    run = fed.submit(file)
    for round, index in list_turns(plan, data):
        wait_for_round(fed, plan, run, round)
        report(devices[index], run, round)
    return load_result(fed, run)


def test_without_noise_chromium_python_and_the_simulator_train_the_same_model(tmp_path, fed, open_tab):
    pytest.importorskip("torch")
    file, plan, data = write_plan(tmp_path, EXACT_PLAN)
    simulated = hs.simulate(plan, data)

    for deployed in (train_in_chromium(fed, open_tab, file, plan, data), train_in_python(fed, file, plan, data)):
        np.testing.assert_allclose(deployed.params.flat, simulated.params.flat, rtol=0, atol=2e-6)
        for metric in ("device_loss", "device_accuracy"):
            assert deployed.metrics[metric] == pytest.approx(simulated.metrics[metric], abs=1e-5)


@contextlib.contextmanager
def run_virtual_devices(fed, file, count):
    command = [
        *(sys.executable, "-X", "faulthandler", "-m", "hansa", "fleet", "simulate", file, "--devices", count),
        *("--gateway", fed.url, "--ca-file", fed.ca_file, "--token-secret", fed.token_secret_file),
        *("--federation-key", fed.federation_key, "--helper-key", fed.helper_key, "--policy", "min_reports=2"),
        *("--idle", PATIENCE),
    ]
    with subprocess.Popen(list(map(str, command)), cwd=ROOT, stdin=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def list_accepted_rounds(tab):
    events = tab.evaluate("() => events")
    return [event["round"] for event in events if event["status"] in ("accepted", "duplicate")]


def test_a_private_run_completes_while_tabs_close_and_go_offline(tmp_path, fed, open_tab):
    # Ten virtual devices cannot fill a cohort of twelve, so every round needs reports from browsers.
    n_virtual = 10
    file, plan, data = write_plan(tmp_path, PRIVATE_PLAN.format(population="flowers", rounds=3, cohort=12))
    pauses = ["task", "uploading", "task", "uploading", None, None, None, None]
    settings = [describe_device(fed, plan, data, n_virtual + i, pauseAt=pause) for i, pause in enumerate(pauses)]
    tabs = list(map(open_tab, settings))

    run = fed.submit(file)
    for tab in tabs:
        tab.evaluate("() => void device.run()")
    for tab in tabs[:4]:
        tab.wait_for_function("() => window.hasPaused", polling=200)

    # Two tabs close: one with its task, and one with its finished report. The second returns, and sends that report.
    tabs[0].close()
    tabs[1].close()
    tabs[1] = open_tab({**settings[1], "pauseAt": None}, tabs[1].context)
    tabs[1].evaluate("() => void device.run()")

    # Two lose the network, one before its download and one before its upload. Both resume when it returns.
    for tab in tabs[2:4]:
        tab.context.set_offline(True)
        with tab.expect_event("requestfailed"):
            tab.evaluate("() => resume()")
        tab.context.set_offline(False)

    for tab in tabs[1:]:
        tab.wait_for_function("() => events.some((event) => event.type === 'reported')", polling=200)
    tabs[7].context.set_offline(True)  # for good

    with run_virtual_devices(fed, file, n_virtual) as process:
        until(lambda: process.poll() is not None or fed.view(run)["status"] != "running", "the run ends")
        assert process.poll() is None, "the virtual devices have stopped"
        deployed = load_result(fed, run)

    simulated = hs.simulate(plan, data)
    assert 7.9 < deployed.metrics["epsilon"] == simulated.metrics["epsilon"] <= 8

    accepted = [list_accepted_rounds(tab) for tab in tabs[1:]]
    assert all(rounds[0] == 1 for rounds in accepted)
    assert accepted[-1] == [1]
    for round in (2, 3):
        assert sum(round in rounds for rounds in accepted) >= plan.protocol.cohort - n_virtual

    spent = tabs[1].evaluate("() => device.getPrivacySpent()")
    assert spent["epsilon"] == pytest.approx(deployed.metrics["epsilon"], abs=1e-3)
    assert spent["runs"][0]["rounds"][0] == 1


def test_node_js_reports_and_gets_the_trained_model(tmp_path, fed, monkeypatch):
    if shutil.which("node") is None:
        pytest.skip("needs Node.js")
    monkeypatch.setenv("NODE_EXTRA_CA_CERTS", str(fed.ca_file))
    file, plan, data = write_plan(tmp_path, PRIVATE_PLAN.format(population="servers", rounds=1, cohort=2))

    run = fed.submit(file)
    shard = data.shard(1)
    report(fed.make_device("board", "servers", examples=lambda interface: (shard.train.x, shard.train.y)), run, 1)

    settings = describe_device(fed, plan, data, 0, storage=str(tmp_path / "state"))
    command = ["node", "--input-type=module", "--eval", NODE_PROGRAM, json.dumps(settings)]
    printed = json.loads(subprocess.check_output(command, cwd=SDK, timeout=PATIENCE))

    params = load_result(fed, run).params
    assert printed["outcome"]["type"] == "reported"
    assert printed["parameters"] == params.flat.tolist()
    assert printed["metrics"]["loss"] == pytest.approx(
        plan.learner.evaluate(params, data.shard(0).train)["loss"], rel=1e-4
    )


PREFIX_PLAN = """
[protocol]
name = "fleet"
population = "{population}"
rounds = 1
cohort = 2
quorum = 1.0
differential_privacy = false
prefix = true
[learner]
name = "torch"
model = "tests.fleet.device_graphs.encoders:{model}"
batch_size = 4
epochs = 2
[data]
source = "python:tests.fleet.device_graphs.encoders:make_devices"
"""


def train_one_round(fed, open_tab, file, plan, data, **options):
    """Let each party report from a tab, and compare the update with that of the simulation, in which PyTorch trains."""
    run = fed.submit(file)
    for index, name in enumerate(data.names):
        keys = [list(get_shuffle_key(plan, name, round)) for round in (0, 1)]
        tab = open_tab(describe_device(fed, plan, data, index, shuffleKeys=keys, **options))
        assert report_from(tab)["run"] == run

    simulated = hs.simulate(plan, progress=False, workers=1).params
    initial = plan.learner.init(Key.root(plan.seed).child("server/init"), data.example)
    size = initial.layout.trained
    expected = simulated.flat[:size] - initial.flat[:size]
    update = load_result(fed, run).params.flat[:size] - initial.flat[:size]

    assert np.linalg.norm(update - expected) < 1e-4 * np.linalg.norm(expected)


def test_chromium_trains_behind_a_prefix_and_between_frozen_layers(fed, open_tab, tmp_path):
    text = PREFIX_PLAN.format(population="prefix", model="WordClassifier")
    train_one_round(fed, open_tab, *write_plan(tmp_path, text))


def test_chromium_trains_a_head_on_minilm(fed, open_tab, tmp_path):
    from tests.fleet.device_graphs.encoders import MINILM

    if not isinstance(pytest.importorskip("huggingface_hub").try_to_load_from_cache(MINILM, "model.safetensors"), str):
        pytest.skip("the encoder is not cached; `make install` downloads it")

    file, plan, data = write_plan(tmp_path, PREFIX_PLAN.format(population="minilm", model="make_minilm_classifier"))
    policy = {"minReports": 2, "allowNoPrivacy": True, "maxDownloadBytes": 95_000_000}
    train_one_round(fed, open_tab, file, plan, data, policy=policy)

    tab = open_tab(describe_device(fed, plan, data, 0))
    assert "policy.maxDownloadBytes is 50000000" in tab.evaluate("() => device.getModel().catch(String)")


def test_chromium_scales_timestamps_in_float64(fed, open_tab, tmp_path):
    seconds = 1.7e9 + np.arange(40.0)
    rows = "".join(f"{value},{int(index >= 20)}\n" for index, value in enumerate(seconds))
    (tmp_path / "times.csv").write_text(f"seconds,is_late\n{rows}")
    text = f"""
        protocol = {{ name = "fleet", population = "times", rounds = 1, cohort = 2, differential_privacy = false }}
        learner = {{ name = "softmax" }}
        data = {{ source = "csv:{tmp_path}/times.csv?target=is_late&standardize=global", partition = "iid", parties = 2 }}
    """
    file, plan, data = write_plan(tmp_path, text)
    examples = {"x": seconds[:, None].tolist(), "y": [0] * 20 + [1] * 20}

    run = fed.submit(file)
    for index in range(2):
        tab = open_tab(describe_device(fed, plan, data, index) | {"examples": examples})
        report_from(tab)
    fed.wait(run)

    evaluate = "async (examples) => { const model = await device.getModel(); return model?.round && model.evaluate(examples); }"
    assert until(lambda: tab.evaluate(evaluate, examples), "the model is released")["accuracy"] > 0.9
