"""Run ``hansa hub`` or ``hansa node`` so that it gets SIGKILL at a chosen point of a run.

Usage: ``python -m tests.generated.protocols.killed_machine FOLDER ARGUMENTS...``. A file ``FOLDER/PARTY`` holds the number
of messages that the party still sends. When the last is committed to the journal, and before it leaves the machine, the
file is deleted, and the process is killed. The kill therefore always lands in mid-run.
"""

import os
import signal
import sys
from pathlib import Path

from hansa.cli.app import main
from hansa.deployment.machine.supervisor import Supervisor
from hansa.deployment.store.backends.sqlite import SQLite


def install_kill_points(folder):
    route, commit, due = Supervisor._route, SQLite.commit, []

    def counting_route(self, program, sent):
        route(self, program, sent)
        countdown = folder / program.party
        if not due and countdown.exists():
            remaining = int(countdown.read_text()) - 1
            countdown.write_text(str(remaining))
            if remaining <= 0:
                due.append(countdown)

    def killing_commit(self):
        commit(self)
        if due:
            due[0].unlink()
            os.kill(os.getpid(), signal.SIGKILL)

    Supervisor._route, SQLite.commit = counting_route, killing_commit


if __name__ == "__main__":
    install_kill_points(Path(sys.argv[1]))
    main(sys.argv[2:])
