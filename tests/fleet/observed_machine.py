"""Run a hub, node or gateway that logs what its programs send, and that a test can pause at a chosen message.

Usage: ``python -m tests.fleet.observed_machine FOLDER ARGUMENTS...``.

Each message becomes a line of ``FOLDER/sent.jsonl``. If the file ``FOLDER/pause`` names a message, the machine that sends
it replaces that file by ``FOLDER/paused``, which holds its process ID, and stops itself with SIGSTOP. The message has
not left the machine then.
"""

import json
import os
import signal
import sys
from hashlib import sha256
from pathlib import Path

from hansa.cli.app import main
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.store.backends.sqlite import SQLite
from hansa.deployment.wire.bodies import round_of


def pause(folder):
    (folder / "pause").write_text(str(os.getpid()))
    (folder / "pause").rename(folder / "paused")
    os.kill(os.getpid(), signal.SIGSTOP)


def read_pause_point(folder):
    try:
        return json.loads((folder / "pause").read_text())
    except OSError, ValueError:
        return None


def observe(folder):
    route = Supervisor._route
    commit = SQLite.commit
    pauses_at_commit = []

    def observed_route(self, program, sent):
        body = sent.body
        message = {
            "run": program.spec.run,
            "party": program.party,
            "tag": body.tag,
            "round": round_of(body, self._spool),
        }
        digest = sha256(self._mailbox.frame(body)).hexdigest()
        with (folder / "sent.jsonl").open("a") as log:
            log.write(json.dumps(message | {"digest": digest}) + "\n")

        route(self, program, sent)

        point = read_pause_point(folder)
        if isinstance(point, dict) and point["message"] == message:
            if point["is_committed"]:
                pauses_at_commit.append(point)
            else:
                pause(folder)

    def observed_commit(self):
        commit(self)
        if pauses_at_commit:
            pauses_at_commit.clear()
            pause(folder)

    Supervisor._route = observed_route
    SQLite.commit = observed_commit


if __name__ == "__main__":
    observe(Path(sys.argv[1]))
    main(sys.argv[2:])
