"""One party's script: launching it, exchanging tasks with it, and stopping it.

The script runs under a :mod:`~hansa.learners.script.guardian`. Tasks and answers are numbered files in a private
folder, which :mod:`hansa.client.exchange` describes. Each launch gets a new folder and numbers its tasks from 1.
The script can put anything there, so from its launch on, the folder is used only through
:class:`~hansa.core.untrusted_folder.UntrustedFolder`.

:meth:`ScriptProcess.request` takes a task through these steps: launch the script unless it is running, post the task,
wait until the answer appears, yield the answer, and remove the files that are no longer needed. A step that fails raises
:class:`Fault`, which ``request`` logs and turns into a :class:`~hansa.errors.ProgramFailed`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, final

import hansa._noise as noise
import hansa._start_method as start_method
from hansa.client import exchange
from hansa.client.doorbell import Doorbell
from hansa.client.session import RANK_VARIABLES
from hansa.client.tensor_file import TensorFile
from hansa.config.checkpoints import make_cache_view
from hansa.config.programs import Program
from hansa.config.sandbox import Sandbox
from hansa.core.learner.script_reports import Ending
from hansa.core.learner.work import ShareStep
from hansa.core.platforms import OWN_CONSOLE, WINDOWS, make_private_folder, open_private
from hansa.core.site import LAUNCH_PREFIX, Site
from hansa.core.tensor import Array
from hansa.core.trusted_folder import open_exchange_folder
from hansa.core.untrusted_folder import SizeLimitError, UnsafeEntryError, UntrustedFolder
from hansa.errors import ConfigError, ProgramFailed
from hansa.learners.script import guardian
from hansa.learners.script.bundle_code import Launch
from hansa.learners.script.last_output import may_be_confinement, quote_failure, read_last_output
from hansa.learners.script.placeholders import ROUNDS, substitute
from hansa.learners.script.step_relay import StepRelay
from hansa.learners.script.unlisted_models import explain_unlisted, read_requested, warn_once

_SPARE: Final = "spare"
_LOG_TAIL_BYTES: Final = 1500
_SEARCHED_LOG_BYTES: Final = 50_000
"""How much of the log's end is searched for an exception, which a launcher's own report may follow."""
_BASE_MAX_BYTES: Final = 8 * 10**9
_MAX_BYTES_PER_TASK_BYTE: Final = 10
"""With the constant above, the default limit on an answer or a state. An optimizer's state is a few times the model."""
_MALFORMED: Final = (KeyError, TypeError, ValueError, AttributeError, OverflowError, RecursionError)
"""What the use of a malformed answer can raise."""
_ABORT_STATUSES: Final = (3, 0xC0000409) if WINDOWS else (128 + signal.SIGABRT,)
"""The exit statuses of a process that has called C's ``abort``."""
_TORCHRUN_ABORT: Final = "(SIGABRT) received by PID"
_REHEARSAL_NOTE: Final = (
    "It ran in a sandbox as on a node, with no network and only its own data; to run it without one, add"
    ' [simulation.programs.train] with command = ["python", "{entry}"]'
)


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
    """A script's answer, and the state as the script left it.

    Args:
        header, file: the answer's header and its tensors.
        folder, state_name: the exchange folder, and the name of the state's folder in it.
        max_bytes: the limit on the size of the state.
    """

    header: Mapping[str, Any]
    file: TensorFile
    folder: UntrustedFolder
    state_name: str
    max_bytes: float

    def has_state(self) -> bool:
        """Return whether the script left anything in its state."""
        with self._checking_state():
            return not self.folder.is_empty(self.state_name)

    def copy_state(self, target: Path) -> None:
        """Copy the state into an empty folder of the party."""
        with self._checking_state():
            self.folder.copy_out(self.state_name, target, self.max_bytes)

    @contextlib.contextmanager
    def _checking_state(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise Fault("left a state that cannot be kept", _explain(error)) from None


@final
class ScriptProcess:
    """Launches a party's script on demand, and again after a failure.

    Args:
        name: the program's name in the configuration.
        program: the command, its timeouts and its retries.
        site: the party's name, folder, log and run.
        options: the values of the command's placeholders, such as ``{path}``.
        launch: the code bundle to install before each launch; None if the party provides the script itself.
        variables: further environment variables, with what the script needs of the plan before its first task.

    Attributes:
        evaluates: whether the script looked at the kind of its last training task, without which it cannot evaluate.
        trains_always: whether it has trained on an evaluation task.
        declares_model: False once the script has shown that a new process could not load the final model.
        last_round: the last round in which the running process trained; 0 if none.
        polls: whether the script loops on ``is_running``, so that it may declare its model only within a task.
        was_suspended: whether :meth:`suspend` has ever ended it.
    """

    def __init__(
        self,
        name: str,
        program: Program,
        site: Site,
        options: Mapping[str, Any],
        launch: Launch | None = None,
        variables: Mapping[str, str] = {},
    ) -> None:
        self._bundle = launch
        self._name = name
        self._program = program
        self._site = site
        self._options = options
        self._variables = variables

        # These describe the current launch. The guardian is None before the first launch and after stop().
        self._guardian: subprocess.Popen[bytes] | None = None
        self._exchange: UntrustedFolder | None = None
        self._model_cache: Path | None = None
        self._task_bell = Doorbell()
        self._answer_bell = Doorbell()
        self._number = 0  # the number of the latest task
        self._oldest_kept = 1  # the number of the oldest task whose files remain
        self.evaluates = True
        self.trains_always = False
        self.declares_model = True
        self.last_round = 0.0
        self.polls = False
        self.was_suspended = False

    @property
    def is_running(self) -> bool:
        """Whether the script has been launched, and not stopped since."""
        return self._guardian is not None

    @property
    def _folder(self) -> UntrustedFolder:
        """The exchange folder of the current launch."""
        assert self._exchange is not None
        return self._exchange

    @contextlib.contextmanager
    def request(
        self,
        header: Mapping[str, Any],
        tensors: Mapping[str, Array],
        state: Path | None,
        *,
        share_step: ShareStep | None = None,
    ) -> Iterator[Answer]:
        """Send a task and yield its answer. If that or the block fails, the script is stopped.

        Args:
            header, tensors: the task. If some tensors are not the model's, ``header["names"]`` lists those that are.
            state: the committed state, of which the script gets a copy.
            share_step: takes the sums that the script hands over before it answers, if the sites share their noise.

        Raises:
            ProgramFailed: the script exited or timed out, or the block raised :class:`Fault`.
        """
        try:
            self._run_task(header, tensors, state, share_step)
            with self._open_answer(self._find_max_bytes(header["kind"], tensors)) as answer:
                yield answer
            self._warn_of_unlisted_models()
            self._clean_up(header["kind"])
        except Fault as fault:
            summary = self._read_failure() or fault.summary
            detail = "; ".join([fault.detail, *self._explain_unlisted_models()])
            self.stop()
            raise self._report(summary, detail, header["kind"]) from None
        except BaseException:
            self.stop()
            raise

    def finish(self, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None) -> Ending:
        """Send the task that brings the final model, and wait for the script to end. The arguments are as for a request."""
        ending = Ending.NOT_RUNNING
        was_taken = False
        try:
            if self._guardian is not None:
                self._post(header, tensors, state)
                ending, was_taken = self._wait_for_end()

            # A script that has trained but is no longer in its loop, as with lifetime = "round", is launched once more.
            has_taken_part = state is not None or self.was_suspended
            if not was_taken and has_taken_part and self.declares_model and ending != Ending.TIMED_OUT:
                self._launch()
                self._post(header, tensors, state)
                self._wait(was_running=False, suffix="taken")
                ending, _ = self._wait_for_end()
        except Fault as fault:
            self.log(f"the program {self._name!r} {fault.summary}: {fault.detail}")
            ending = Ending.FAILED
        finally:
            self.stop()

        return ending

    def _wait_for_end(self) -> tuple[Ending, bool]:
        """Let the script run the code after its loop. Return how it ended, and whether it took the latest task."""
        assert self._guardian is not None
        self._folder.remove(guardian.BUSY)
        self.signal_stop()
        status = self._guardian.wait()
        was_taken = self._folder.has(self._get_name("taken"))

        endings = {0: Ending.FINISHED, guardian.STATUS_TIMED_OUT: Ending.TIMED_OUT}
        ending = endings.get(status, Ending.FAILED)

        self.log(f"the script ended with exit status {status}")
        if ending == Ending.FAILED and self._has_completed() and self._was_aborted(status):
            self.log("its code had run to its end, and only Python's shutdown was aborted, so it counts as finished")
            ending = Ending.FINISHED

        self.stop()
        return ending, was_taken

    def _has_completed(self) -> bool:
        """Return whether the code of every rank has run to its end, as :mod:`hansa.client.completion` records it."""
        try:
            return self._folder.has(exchange.COMPLETED) and not self._folder.has_prefix(exchange.RUNNING_PREFIX)
        except OSError:
            return False

    def _was_aborted(self, status: int) -> bool:
        """Return whether an abort caused this status, and not, for example, a later command of a shell script."""
        # torchrun exits with 1 however a rank has failed, and names the signal only in the last lines of its report.
        is_named = any(_TORCHRUN_ABORT in line for line in read_last_output(self._site.log, _LOG_TAIL_BYTES))
        return status in _ABORT_STATUSES or is_named

    def run_to_end(self) -> None:
        """Launch a program that takes no task, and wait until it has ended. Its log says how."""
        try:
            self._launch()
            assert self._guardian is not None
            self.log(f"exit status {self._guardian.wait()}")
        except Fault as fault:
            self.log(f"the program {self._name!r} {fault.summary}: {fault.detail}")
        finally:
            self.stop()

    def signal_stop(self) -> None:
        """Ask the script to end, without waiting."""
        if self._guardian is None:
            return

        if WINDOWS:
            assert self._guardian.stdin is not None
            self._guardian.stdin.close()
        else:
            self._guardian.terminate()

    def suspend(self, model: Mapping[str, Array] = {}) -> None:
        """End an idle script without the code after its loop. Its next task launches it again, from its committed state.

        Args:
            model: the current global model, with which a script that is waiting in ``send`` finishes its loop's body.
        """
        self.log("suspending the script until its next task, to make room for that of another client")
        with contextlib.suppress(OSError):
            self._folder.publish(exchange.SUSPEND, *exchange.encode_message({"names": list(model)}, model))
        self._task_bell.ring()
        self.stop()
        self.was_suspended = True

    def stop(self) -> None:
        """End the script and all its descendants. An idle script may first run the code after its loop."""
        self.signal_stop()
        process = self._guardian
        self._guardian = None
        self.last_round = 0.0
        if process is not None:
            guardian_was_killed = process.wait() < 0
            if guardian_was_killed:
                guardian.kill_marked(exchange.FOLDER_VARIABLE, str(self._folder.path))

        self._task_bell.close()
        self._answer_bell.close()
        if self._exchange is not None:
            self._exchange.delete()
            self._exchange = None

    def _find_max_bytes(self, kind: str, tensors: Mapping[str, Array]) -> float:
        """Return the limit on the size of the answer to a task, which also applies to the state."""
        if self._program.max_size:
            return self._program.max_size
        if kind == "initialize":  # only the user's own machine asks for a model, whose size it cannot know
            return math.inf
        return _BASE_MAX_BYTES + _MAX_BYTES_PER_TASK_BYTE * sum(tensor.nbytes for tensor in tensors.values())

    @contextlib.contextmanager
    def _open_answer(self, max_bytes: float) -> Iterator[Answer]:
        """Yield the answer to the latest task, and turn what a malformed one makes the block raise into a fault."""
        try:
            stream = self._folder.open(self._get_name("answer"), max_bytes)
        except OSError as error:
            raise Fault("sent an invalid answer", _explain(error)) from None

        with stream:
            try:
                file = TensorFile(stream, max_bytes)
                yield Answer(exchange.read_header(file), file, self._folder, self._get_name("state"), max_bytes)
            except _MALFORMED as error:
                raise Fault("sent an invalid answer", f"{type(error).__name__}: {error}") from None

    def _run_task(
        self, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None, share_step: ShareStep | None
    ) -> None:
        """Post the task until it is answered. Without a retry, one killed process could cost a small cohort its quorum."""
        retries = self._program.retries
        while True:
            was_running = self._guardian is not None
            if not was_running:
                self._launch()

            self._post(header, tensors, state)
            relay = None
            if share_step is not None:
                relay = StepRelay(self._folder, self._number, share_step, self._find_max_bytes("train", tensors))

            status = self._wait(was_running, relay=relay)
            if status is None:
                if relay is not None:
                    relay.clean_up()
                return

            # A script may end between two tasks, which does not count as a failure of this one.
            ended_between_tasks = was_running and not self._folder.has(self._get_name("taken"))
            if not ended_between_tasks:
                if not retries:
                    raise Fault("ended before it answered", f"exit status {status}")
                retries -= 1
                self.log(f"exit status {status}; retrying the task")

            self.stop()

    def _launch(self) -> None:
        """Create a new exchange folder, and start the script in it under a guardian."""
        program = self._program
        job = f"{LAUNCH_PREFIX}{secrets.token_hex(6)}"
        path = Path(program.exchange or self._site.run.exchange or self._site.folder).resolve() / job
        self._number = 0
        self._oldest_kept = 1

        builtins = {"party": self._site.name, "python": sys.executable, "exchange": path, "job": job}
        values = {"output": path / exchange.OUTPUT, **self._options, **builtins}
        try:
            make_private_folder(self._site.folder)
            path.mkdir(mode=0o700, parents=True)
            self._exchange = open_exchange_folder(path)
            if self._site.run.checkpoints:
                self._model_cache = make_cache_view(self._site.run.checkpoints)
            if self._bundle is not None:
                # Only the plan's own arguments may quote the plan.
                plan_values = {ROUNDS: self._site.rounds, **values}
                args = tuple(substitute(argument, plan_values, unescape=True) for argument in self._bundle.args)
                values["entry"] = replace(self._bundle, args=args).install(path, self._describe_site())
                self.log(f"verified the code bundle {self._bundle.digest}")
            (path / exchange.OUTPUT).mkdir(exist_ok=True)
        except (OSError, ConfigError) as error:
            raise Fault("cannot be launched", str(error)) from None

        command = [substitute(argument, values) for argument in program.command]
        spec: dict[str, Any] = {
            "command": self._confine(command),
            "cancel": [substitute(argument, values) for argument in program.cancel],
            "environment": self._build_environment(values),
            "folder": program.folder or None,
            "exchange": str(path),
            "descriptor": self._folder.descriptor,
            "parent": os.getpid(),
            "heartbeat": exchange.HEARTBEAT,
            "stop": exchange.STOP,
            "finish_timeout": program.finish_timeout,
            "output": exchange.OUTPUT,
            "kept_output": str(self._site.output.absolute()),
            "max_output": program.max_size or _BASE_MAX_BYTES,
        }
        self.log(f"launching {job}: {' '.join(spec['command'])}")

        try:
            self._folder.publish(exchange.HEARTBEAT)
            self._folder.publish(exchange.SITE, json.dumps(self._describe_site()).encode())
            self._task_bell.create(path / exchange.TASK_BELL)
            self._answer_bell.create(path / exchange.ANSWER_BELL)
            self._copy_client()
            self._start_guardian(spec)
        except OSError as error:
            raise Fault("cannot be launched", str(error)) from None

    def _confine(self, command: list[str]) -> list[str]:
        """Return the command line within the program's sandbox, if it has one."""
        sandbox = Sandbox() if self._site.run.rehearses_sandbox else self._program.sandbox
        if sandbox is None:
            return command

        # Only the owner writes a dataset's options, so every absolute path among them belongs to that dataset.
        data = [
            Path(value) for value in self._options.values() if isinstance(value, str | Path) and os.path.isabs(value)
        ]
        if self._model_cache is not None:
            data.append(self._model_cache)

        run = self._site.run
        writable = [folder for folder in (self._folder.path, run.driver_folder) if folder is not None]
        home = None if run.exchange is None else run.exchange.parent
        return sandbox.confine(command, data=data, writable=writable, home=home)

    def _copy_client(self) -> None:
        """Copy ``hansa.client`` into the exchange folder, so that the script's environment does not need Hansa."""
        copy_client(self._folder.path / "lib")
        if self._program.nvflare:
            source = "from hansa.client.nvflare_imports import install\n\ninstall()\n"
            (self._folder.path / "lib" / "nvflare.py").write_text(source, encoding="utf-8")

    def _start_guardian(self, spec: Mapping[str, Any]) -> None:
        """Start the guardian with its output in the party's log, and tell it what to run."""
        isolation = ["-P"] if WINDOWS else ["-I", "-S"]  # on Windows it needs installed packages
        with open(self._site.log, "ab", opener=open_private) as log:
            self._guardian = subprocess.Popen(  # noqa: S603
                [sys.executable, *isolation, "-B", guardian.__file__],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                pass_fds=() if WINDOWS else (self._folder.descriptor,),
                start_new_session=True,
                creationflags=OWN_CONSOLE,
            )

        assert self._guardian.stdin is not None
        self._guardian.stdin.write(json.dumps(spec).encode() + b"\n")
        if WINDOWS:  # closing the pipe is the signal to stop
            self._guardian.stdin.flush()
        else:
            self._guardian.stdin.close()

    def _build_environment(self, values: Mapping[str, Any]) -> dict[str, str]:
        """Return the script's environment variables; ``values`` fill the placeholders in the configured ones."""
        # On a node, this is a worker's environment, which holds only the variables of an allowlist.
        # If Hansa itself runs as a rank of some job, the script must not take that rank for its own.
        environment = {name: value for name, value in os.environ.items() if name not in RANK_VARIABLES}

        # As if Hansa's environment were activated, which it is not under systemd.
        environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), environment.get("PATH", os.defpath)])
        environment["PYTHONUNBUFFERED"] = "1"
        if WINDOWS:  # the log is read as UTF-8
            environment["PYTHONIOENCODING"] = "utf-8"
        environment |= {name: substitute(value, values) for name, value in self._program.environment.items()}

        python_path = [str(self._folder.path / "lib")]
        if environment.get("PYTHONPATH"):
            python_path.append(environment["PYTHONPATH"])
        environment["PYTHONPATH"] = os.pathsep.join(python_path)

        return environment | self._describe_site()

    def _describe_site(self) -> dict[str, str]:
        """Return the environment variables that tell the script its data, models, party, run and exchange folder."""
        variables = dict(self._variables)
        if "path" in self._options:
            variables["HANSA_DATA"] = str(self._options["path"])

        if self._model_cache is not None:
            # Online, a library would replace a pinned model by its latest revision. Some prefer a variable of their own.
            variables["HF_HUB_OFFLINE"] = "1"
            variables["USE_HUB_KERNELS"] = os.environ.get("USE_HUB_KERNELS", "NO")
            overriding = [name for name in ("TRANSFORMERS_CACHE", "SENTENCE_TRANSFORMERS_HOME") if name in os.environ]
            variables |= dict.fromkeys(["HF_HUB_CACHE", *overriding], str(self._model_cache))

        variables["HANSA_OUTPUT"] = str(self._folder.path / exchange.OUTPUT)
        variables["HANSA_PARTY"] = self._site.name
        variables["HANSA_RUN"] = self._site.run.id
        variables[exchange.FOLDER_VARIABLE] = str(self._folder.path)
        return variables

    def _post(self, header: Mapping[str, Any], tensors: Mapping[str, Array], state: Path | None) -> None:
        """Write the next task and a copy of the state to the exchange folder."""
        self._number += 1
        self.log(f"{header['kind']}, round {header['round']}")

        try:
            task = exchange.encode_message({"names": list(tensors), **header}, tensors)
            self._folder.publish(guardian.BUSY)
            self._folder.copy_in(self._get_name("state"), state)
            self._publish_task(task)
            if self._program.lifetime == "round":
                self._folder.publish(exchange.STOP)
        except (OSError, TypeError) as error:
            raise Fault("cannot be sent its task", str(error)) from None

        self._task_bell.ring()

    def _publish_task(self, parts: list[Any]) -> None:
        """Publish the latest task, in the spare file if possible: overwriting a large file costs less than filling a new one."""
        try:
            self._folder.overwrite(_SPARE, *parts)
            self._folder.rename(_SPARE, self._get_name("task"))
        except OSError:  # there is none yet, or the script has put something else in its place
            self._folder.publish(self._get_name("task"), *parts)

    def _wait(self, was_running: bool, suffix: str = "answer", *, relay: StepRelay | None = None) -> int | None:
        """Wait for this file of the latest task and return None; or return the exit status if the script ends first.

        With a ``relay``, the script's steps are served meanwhile, and the timeout applies to each of them.
        """
        assert self._guardian is not None
        timeout = self._program.timeout or self._site.run.deadline

        # Until a new script takes its first task, the start timeout applies instead.
        has_started = was_running
        since = time.monotonic()
        while True:
            status = self._guardian.poll()  # read first: a script may answer and exit at once
            if self._folder.has(self._get_name(suffix)):
                return None
            if status is not None:
                return status

            if relay is not None and relay.has_sum():
                self._relay_step(relay)
                has_started = True
                since = time.monotonic()

            if not has_started and self._folder.has(self._get_name("taken")):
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

            self._answer_bell.wait(exchange.POLL_INTERVAL)

    def _relay_step(self, relay: StepRelay) -> None:
        try:
            gradients, examples = relay.read_sum()
        except (OSError, *_MALFORMED) as error:
            raise Fault("sent an invalid sum of gradients", f"{type(error).__name__}: {error}") from None

        try:
            relay.share(gradients, examples)
        except OSError as error:
            raise Fault("cannot be sent the result of its step", str(error)) from None

        self._task_bell.ring()

    def _clean_up(self, kind: str) -> None:
        """Clean up after an answered task of this kind."""
        self._folder.remove(guardian.BUSY)
        if self._program.lifetime == "round":
            self.stop()
            return

        if kind != "train":  # the script writes its next update over the last one
            self._folder.remove(self._get_name("answer"))

        # Both sides have opened the pipes by now, so their names are no longer needed.
        if self._number == 1:
            self._folder.remove(exchange.TASK_BELL)
            self._folder.remove(exchange.ANSWER_BELL)

        # A slow rank may still read earlier tasks, until training has synchronized the ranks.
        if kind == "train":
            # A network file system may show another machine the old content of an overwritten file.
            if not self._program.exchange:
                with contextlib.suppress(OSError):
                    self._folder.rename(f"{self._number - 1}.task", _SPARE)

            for number in range(self._oldest_kept, self._number):
                for suffix in ("task", "taken", "state", "answer"):
                    self._folder.remove(f"{number}.{suffix}")
            self._oldest_kept = self._number

    def _get_name(self, suffix: str) -> str:
        """Return the name of one of the latest task's files: ``task``, ``state``, ``taken`` or ``answer``."""
        return f"{self._number}.{suffix}"

    def log(self, line: str) -> None:
        """Add a line to the party's log."""
        make_private_folder(self._site.log.parent)
        with open(self._site.log, "a", encoding="utf-8", errors="replace", opener=open_private) as log:
            log.write(f"hansa: {time.strftime('%Y-%m-%d %H:%M:%S')} {line}\n")

    def _read_failure(self) -> str:
        """Return the class and the line of the exception that the current launch of a bundle has raised, if any."""
        if self._bundle is None or self._exchange is None:
            return ""
        return self._bundle.read_failure(self._exchange)

    def _explain_unlisted_models(self) -> list[str]:
        """Return a sentence for each model outside the plan's checkpoints that the current launch has asked for."""
        if self._bundle is None or self._exchange is None:
            return []
        return explain_unlisted(read_requested(self._exchange), self._site.run.checkpoints)

    def _warn_of_unlisted_models(self) -> None:
        """Warn a simulation's user of the models that this code would not find on a node."""
        if self._site.run.is_simulated and self._bundle is not None and self._bundle.runs_on_nodes:
            warn_once(self._bundle.digest, self._explain_unlisted_models())

    def _report(self, what: str, detail: str, kind: str) -> ProgramFailed:
        """Log a fault, and return the error to raise. Only a simulation's error has the detail and the script's output."""
        summary = f"the program {self._name!r} {what}"
        self.log(f"{summary}: {detail}")

        path = self._site.log
        if not self._site.run.is_simulated:
            path_in_home = Path(*path.parts[-3:])
            command = f"hansa release {self._site.run.id[:6]} --log"
            remedy = (
                f"its owner can read {path_in_home} in the node's home, and send it to the submitter with: {command}"
            )
            return ProgramFailed(summary, remedy=remedy)

        quote = quote_failure(read_last_output(path, _SEARCHED_LOG_BYTES))
        last_output = f"; its last output: {quote}" if quote else ""

        if self._site.run.keeps_logs:
            remedy = f"see {path}"
        elif kind == "initialize":
            remedy = "it was started to build the initial model, before the run has a log"
        else:
            remedy = "a run with a folder keeps the whole log"
        if self._site.run.rehearses_sandbox and may_be_confinement(quote):
            remedy += f". {_REHEARSAL_NOTE}"
        error = ProgramFailed(f"{summary} ({detail}){last_output}", remedy=remedy)
        error.add_note("\n".join(read_last_output(path, _LOG_TAIL_BYTES)))
        return error


def copy_client(target: Path) -> None:
    """Copy ``hansa.client`` into a folder for the ``PYTHONPATH`` of another process."""
    # A namespace package, so that a complete Hansa in the script's environment stays importable.
    client = target / "hansa" / "client"
    shutil.copytree(Path(exchange.__file__).parent, client, ignore=shutil.ignore_patterns("__pycache__"))
    for folder in [client, *filter(Path.is_dir, client.rglob("*"))]:
        folder.chmod(0o755)  # the source may be read-only, and the copy must be removable

    # The client shares these modules with the core.
    shutil.copy(noise.__file__, client.parent)
    shutil.copy(start_method.__file__, client.parent)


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


def _explain(error: OSError) -> str:
    """Return why an entry of the exchange folder was not read, with the remedy."""
    if isinstance(error, SizeLimitError):
        return f"{error}; to allow more, set max_size in the program's or launcher's table"
    if isinstance(error, UnsafeEntryError):
        return f"{error}; the script must write ordinary files"
    return str(error)
