"""Drivers: the server side of a run as ordinary Python, either a plain function or a Flower ``ServerApp``.

On a federation, a driver runs on a *coordinator*, which is one of two machines:

- By default it is the submitter's. Its state, logs and model are in ``coordinators/`` in the submitter's home, or in
  ``operator/coordinators/`` in a hub's home. The replies that it records for a replay are deleted when the run completes,
  and ``hansa delete RUN`` deletes the rest. It lives as long as the command or the Python process that submitted the run.
  ``hansa resume`` gives the driver its original working directory, but the environment of the new command.
- With ``--server NODE`` it is that node. The driver's working directory is then ``outputs/RUN`` in the node's home, which
  the node never deletes, and its output goes to ``logs/RUN/party-server.log``. A bundled driver runs in the launcher's
  sandbox, so a launcher that starts a container must mount ``outputs/`` under the same path. A driver that is installed
  on the node needs an entry in ``allowed_imports`` instead.

After a crash or a lost connection, no party trains twice, but three crashes in quick succession stop the run. If a run was
stopped or has failed, ``hansa resume`` repeats the call that was in progress. Under DP it skips that round instead, because
the privacy accounting allows one release for each round. A power failure of the coordinator can lose messages, and then fails the run.

Runs with a driver have these limits:

- Baselines do not run the driver. They train for the plan's ``rounds`` with the learner's own settings.
- A run whose driver has returned cannot be extended. Start a new one with ``[inputs] model = "run:NAME"``.
- A driver that both trains and queries resumes only with the parties that it began with, because the sums with and
  without a party would reveal that party's part.
- ``hansa unlearn`` and the audits that set up the server's rounds themselves reject a driver.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
