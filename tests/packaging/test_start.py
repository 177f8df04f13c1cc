"""The compose file and the chart start a federation, which runs a table training, a study and a vertical plan."""

import json
import re
import subprocess

import numpy as np
import pytest
import tomlkit

from hansa.deployment.machine.settings import (
    NodeSettings,
    parse,
    template_gateway,
    template_hub,
    template_node,
)
from hansa.fleet.gateway.tokens import issue_token
from tests.packaging.compose import COMPOSE, Compose
from tests.packaging.containers import Engine, wait_until
from tests.packaging.dockerfile import ROOT
from tests.packaging.pods import GATEWAYS, HELM, Pod

pytestmark = pytest.mark.slow
needs_helm = pytest.mark.skipif(HELM is None, reason="needs helm; conda-forge has it as kubernetes-helm")

SITES = ("hospital-a", "hospital-b")
PLANS = {
    "training": """
        target = "ill"
        protocol = { name = "fedavg", rounds = 3, cohort = 2 }
        learner = { name = "linear" }
        aggregation = [{ name = "secure_sum" }]
        deployment.data = "rows"
    """,
    "study": """
        protocol.name = "analysis"
        protocol.query.name = "study"
        protocol.query.analyses.model = { name = "regression", family = "logistic", formula = "ill ~ age + dose" }
        aggregation = [{ name = "secure_sum" }]
        deployment.data = "rows"
    """,
    "vertical": """
        protocol = { name = "secureboost", trees = { rounds = 1, max_depth = 2 } }
        deployment.roles.guest = { nodes = ["hospital-a"], data = "linked" }
        deployment.roles.host = { nodes = ["hospital-b"], data = "linked" }
    """,
}


@pytest.fixture
def engine(tmp_path):
    with Engine(tmp_path) as engine:
        yield engine


def draw_patients(seed):
    import pandas as pd

    age, dose, noise = np.random.default_rng(seed).normal(size=(3, 300)).round(3)
    return pd.DataFrame({"age": age, "dose": dose, "ill": (age + 2 * dose + noise > 0).astype(int)})


def make_tables(site):
    columns = ["age", "ill"] if site == SITES[0] else ["dose"]
    return {
        "rows.csv": draw_patients(SITES.index(site)).to_csv(index=False),
        "linked.csv": draw_patients(2)[columns].to_csv(index_label="id"),
    }


def offer_tables(site, settings):
    """Return a new node's settings with the site's tables bound and the operator allowed, and nothing else changed."""
    document = tomlkit.parse(settings)
    linked = "csv:/data/linked.csv?ids=id" + ("&target=ill" if site == SITES[0] else "")
    document["data"] = {"rows": {"source": "csv:/data/rows.csv?target=ill"}, "linked": {"source": linked}}
    document["policy"].update(data=["rows", "linked"], submitters=["operator/operator"])
    return tomlkit.dumps(document)


def run_plan(hub, nodes, name, plan):
    hub.run("tee", "/tmp/plan.toml", stdin=f'name = "{name}"\n{plan}')
    run = json.loads(hub.run("hansa", "submit", "/tmp/plan.toml", "--json"))["run"]
    for node in nodes:
        approve(hub, node, run)

    hub.run("hansa", "watch", run)
    hub.run("hansa", "fetch", run, "--out", f"/tmp/{name}")


def measure_accuracy(hub):
    new = draw_patients(3)
    hub.run("tee", "/tmp/new.csv", stdin=new.drop(columns="ill").to_csv(index=False))
    rows = hub.run("hansa", "predict", "/tmp/training", "/tmp/new.csv").splitlines()[1:]
    return (new["ill"] == [int(row.rpartition(",")[2]) for row in rows]).mean()


def run_plans(hub, nodes):
    import pandas as pd
    from statsmodels.formula.api import logit

    for name, plan in PLANS.items():
        run_plan(hub, nodes, name, plan)

    assert measure_accuracy(hub) > 0.8
    assert hub.run("hansa", "runs").count("completed") == len(PLANS)

    pooled = logit("ill ~ age + dose", pd.concat(map(draw_patients, (0, 1)))).fit(disp=False)
    assert f"{np.exp(pooled.params['age']):.2f}" in hub.run("cat", "/tmp/study/report.html")


def approve(hub, node, run):
    def is_approved():
        if node.try_run("hansa", "approve", run).returncode == 0:
            return True

        runs = hub.run("hansa", "runs")
        assert not re.search("failed|refused|rejected", runs), runs
        return False

    wait_until(is_approved)


@pytest.mark.skipif(COMPOSE is None, reason="needs docker-compose, which conda-forge has")
def test_compose_runs_the_plans(engine):
    manual = (ROOT / "docs" / "deploy" / "containers.md").read_text(encoding="utf-8")
    preparation, first_start, *_ = re.findall(r"```sh\n(.*?)```", manual.partition("### The first start")[2], re.DOTALL)
    preparation = preparation.removeprefix("cd packaging").replace("sudo ", "")
    subprocess.run(["sh", "-ec", preparation], cwd=engine.folder, check=True, capture_output=True)

    # Nothing listens at this proxy, so a health check that asked it would fail.
    compose = Compose(engine, {"http_proxy": "http://127.0.0.1:3128", "no_proxy": "hub"})
    for line in first_start.splitlines():
        compose.run_pipeline(line)

    for site in SITES:
        for name, text in make_tables(site).items():
            (engine.folder / "data" / site / name).write_text(text)
        node = compose.containers[site]
        node.run("tee", "node.toml", stdin=offer_tables(site, node.run("cat", "node.toml")))

    run_plans(compose.containers["hub"], [compose.containers[site] for site in SITES])
    compose.restart("hub")


def install_releases(engine):
    """Return the running hub, and the pods of the sites."""
    hub = Pod(engine, "hub", {}, address="hub:7400", settings=template_hub()).start()
    pods = []
    for site in SITES:
        contents = {"invitation": {"token": hub.run("hansa", "invite", site)}, "tables": make_tables(site)}
        settings = offer_tables(site, template_node())
        pods.append(Pod(engine, site, contents, role="node", invitation="invitation", data="tables", settings=settings))

    return hub, pods


@needs_helm
def test_chart_runs_the_plans(engine):
    hub, pods = install_releases(engine)
    run_plans(hub, [pod.start() for pod in pods])

    # The owner may delete the invitation after the first start.
    pods[0].main.stop()
    (pods[0].volumes["invitation"] / "token").unlink()
    pods[0].start()


@needs_helm
@pytest.mark.xfail(strict=True, reason="a plan that names no table or target lacks the defaults for tables")
def test_linear_model_classifies_a_target_that_only_the_nodes_name(engine):
    hub, pods = install_releases(engine)
    run_plan(hub, [pod.start() for pod in pods], "training", PLANS["training"].replace('target = "ill"', ""))

    assert measure_accuracy(hub) > 0.8


CHECK_IN = """
import http.client, sys
gateway = http.client.HTTPConnection("my-gateway:7500")
body = '{"sdk": "test/1", "eligible_from": {}}'
gateway.request("POST", "/v1/populations/phones/check-in", body, {"Authorization": "Bearer " + sys.argv[1]})
print(gateway.getresponse().status)
"""


@needs_helm
def test_gateway_replica_joins_with_its_own_invitation_and_uses_the_shared_secret(engine):
    hub = Pod(engine, "hub", {}, address="hub:7400").start()
    secrets = {"gateways": {"token-1": hub.run("hansa", "invite", "gateway-1")}, "tokens": {"secret": "s" * 64}}
    pod = Pod(engine, "my-gateway", secrets, ordinal=1, settings="limits.threads = 2", **GATEWAYS)
    pod.start()

    for secret, status in ((b"s" * 64, 200), (b"x" * 64, 401)):
        assert int(hub.run("python", "-c", CHECK_IN, issue_token(secret, "phones", "device", 600))) == status

    file = pod.volumes["home"] / "home" / "node.toml"
    settings = parse(NodeSettings, file.read_text(), engine.folder / "node.toml")
    assert settings.policy == parse(NodeSettings, template_gateway(), engine.folder / "node.toml").policy
    assert settings.limits.threads == 2
