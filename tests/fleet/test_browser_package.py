"""The TypeScript SDK in Chromium against a gateway's HTTP server: its storage, and the ways in which an app can ship it."""

import subprocess
from hashlib import sha256

import msgspec
import numpy as np
import pytest

pytest.importorskip("aiohttp", reason="needs the extra 'site'")
pytest.importorskip("onnx", reason="needs the export of graphs")

from bench.fleet.browser import SDK, find_obstacle, launch_chromium, serve_folder, write_app
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.identity.signed_statements import sign_statement
from hansa.device.task import HELPER, MODEL_LABEL, SERVER, TASK_LABEL, Blob, LocalTraining, Model, Privacy, Task, Work
from hansa.fleet.device_graphs import export_graphs
from hansa.fleet.gateway.tokens import issue_token
from hansa.fleet.protocols.rounds import serialize_parameters
from hansa.learners import Softmax
from tests.fleet.gateway.running import RUN, SECRET, get_report_path, run_gateway, wait_until
from tests.fleet.intake.rounds import POPULATION, make_round, release

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())]

KEYS = {SERVER: SealingKeys.make(), HELPER: SealingKeys.make()}
EXAMPLES = Examples(np.eye(3, dtype=np.float32), np.arange(3))

MAKE_DEVICE = """({ token, examples, ...options }) => {
    const getExamples = async () => {
        window.hasTask = true;
        await window.signal;
        return examples;
    };
    window.device = new hansa.Device({ ...options, token: () => token, examples: getExamples, createWorker: window.createWorker });
}"""
PARTICIPATE = """async () => {
    const outcome = await device.participate();
    return `${outcome.type} ${outcome.code ?? outcome.reason ?? outcome.error?.code ?? ""}`.trim();
}"""
PREDICT_AFTER_FINE_TUNING = """async (examples) => {
    const model = await (await device.getModel()).fineTune(examples, { epochs: 20, learningRate: 1 });
    return (await model.predict(examples.x)).map((logits) => logits.indexOf(Math.max(...logits)));
}"""


@pytest.fixture(scope="module")
def browser():
    with launch_chromium() as browser:
        yield browser


@pytest.fixture
def context(browser):
    with browser.new_context() as context:
        yield context


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    write_app(folder)
    with serve_folder(folder) as origin:
        yield origin


@pytest.fixture(scope="module")
def exported():
    learner = Softmax(batch_size=2)
    params = learner.init(Key.root(0), EXAMPLES)
    return serialize_parameters(params), export_graphs(learner, params, EXAMPLES)


@pytest.fixture
def model(exported):
    parameters, graphs = exported
    return Model(POPULATION, 0, Blob.of(parameters), graphs.describe(), LocalTraining("sgd", (0.1,)))


@pytest.fixture
def gateway(tmp_path, exported, model):
    """A gateway with a model. It has no helper, so it answers every upload with "pending"."""
    parameters, graphs = exported
    payload = msgspec.json.encode(model)
    with run_gateway(tmp_path, allowed_origins=("*",), verdict_timeout=0.01) as gateway:
        blobs = [parameters, graphs.training, graphs.inference]
        release(gateway.folder, RUN, model, blobs, sign(SERVER, MODEL_LABEL, payload))
        open_round(gateway, model, 1)
        yield gateway


def sign(party, label, payload):
    return sign_statement(KEYS[party], RUN, party, label, sha256(payload).digest())


def open_round(gateway, model, round):
    """Open a round of a run that allows two participations, two rounds apart."""
    if round > 1:
        gateway.intake.close_round(round - 1)

    privacy = Privacy(8.0, 1e-8, 2, 2, 100, True)
    task = Task(1, POPULATION, round, 600.0, privacy, 100, KEYS[HELPER].public.agree, Work(model, 1.0, (), 0.0))
    payload = msgspec.json.encode(task)
    signatures = {party: sign(party, TASK_LABEL, payload) for party in KEYS}

    opened = make_round(round, task=payload, signatures=signatures, size=model.size, seconds=600.0, slots=10)
    gateway.intake.open_round(opened)
    wait_until(lambda: gateway.request("PUT", get_report_path(opened, 0)).status == 401)


def list_examples():
    return {"x": EXAMPLES.x.tolist(), "y": EXAMPLES.y.tolist()}


def load_device(page, url, gateway, subject="phone", **options):
    """Load the page anew, and give it a device."""
    page.goto(url)
    page.wait_for_function("() => window.hansa")
    settings = {
        "gateway": f"http://127.0.0.1:{gateway.port}",
        "population": POPULATION,
        "federationKey": KEYS[SERVER].public.sign.hex(),
        "helperKey": KEYS[HELPER].public.sign.hex(),
        "token": issue_token(SECRET, POPULATION, subject, 600),
        "examples": list_examples(),
    }
    page.evaluate(MAKE_DEVICE, {**settings, **options})
    return page


def test_a_reload_keeps_the_participation_limits(context, site, gateway, model):
    page = context.new_page()

    outcomes = []
    for round in range(1, 6):
        if round > 1:
            open_round(gateway, model, round)
        outcomes.append(load_device(page, site, gateway).evaluate(PARTICIPATE))
    assert outcomes == ["reported", "waiting resting", "reported", "waiting resting", "waiting resting"]

    # The device keeps its limits even if the gateway does not learn of them.
    page.route("**/check-in", lambda route: route.continue_(post_data='{"sdk": "test/1"}'))
    assert load_device(page, site, gateway).evaluate(PARTICIPATE) == "refused resting"


def test_of_several_tabs_with_the_same_task_one_reports(context, site, gateway):
    pages = [load_device(context.new_page(), site, gateway, subject=f"tab-{index}") for index in range(3)]

    # Each tab has passed the early check of the limits when it asks for its examples. All wait there for one signal.
    for page in pages:
        page.evaluate(
            """() => {
                window.channel = new BroadcastChannel("go");
                window.signal = new Promise((resolve) => { channel.onmessage = resolve; });
                window.outcome = device.participate();
            }"""
        )
        page.wait_for_function("() => window.hasTask")
    pages[0].evaluate("() => new BroadcastChannel('go').postMessage('')")

    outcomes = [page.evaluate("() => outcome")["type"] for page in pages]
    assert sorted(outcomes) == ["refused", "refused", "reported"]
    assert len(gateway.intake.wait_for_reports(1, 1.0, 10)) == 1


def test_the_runtime_loads_only_when_needed_and_the_model_stays_without_a_gateway(context, site, gateway):
    requested = []
    context.on("request", lambda request: requested.append(request.url))
    page = load_device(context.new_page(), site, gateway)

    assert page.evaluate("async () => (await device.getModel()).round") == 0
    assert not any("onnxruntime" in url for url in requested)

    load_device(page, site, gateway)
    page.route("**/v1/**", lambda route: route.abort())
    assert page.evaluate(PREDICT_AFTER_FINE_TUNING, list_examples()) == [0, 1, 2]
    assert f"{site}/hansa/onnxruntime.wasm" in requested


def test_the_app_can_say_where_the_runtime_is(context, site, gateway):
    page = context.new_page()

    assert load_device(page, site, gateway, assetsUrl="/nowhere").evaluate(PARTICIPATE) == "failed runtime_unavailable"
    assert load_device(page, site, gateway, "other", assetsUrl="/hansa").evaluate(PARTICIPATE) == "reported"


def test_an_app_that_vite_has_built_trains_under_a_content_security_policy(tmp_path, context, gateway):
    app = tmp_path / "app"
    write_app(app, module="@hansa/device")
    (app / "node_modules" / "@hansa").mkdir(parents=True)
    (app / "node_modules" / "@hansa" / "device").symlink_to(SDK)
    subprocess.run([SDK / "node_modules" / ".bin" / "vite", "build", "--logLevel", "error"], cwd=app, check=True)

    policy = f"script-src 'self' 'wasm-unsafe-eval'; connect-src 'self' http://127.0.0.1:{gateway.port}"
    with serve_folder(app / "dist", headers={"Content-Security-Policy": policy}) as origin:
        assert load_device(context.new_page(), origin, gateway).evaluate(PARTICIPATE) == "reported"


WITH_TRUSTED_TYPES = """() => {
    const policy = trustedTypes.createPolicy("hansa", { createScriptURL: (url) => url });
    window.createWorker = (url) => new Worker(policy.createScriptURL(url.href), { type: "module" });
}"""
FROM_ANOTHER_ORIGIN = """() => {
    window.createWorker = (url) => {
        const script = new Blob([`import ${JSON.stringify(url)};`], { type: "text/javascript" });
        return new Worker(URL.createObjectURL(script), { type: "module" });
    };
}"""


@pytest.mark.parametrize(
    ("headers", "script", "remedy"),
    [
        ({"Content-Security-Policy": "require-trusted-types-for 'script'"}, WITH_TRUSTED_TYPES, "Trusted Types"),
        ({}, FROM_ANOTHER_ORIGIN, "blob:"),
    ],
    ids=["trusted_types", "cdn"],
)
def test_a_worker_that_cannot_start_names_the_remedy_that_works(tmp_path, context, gateway, headers, script, remedy):
    write_app(tmp_path)
    with (
        serve_folder(tmp_path, headers=headers) as origin,
        serve_folder(tmp_path, headers={"Access-Control-Allow-Origin": "*"}) as cdn,
    ):
        assets = f"{origin if headers else cdn}/hansa"
        page = load_device(context.new_page(), origin, gateway, assetsUrl=assets)
        message = page.evaluate("async () => (await device.participate()).error.message")
        assert remedy in message and "createWorker" in message

        page.add_init_script(f"({script})()")
        assert load_device(page, origin, gateway, "other", assetsUrl=assets).evaluate(PARTICIPATE) == "reported"
