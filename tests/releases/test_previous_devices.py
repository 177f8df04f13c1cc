"""Apps that ship the device SDKs of the previous release work with today's hub, helper and gateway."""

import json
import shutil
import subprocess
import sys
import tarfile

import pytest

import hansa as hs
from hansa.fleet.gateway.tokens import issue_token
from tests.deployment.faults.process_cluster import free_port
from tests.releases.harness import ROOT, TIMEOUT, wait_for, write_text
from tests.releases.live import CURRENT, Federation, extract_release
from tests.releases.versions import COMMITS, PREVIOUS

SDK = ROOT / "sdk"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (shutil.which("node") and (SDK / "dist").exists()), reason="needs Node.js and: make sdk"),
]

HELPER = "east"
GATEWAY = "north"
HELPER_POLICY = """[policy]
approval = "automatic"
submitters = ["*"]
data = ["*"]
protocols = ["fleet"]
learners = ["*"]
allowed_models = ["sha256:*"]
aggregators = ["*"]
"""
PLAN = f"""name = "phones"
defaults = "0.8"
protocol = {{ name = "fleet", population = "phones", release = "on_completion", rounds = 1, cohort = 2, quorum = 1.0 }}
learner = {{ name = "softmax", optimizer = {{ name = "sgd", learning_rate = 0.5 }} }}
privacy = {{ epsilon = 3.0, delta = 1e-8 }}
data = {{ source = "csv:rows.csv?target=ill", partition = {{ name = "iid" }}, parties = 2 }}
deployment.roles.helper.nodes = ["{HELPER}"]
"""

# Each app reports once, or fetches its model, or reads it offline; it then prints what it has stored.
PYTHON_APP = """
import json, sys, time
from hansa.device import Device, Policy

step, gateway, federation_key, helper_key, token, state = sys.argv[1:]
device = Device(
    gateway=gateway, population="phones", federation_key=federation_key, helper_key=helper_key, token=lambda: token,
    state=state, examples=lambda _: ([[1, 1, 0], [-1, -1, 0]], [1, 0]), policy=Policy(min_reports=2, max_total_epsilon=10),
)
outcome = None
while step == "report" and (outcome := device.run_once()).kind in ("waiting", "failed"):
    time.sleep(0.6)

model = device.latest_model(offline=step != "fetch")
print(json.dumps({
    "outcome": outcome and [outcome.kind, outcome.code],
    "model": model and [model.run, model.parameters.tolist(), len(model.predict([[1, 1, 0]]))],
    "runs": list(device.privacy_spent().runs),
}))
"""
NODE_APP = """
import { Device } from "@hansa/device";

const [step, gateway, federationKey, helperKey, token, storage] = process.argv.slice(1);
const device = new Device({
    gateway, population: "phones", federationKey, helperKey, token: () => token, storage,
    examples: () => ({ x: [[1, 1, 0], [-1, -1, 0]], y: [1, 0] }), policy: { minReports: 2, maxTotalEpsilon: 10 },
});
let outcome = null;
while (step === "report" && ["waiting", "failed"].includes((outcome = await device.participate()).type)) {
    await new Promise((resolve) => setTimeout(resolve, 600));
}

const model = await device.getModel({ offline: step !== "fetch" });
console.log(JSON.stringify({
    outcome: outcome && [outcome.type, outcome.code ?? outcome.status],
    model: model && [model.run, [...model.parameters], (await model.predict([[1, 1, 0]])).length],
    runs: (await device.getPrivacySpent()).runs.map(({ run }) => run),
}));
"""


def build_former_sdk(folder):
    archive = folder / "sdk.tar"
    subprocess.run(["git", "archive", "--output", archive, COMMITS[PREVIOUS], "sdk"], cwd=ROOT, check=True)
    with tarfile.open(archive) as files:
        files.extractall(folder, filter="data")

    (folder / "sdk" / "node_modules").symlink_to(SDK / "node_modules")
    subprocess.run(["node", "scripts/build.js"], cwd=folder / "sdk", check=True, timeout=TIMEOUT)
    return folder / "sdk"


class Fleet(Federation):
    def __init__(self, folder, former):
        super().__init__(folder)
        self.address = f"127.0.0.1:{free_port()}"
        self.sdks = {CURRENT: SDK, former: build_former_sdk(folder)}

    def set_up(self):
        self.enrol(CURRENT, CURRENT, {HELPER: CURRENT, GATEWAY: CURRENT})
        write_text(self.folder / HELPER / "node.toml", HELPER_POLICY)
        (self.folder / GATEWAY / "node.toml").unlink()
        write_text(self.folder / "plan.toml", PLAN)
        self.keys = [self.output(CURRENT, home, "fleet", "key").strip() for home in ("hub", HELPER)]

        self.start_nodes({HELPER: CURRENT})
        self._spawn(CURRENT, "gateway", GATEWAY, "--listen", self.address)
        wait_for(lambda: "connected" in self.read_log(GATEWAY))

    def run_apps(self, release, step):
        """Run both apps on a release's SDKs, and return what each prints."""
        secret = (self.folder / GATEWAY / "token-secret").read_bytes().strip()
        programs = {
            "python": [sys.executable, "-c", PYTHON_APP],
            "node": ["node", "--input-type=module", "-e", NODE_APP],
        }

        printed = []
        for language, program in programs.items():
            name = f"user-{language}"
            arguments = [step, f"http://{self.address}", *self.keys, issue_token(secret, "phones", name, 3600)]
            command = [*program, *arguments, self.folder / name]
            output = subprocess.check_output(command, cwd=self.sdks[release], env=release.env, timeout=TIMEOUT)
            printed.append(json.loads(output))
        return printed

    def train(self, apps):
        """Run the plan on the apps, and return what they must then print as their model."""
        run = self.output(CURRENT, "ada", "submit", "plan.toml").strip()
        assert [app["outcome"][0] for app in self.run_apps(apps, "report")] == ["reported"] * 2

        result = hs.connect(self.folder / "ada").job(run).result(progress=False)
        return [run, result.params.flat.tolist(), 1]

    def wait_for_model(self, release, model):
        wait_for(lambda: [app["model"] for app in self.run_apps(release, "fetch")] == [model] * 2)


def test_apps_of_the_previous_release_train_and_survive_their_upgrade(tmp_path):
    former = extract_release(PREVIOUS)
    with Fleet(tmp_path, former) as fleet:
        fleet.set_up()
        model = fleet.train(apps=former)
        fleet.wait_for_model(former, model)
        stored = fleet.run_apps(former, "offline")
        assert [app["runs"] for app in stored] == [[model[0]]] * 2

        # Today's SDKs find the model and the participation.
        assert fleet.run_apps(CURRENT, "offline") == stored
