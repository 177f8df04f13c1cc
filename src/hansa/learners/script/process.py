"""One party's script: launching it, exchanging tasks with it, and stopping it.

The script runs under a :mod:`~hansa.learners.script.guardian`. Tasks and answers are numbered files in a private
folder, which :mod:`hansa.client.exchange` describes. Each launch gets a new folder and numbers its tasks from 1.

:meth:`ScriptProcess.request` takes a task through these steps: launch the script unless it is running, post the task,
poll until the answer appears, yield the answer, and remove the files that are no longer needed. A step that fails raises
:class:`Fault`, which ``request`` logs and turns into a :class:`~hansa.errors.ProgramFailed`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

from safetensors import SafetensorError

from hansa.client import exchange
from hansa.client.session import RANK_VARIABLES
from hansa.config.programs import Program
from hansa.core.platforms import remove_tree, require_posix
from hansa.core.site import Site
from hansa.core.tensor import Array
from hansa.errors import ConfigError, ProgramFailed
from hansa.learners.script import guardian
from hansa.learners.script.bundle_code import Launch

_PLACEHOLDER: Final = re.compile(r"(?<!\$)\{(\w+)\}")
"""Matches ``{name}``, but not a shell's ``${name}``."""
_LOG_TAIL_BYTES: Final = 1500


@final
class Fault(Exception):
    """A script's failure. Other parties may see ``summary``; ``detail`` depends on the script, so only its log has it."""

    def __init__(self, summary: str, detail: str) -> None:
        super().__init__(summary, detail)
        self.summary = summary
        self.detail = detail


@final
@dataclass(frozen=True)
class Answer:
    """A script's answer: its header, the open safetensors file, and the state folder as the script left it."""

    header: Mapping[str, Any]
    file: Any
    state: Path


@final
class ScriptProcess:
    """Launches a party's script on demand, and again after a failure.

    Args:
        name: the program's name in the configuration.
        program: the command, its timeouts and its retries.
        site: the party's name, folder, log and run.
        options: the values of the command's placeholders, such as ``{path}``.
        launch: the code bundle to install before each launch; None if the party provides the script itself.

    Attributes:
        evaluates: False once the script has shown that it cannot tell evaluation from training.
        last_round: the last round in which the running process trained; 0 if none.
    """

    def __init__(
        self, name: str, program: Program, site: Site, options: Mapping[str, Any], launch: Launch | None = None
    ) -> None:
        require_posix("the learner Script")
        self._bundle = launch
        self._name = name
        self._program = program
        self._site = site
        self._options = options

        # These describe the current launch. The guardian is None before the first launch and after stop().
        self._guardian: subprocess.Popen[bytes] | None = None
        self._folder = Path()
        self._number = 0  # the number of the latest task
        self.evaluates = True
        self.last_round = 0.0

    @contextlib.contextmanager
    def request(self, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None) -> Iterator[Answer]:
        """Send a task and yield its answer. If that or the block fails, the script is stopped.

        Args:
            header, tensors: the task. If some tensors are not the model's, ``header["names"]`` lists those that are.
            state: the committed state, of which the script gets a copy.

        Raises:
            ProgramFailed: the script exited or timed out, or the block raised :class:`Fault`.
        """
        try:
            self._run_task(header, tensors, state)
            try:
                with exchange.open_message(self._get_path("answer")) as file:
                    yield Answer(exchange.read_header(file), file, self._get_path("state"))
            except (SafetensorError, KeyError, TypeError, ValueError) as error:
                raise Fault("sent an invalid answer", f"{type(error).__name__}: {error}") from None
            self._finish(header["kind"])
        except Fault as fault:
            self.stop()
            raise self._report(fault) from None
        except BaseException:
            self.stop()
            raise

    def signal_stop(self) -> None:
        """Ask the script to end, without waiting."""
        if self._guardian is not None:
            self._guardian.terminate()

    def stop(self) -> None:
        """End the script and all its descendants. An idle script may first run the code after its loop."""
        self.signal_stop()
        process = self._guardian
        self._guardian = None
        self.last_round = 0.0
        if process is None:
            return

        guardian_was_killed = process.wait() < 0
        if guardian_was_killed:
            guardian.kill_marked(exchange.FOLDER_VARIABLE, str(self._folder))

        remove_tree(self._folder)

    def _run_task(self, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None) -> None:
        """Post the task until it is answered. Without a retry, one killed process could cost a small cohort its quorum."""
        retries = self._program.retries
        while True:
            was_running = self._guardian is not None
            if not was_running:
                self._launch()

            self._post(header, tensors, state)
            status = self._wait(was_running)
            if status is None:
                return

            # A script may end between two tasks, which does not count as a failure of this one.
            ended_between_tasks = was_running and not self._get_path("taken").exists()
            if not ended_between_tasks:
                if not retries:
                    raise Fault("ended before it answered", f"exit status {status}")
                retries -= 1
                self._log(f"exit status {status}; retrying the task")

            self.stop()

    def _launch(self) -> None:
        """Create a new exchange folder, and start the script in it under a guardian."""
        program = self._program
        job = f"hansa-{secrets.token_hex(6)}"
        self._folder = Path(program.exchange or self._site.run.exchange or self._site.folder).resolve() / job
        self._number = 0

        builtins = {"party": self._site.name, "python": sys.executable, "exchange": self._folder, "job": job}
        values = {**self._options, **builtins}
        try:
            self._site.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder.mkdir(mode=0o700, parents=True)
            if self._bundle is not None:
                values["entry"] = self._bundle.install(self._folder, self._describe_site())
                self._log(f"verified the code bundle {self._bundle.digest}")
        except (OSError, ConfigError) as error:
            remove_tree(self._folder)
            raise Fault("cannot be launched", str(error)) from None

        spec: dict[str, Any] = {
            "command": [_substitute(argument, values) for argument in program.command],
            "cancel": [_substitute(argument, values) for argument in program.cancel],
            "environment": self._build_environment(values),
            "folder": program.folder or None,
            "exchange": str(self._folder),
            "parent": os.getpid(),
            "heartbeat": exchange.HEARTBEAT,
            "stop": exchange.STOP,
        }
        self._log(f"launching {job}: {' '.join(spec['command'])}")

        try:
            (self._folder / exchange.HEARTBEAT).touch()
            self._copy_client()
            self._start_guardian(spec)
        except OSError as error:
            raise Fault("cannot be launched", str(error)) from None

    def _copy_client(self) -> None:
        """Copy ``hansa.client`` into the exchange folder, so that the script's environment does not need Hansa."""
        # A namespace package, so that a complete Hansa in the script's environment stays importable.
        client = self._folder / "lib" / "hansa" / "client"
        shutil.copytree(Path(exchange.__file__).parent, client, ignore=shutil.ignore_patterns("__pycache__"))
        for folder in [client, *filter(Path.is_dir, client.rglob("*"))]:
            folder.chmod(0o755)  # the source may be read-only, and the copy must be removable

    def _start_guardian(self, spec: Mapping[str, Any]) -> None:
        """Start the guardian with its output in the party's log, and tell it what to run."""
        with self._site.log.open("ab") as log:
            self._guardian = subprocess.Popen(  # noqa: S603
                [sys.executable, "-I", "-S", guardian.__file__],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

        assert self._guardian.stdin is not None
        with self._guardian.stdin as pipe:
            pipe.write(json.dumps(spec).encode())

    def _build_environment(self, values: Mapping[str, Any]) -> dict[str, str]:
        """Return the script's environment variables; ``values`` fill the placeholders in the configured ones."""
        # If Hansa itself runs as a rank of some job, the script must not take that rank for its own.
        environment = {name: value for name, value in os.environ.items() if name not in RANK_VARIABLES}

        # As if Hansa's environment were activated, which it is not under systemd.
        environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), environment.get("PATH", os.defpath)])
        environment["PYTHONUNBUFFERED"] = "1"
        environment |= {name: _substitute(value, values) for name, value in self._program.environment.items()}

        python_path = [str(self._folder / "lib")]
        if environment.get("PYTHONPATH"):
            python_path.append(environment["PYTHONPATH"])
        environment["PYTHONPATH"] = os.pathsep.join(python_path)

        return environment | self._describe_site()

    def _describe_site(self) -> dict[str, str]:
        """Return the environment variables that tell the script its data, party, run and exchange folder."""
        variables = {}
        if "path" in self._options:
            variables["HANSA_DATA"] = str(self._options["path"])

        variables["HANSA_PARTY"] = self._site.name
        variables["HANSA_RUN"] = self._site.run.id
        variables[exchange.FOLDER_VARIABLE] = str(self._folder)
        return variables

    def _post(self, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None) -> None:
        """Write the next task and a copy of the state to the exchange folder."""
        self._number += 1
        self._log(f"{header['kind']}, round {header['round']}")

        try:
            (self._folder / guardian.BUSY).touch()
            if state is None:
                self._get_path("state").mkdir()
            else:
                shutil.copytree(state, self._get_path("state"))
            exchange.write_message(self._get_path("task"), {"names": list(tensors), **header}, tensors)
            if self._program.lifetime == "round":
                (self._folder / exchange.STOP).touch()
        except (OSError, SafetensorError) as error:
            raise Fault("cannot be sent its task", str(error)) from None

    def _wait(self, was_running: bool) -> int | None:
        """Wait for the answer and return None; or return the exit status if the script ends first."""
        assert self._guardian is not None
        timeout = self._program.timeout or self._site.run.deadline

        # Until a new script takes its first task, the start timeout applies instead.
        has_started = was_running
        since = time.monotonic()
        while True:
            status = self._guardian.poll()  # read first: a script may answer and exit at once
            if self._get_path("answer").exists():
                return None
            if status is not None:
                return status

            if not has_started and self._get_path("taken").exists():
                has_started = True
                since = time.monotonic()

            if has_started:
                setting = "timeout"
                limit = timeout
            else:
                setting = "start_timeout"
                limit = self._program.start_timeout
            if limit and time.monotonic() - since > limit:
                table = f"programs.{self._name}" if self._bundle is None else "bundles.launcher"
                raise Fault("timed out", f"no answer within {limit:g} s; see [{table}] {setting}")

            time.sleep(exchange.POLL_INTERVAL)

    def _finish(self, kind: str) -> None:
        """Clean up after an answered task of this kind."""
        (self._folder / guardian.BUSY).unlink(missing_ok=True)
        if self._program.lifetime == "round":
            self.stop()
            return

        self._get_path("answer").unlink()

        # A slow rank may still read earlier tasks, until training has synchronized the ranks.
        if kind == "train":
            for task in self._folder.glob("*.task"):
                if int(task.stem) < self._number:
                    task.unlink()
                    task.with_suffix(".taken").unlink(missing_ok=True)
                    shutil.rmtree(task.with_suffix(".state"), ignore_errors=True)

    def _get_path(self, suffix: str) -> Path:
        """Return the path of one of the latest task's files: ``task``, ``state``, ``taken`` or ``answer``."""
        return self._folder / f"{self._number}.{suffix}"

    def _log(self, line: str) -> None:
        self._site.log.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._site.log.touch(mode=0o600)
        with self._site.log.open("a", encoding="utf-8", errors="replace") as log:
            log.write(f"hansa: {time.strftime('%Y-%m-%d %H:%M:%S')} {line}\n")

    def _report(self, fault: Fault) -> ProgramFailed:
        """Log a fault, and return the error to raise. Only a simulation's error has the detail and the script's output."""
        summary = f"the program {self._name!r} {fault.summary}"
        self._log(f"{summary}: {fault.detail}")

        path = self._site.log
        if not self._site.run.is_simulated:
            path_in_home = Path(*path.parts[-3:])
            return ProgramFailed(summary, remedy=f"its owner finds the cause in {path_in_home} in the node's home")

        output = self._read_last_output()
        last_line = f"; its last output: {output[-1].strip()}" if output else ""
        remedy = f"see {path}" if self._site.run.keeps_logs else "a run with a folder keeps the whole log"
        error = ProgramFailed(f"{summary} ({fault.detail}){last_line}", remedy=remedy)
        error.add_note("\n".join(output))
        return error

    def _read_last_output(self) -> list[str]:
        """Return the last lines that the script has written to the log since its latest launch."""
        path = self._site.log
        with path.open("rb") as log:
            log.seek(max(0, path.stat().st_size - _LOG_TAIL_BYTES))
            tail = log.read().decode(errors="replace")

        # The first line is the rest of the launch line, or else a line that the seek may have cut.
        _, _, since_launch = tail.rpartition("launching hansa-")
        lines = since_launch.splitlines()[1:]

        # The lines that _log writes continue with the year.
        return [line for line in lines if not line.startswith("hansa: 2")]


def stop_processes(processes: dict[Any, ScriptProcess]) -> None:
    """Stop and remove all processes. All are signalled first, so that their grace periods overlap."""
    for process in processes.values():
        process.signal_stop()
    while processes:
        _, process = processes.popitem()
        process.stop()


def read_metrics(answer: Answer) -> tuple[float, dict[str, float]]:
    """Return an answer's number of examples and its metrics."""
    examples = float(answer.header["examples"])
    if not 0 <= examples < math.inf:
        raise Fault("sent an invalid number of examples", f"examples={examples}")
    return examples, {name: float(value) for name, value in answer.header["metrics"].items()}


def _substitute(text: str, values: Mapping[str, Any]) -> str:
    """Replace the known placeholders. Other braces, as in JSON or a shell's ``${NAME}``, stay."""
    return _PLACEHOLDER.sub(lambda match: str(values.get(match[1], match[0])), text)
