"""A federation in a background thread, with the consoles of its members, for browser tests that share it."""

import asyncio
import contextlib
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from anyio.from_thread import start_blocking_portal

from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node import owner_socket
from hansa.deployment.process.logs import Log
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from tests.cli.submission import load_submission
from tests.console.live_console import finish, serving
from tests.deployment.bundles.projects import ENABLED
from tests.deployment.federation import ANYTHING, DATA, MEAN, PATIENCE, PLAN, TWO, certify, federation

FEDAVG = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 1") + MEAN


class Members:
    """The owner of node-0 approves runs and releases results by hand. node-1 accepts anything, and ada submits."""

    def __init__(self, fed, credentials):
        self.fed = fed
        self.credentials = credentials
        self.home = fed.folder / "node-0"

    def call(self, function, *arguments, **options):
        """Call a blocking client in another thread, because Playwright's event loop occupies this one."""
        with ThreadPoolExecutor() as pool:
            return pool.submit(function, *arguments, **options).result()

    def ask(self, name, request, answer=api.Done):
        return self.call(client.ask, self.credentials[name], request, answer)

    def view(self, run, name="ada"):
        return self.call(client.find_run, self.credentials[name], run)

    def finish(self, run):
        return self.call(finish, self.credentials["ada"], run)

    def until(self, condition):
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def list_pending(self):
        return [request.run for request in owner_socket.list_pending(self.home).runs if not request.is_loading]

    def await_request(self, run):
        """Wait until node-0 asks its owner and node-1 has accepted, and return the run."""
        self.until(lambda: run in self.list_pending())
        self.until(
            lambda: any(seat.host == "node-1" and seat.answer == "accepted" for seat in self.view(run).participants)
        )
        return run

    def submit(self, **options):
        return self.await_request(self.ask("ada", api.Submit(FEDAVG, data=DATA, **options), api.Submitted).run)

    def submit_code(self, project):
        async def submit():
            with tempfile.TemporaryDirectory() as scratch:
                text, _, _, files = load_submission(project / "plan.toml", (), scratch=Path(scratch))
                async with calling(self.credentials["ada"]) as ada:
                    return (await ada.submit(api.Submit(text, data="files"), files)).run

        run = self.call(asyncio.run, submit())
        self.until(lambda: run in self.list_pending())
        return run

    def stop_waiting_runs(self):
        for request in owner_socket.list_pending(self.home).runs:
            self.ask("ada", api.StopRun(request.run))
        self.until(lambda: not owner_socket.list_pending(self.home).runs)


@contextlib.asynccontextmanager
async def _run_machines(folder):
    async with federation(folder, TWO, start=()) as fed:
        credentials = {"hub": Credentials.load(folder / "hub" / "operator", fed.clock())}
        for name, policy in (("node-0", replace(ANYTHING, approval="manual", release="manual")), ("node-1", ANYTHING)):
            settings = fed.settings(name, policy)
            settings = replace(settings, data={**settings.data, "files": Binding("site:/1")}, bundles=ENABLED)
            fed.workers[name] = InlineWorkers(load_serialized)
            credentials[name] = (await fed.start_node(name, settings)).credentials

        for name, kind in (("ada", "submitter"), ("otto", "observer")):
            credentials[name] = certify(folder / "hub", fed.hub.members, folder / name, name, kind)
        fed.hub.database.commit()

        reachable = {name: replace(each, addresses=(str(fed.address),)) for name, each in credentials.items()}
        async with owner_socket.listening(folder / "node-0", fed.nodes["node-0"], Log("node")):
            yield Members(fed, reachable)


@contextlib.contextmanager
def share_federation(folder):
    """Yield the members, and the login link of each one's console."""
    with start_blocking_portal() as portal, contextlib.ExitStack() as stack:
        members = stack.enter_context(portal.wrap_async_context_manager(_run_machines(folder)))
        links = {name: stack.enter_context(serving(folder / name, each)) for name, each in members.credentials.items()}
        yield members, links
