"""``hansa demo``: a complete federation on this machine, with a hub and four hospitals as separate processes.

The demo gives each machine a home in a temporary directory, and then takes the steps of a real deployment: it starts
the hub, enrols and starts the nodes, submits a plan as a researcher, and fetches the result. Finally it simulates the
same plan, for comparison. The vertical, the simulated and the review demo have their own modules.
"""

from __future__ import annotations

import contextlib
import tempfile
import textwrap
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple

import numpy as np
import typer
from safetensors.numpy import load_file

from hansa.aggregation import clip, mean
from hansa.artifacts.gains import Gains
from hansa.artifacts.strict_json import dumps
from hansa.cli.demo.hospital_data import (
    HOSPITALS,
    format_frequent_digits,
    partition_digits,
    pool_node_datasets,
    write_datasets,
)
from hansa.cli.demo.processes import append, graceful_shutdown, start, wait_for_line
from hansa.cli.demo.simulated import simulated_demo
from hansa.cli.demo.vertical import vertical_demo
from hansa.cli.federation.watch import watch_until_end
from hansa.cli.home import home_of
from hansa.cli.output import Json, show
from hansa.config.extras import Need
from hansa.core.platforms import require_posix
from hansa.core.plurals import format_count
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array
from hansa.core.update import Mean, Update
from hansa.data import FederatedData
from hansa.errors import ConfigError, RunError
from hansa.horizontal import FedAvg
from hansa.learners import MLP, SGD
from hansa.monitoring.run_folder import add_baselines, numbered
from hansa.plan import Plan
from hansa.privacy.statement import statement
from hansa.simulation.run import Run
from hansa.simulation.simulate import simulate

if TYPE_CHECKING:
    from hansa.deployment.audit_log.reader import Outflow
    from hansa.deployment.identity import Credentials
    from hansa.deployment.wire.api import RunView


# The tables of the machines' settings files: the binding of the dataset's name to a file, and a node's policy.
_BINDING: Final = """\
[data.digits]
source = "npz:{file}"
test = 0.0
classes = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]
"""
_POLICY: Final = """\
[policy]
approval = "automatic"
submitters = ["researcher"]
data = ["digits"]
protocols = ["fedavg"]
learners = ["mlp"]
aggregators = ["hub"]
min_parties = 2
"""


def demo(
    kind: Annotated[
        Literal["horizontal", "vertical", "review"],
        typer.Argument(
            metavar="horizontal|vertical|review",
            help="Horizontal FL across hospitals, vertical FL between a clinic and a laboratory, or requests for you to review.",
        ),
    ] = "horizontal",
    out: Annotated[Path | None, typer.Option(metavar="DIR", help="The run folder. Default: runs/demo-N.")] = None,
    simulated: Annotated[
        bool, typer.Option("--simulate", help="Simulate twenty parties in one process, without networking.")
    ] = False,
    private: Annotated[bool, typer.Option("--private", help="Use secure aggregation.")] = False,
    json: Json = False,
) -> None:
    """Run a demo federation on this machine.

    Starts a real hub and real nodes, as separate processes that communicate over mutual TLS. The data are real: the UCI handwritten digits, or scikit-learn's diabetes patients. The review demo has made-up patients, and lets you approve and reject requests in a node's console.
    """
    if kind == "review":
        if out or simulated or private or json:
            raise ConfigError("hansa demo review takes no options")
        home_of(None, "hansa demo review", Need("console"), Need("privacy"))
        from hansa.cli.demo.review import review_demo  # it imports the extras that were just checked

        review_demo()
        return

    if kind == "vertical":
        if simulated or private:
            raise ConfigError("hansa demo vertical supports neither --simulate nor --private")
        home_of(None, "hansa demo vertical", Need("vertical"), Need("sklearn"))
        vertical_demo(out, json)
        return

    if simulated and private:
        raise ConfigError("hansa demo: --private and --simulate are mutually exclusive")

    if simulated:
        simulated_demo(out, json)
        return

    require_posix("hansa demo", ", or use hansa demo --simulate")
    home_of(None, "hansa demo without --simulate")
    folder = numbered(out or Path("runs", "demo-*"))
    with graceful_shutdown(), tempfile.TemporaryDirectory(prefix="hansa-demo-", ignore_cleanup_errors=True) as work_dir:
        _HorizontalDemo(Path(work_dir), folder, json, private).run()


class _Results(NamedTuple):
    """What the demo reports after the run.

    Args:
        gains: the comparison on each hospital's own test images.
        test_metrics: the loss and accuracy of the federated model and of each baseline, on the public test set.
        max_difference: the largest difference in a weight between the federated model and its simulation.
        flows: what each hospital sent, according to its audit log.
        record_counts: the number of verified records in each hospital's audit log.
    """

    gains: Gains
    test_metrics: Mapping[str, Mapping[str, float]]
    max_difference: float
    flows: Mapping[str, Sequence[Outflow]]
    record_counts: Mapping[str, int]


class _HorizontalDemo:
    """One run of the demo: its working directory, child processes and output."""

    def __init__(self, work_dir: Path, folder: Path, json: bool, private: bool) -> None:
        self.work_dir = work_dir
        self.folder = folder
        self.json = json
        self.plan = _build_plan(private)
        self.policy = _POLICY
        if private:
            self.policy += 'require_stages = ["secure_sum"]\n'

    def run(self) -> None:
        """Run the demo. The child processes are stopped before the results are printed."""
        start_time = time.monotonic()
        data = partition_digits()
        self._print("Four hospitals hold non-IID shards of the UCI handwritten digits.")
        self._print("No hospital shares its images. Each runs as a separate process here, connected over mutual TLS.\n")
        write_datasets(self.work_dir, data)

        with contextlib.ExitStack() as children:
            researcher = self._start_federation(children, data)
            view, metrics = self._train(researcher)
            if view.status != "completed":
                raise RunError(view.cause, party=view.party, round=view.round, remedy=view.remedy)
            self._fetch(researcher, view)

        self._print_results(data, metrics, time.monotonic() - start_time)

    def _start_federation(self, children: contextlib.ExitStack, data: FederatedData) -> Credentials:
        """Start the hub and the hospitals' nodes as a real deployment does, and return the researcher's credentials."""
        from hansa.deployment import client
        from hansa.deployment.wire import api

        operator = self._start_hub(children)
        for index, name in enumerate(HOSPITALS):
            self._enrol_hospital(operator, name, labels=data.shard(index).train.y)

        nodes = []
        for name in HOSPITALS:
            home = self.work_dir / name
            nodes.append(start(children, home, "node", "--home", str(home)))

        # The researcher joins while the nodes are starting.
        token = client.ask(operator, api.Invite("researcher", "submitter"), api.Invited).token
        researcher = client.join(self.work_dir / "researcher", token)
        for node in nodes:
            wait_for_line(node, "is connected")

        self._print(
            "\nall hospitals are connected; a researcher submits the plan, and each checks it against its own policy"
        )
        return researcher

    def _start_hub(self, children: contextlib.ExitStack) -> Credentials:
        """Found the federation, start its hub on a free loopback port, and return the operator's credentials."""
        from hansa.deployment import client, daemon

        home = self.work_dir / "hub"
        settings = daemon.hub_settings(home, "127.0.0.1:0")
        daemon.found_federation(home, "hearts", "ada", settings)
        append(home / daemon.HUB_FILE, _BINDING.format(file=self.work_dir / "public.npz"))

        hub = start(children, home, "hub", "--home", str(home))
        address = wait_for_line(hub, "listens at").split()[-1]
        operator = client.credentials_at(home)
        self._print(f"  {'hub':<11} {address}")
        return operator

    def _enrol_hospital(self, operator: Credentials, name: str, labels: Array) -> None:
        """Invite a hospital, join the federation from its home, and write its node's settings."""
        from hansa.deployment import client, daemon
        from hansa.deployment.wire import api

        home = self.work_dir / name
        token = client.ask(operator, api.Invite(name), api.Invited).token
        keys = client.join(home, token).certificate.sealing
        assert keys is not None

        settings = _BINDING.format(file=self.work_dir / f"{name}.npz") + self.policy
        (home / daemon.NODE_FILE).write_text(settings, encoding="utf-8")

        digits = format_frequent_digits(labels)
        self._print(f"  {name:<11} {len(labels)} images, mostly {digits:<13} keys {keys.fingerprint[:19]}")

    def _train(self, researcher: Credentials) -> tuple[RunView, Mapping[str, float]]:
        """Submit the plan and follow the run; return its final status and metrics."""
        from hansa.deployment import client
        from hansa.deployment.wire import api

        run = client.ask(researcher, api.Submit(self.plan.to_toml(), "demo", "digits"), api.Submitted).run
        return watch_until_end(researcher, client.find_run(researcher, run), self.json)

    def _fetch(self, researcher: Credentials, view: RunView) -> None:
        """Download the run's model, metrics and report into the run folder."""
        from hansa.deployment.fetching import fetch

        self.folder.parent.mkdir(parents=True, exist_ok=True)
        fetch(researcher, view.run, self.folder)

    def _print_results(self, data: FederatedData, metrics: Mapping[str, float], seconds: float) -> None:
        """Print the federated model's metrics next to the baselines, and the messages that each hospital sent."""
        results = self._evaluate(data, metrics)
        if self.json:
            self._print_end_event(results, seconds)
        else:
            self._print_summary(results, seconds)

    def _evaluate(self, data: FederatedData, metrics: Mapping[str, float]) -> _Results:
        """Simulate the plan with baselines, add these to the run folder, and verify the hospitals' audit logs."""
        from hansa.deployment.audit_log import reader as audit

        pooled = pool_node_datasets(self.work_dir, data)
        self._print("\nfor comparison, a simulation now trains each hospital alone, and a model on all their images")
        run = simulate(self.plan, pooled, baselines=True, progress=False).raise_if_failed()
        if run.gains is None:  # the simulator has caught the interrupt
            raise KeyboardInterrupt

        max_difference = _max_weight_difference(run, self.folder)
        add_baselines(self.folder, run.baselines, gains=run.gains)

        federated_metrics = {name: metrics[f"test_{name}"] for name in ("loss", "accuracy")}
        return _Results(
            gains=run.gains,
            test_metrics={"federated": federated_metrics, **run.baselines},
            max_difference=max_difference,
            flows={name: audit.summary(self.work_dir / name / "audit.log") for name in HOSPITALS},
            record_counts={name: audit.verify(self.work_dir / name / "audit.log") for name in HOSPITALS},
        )

    def _print_end_event(self, results: _Results, seconds: float) -> None:
        """Print the results as one line of JSON."""
        outbound = {}
        for name, flows in results.flows.items():
            outbound[name] = [
                {"what": flow.discloses, "to": flow.receiver, "messages": flow.messages, "bytes": flow.bytes}
                for flow in flows
            ]

        end_event = {
            "event": "end",
            "status": "completed",
            "seconds": seconds,
            "gains": results.gains.to_dict(),
            "test": results.test_metrics,
            "left": outbound,
            "apart_from_simulation": results.max_difference,
            "folder": str(self.folder),
        }
        print(dumps(end_event), flush=True)

    def _print_summary(self, results: _Results, seconds: float) -> None:
        """Print the results as text."""
        show("\n" + textwrap.indent(str(results.gains), "  "))
        show("\n  on all their test images       loss  accuracy")
        for name, row in results.test_metrics.items():
            show(f"    {name:<23}{row['loss']:>10.4f}{row['accuracy']:>10.4f}")
        show("    (here a local model is also tested on the other hospitals' images)\n")

        difference = results.max_difference
        agreement = "bit for bit" if difference == 0.0 else f"to within {difference:.0e} per weight"
        show(f"  simulating the plan in one process gives the same model {agreement}")
        show(f"\n  privacy: {statement(self.plan, len(HOSPITALS)).guarantee}")

        show("\n  data sent by each hospital, from its verified audit log")
        for name, flows in results.flows.items():
            show(f"    {name}, {format_count(results.record_counts[name], 'record')}")
            for flow in flows:
                kilobytes = flow.bytes / 1e3
                messages = format_count(flow.messages, "message")
                show(f"      {messages:>13} {kilobytes:>8,.1f} kB to {flow.receiver}: {flow.discloses}")

        show(f"\n  report: {self.folder / 'report.html'}    total time {seconds:.1f} s")

    def _print(self, text: str) -> None:
        """Print a line of narration, unless the output is JSON."""
        if not self.json:
            show(text)


def _build_plan(private: bool) -> Plan:
    aggregation: Aggregation[Update, Mean[Any]] = mean()
    if private:
        from hansa.aggregation import secure_sum

        aggregation = clip(5.0) | secure_sum(weights="examples", max_weight=1000)

    return Plan(
        protocol=FedAvg(rounds=60, cohort=len(HOSPITALS)),
        learner=MLP(hidden=(64,), optimizer=SGD(0.1), batch_size=10),
        aggregation=aggregation,
        name="demo",
        seed=7,
    )


def _max_weight_difference(run: Run, folder: Path) -> float:
    """Return the maximum absolute difference between the weights of the simulated and the fetched model."""
    assert run.params is not None
    fetched = load_file(folder / "model.safetensors")
    return max(float(np.abs(run.params[name] - tensor).max()) for name, tensor in fetched.items())
