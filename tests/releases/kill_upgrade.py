"""``python -m tests.releases.kill_upgrade HOME FOLDER NOW``: upgrade copies of a home, killing each one step later.

A step is any call that changes a file or makes one durable. Each upgrade runs in a forked process, which sends itself
SIGKILL before step N and leaves its home in ``FOLDER/N``.
"""

import itertools
import os
import shutil
import signal
import sys
from pathlib import Path

from hansa.migrations.home.upgrade import upgrade_home

STEPS = {"os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.link", "shutil.copyfile", "sqlite3.connect", "fsync"}
"""The audit events that count as steps."""


def upgrade_until(fatal_step, home, now):
    """Upgrade a home, and kill this process before a step."""
    steps = itertools.count()
    real_fsync = os.fsync

    def audited_fsync(descriptor):
        sys.audit("fsync")  # Python has no audit event for it
        real_fsync(descriptor)

    def kill_at_step(event, _):
        if event in STEPS and next(steps) == fatal_step:
            os.kill(os.getpid(), signal.SIGKILL)

    os.fsync = audited_fsync
    sys.addaudithook(kill_at_step)
    upgrade_home(home, now)


def main(home, folder, now):
    """Return the exit code of the first upgrade that ends before its fatal step."""
    # One whole upgrade loads the lazy imports, so that the children need not.
    upgrade_home(Path(shutil.copytree(home, folder.with_name("warm-up"))), now)

    fatal_step = 0
    while True:
        copy = Path(shutil.copytree(home, folder / f"{fatal_step:03}"))
        child = os.fork()
        if child == 0:
            upgrade_until(fatal_step, copy, now)
            os._exit(0)

        _, status = os.waitpid(child, 0)
        exit_code = os.waitstatus_to_exitcode(status)
        if exit_code != -signal.SIGKILL:
            return exit_code
        fatal_step += 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2]), float(sys.argv[3])))
