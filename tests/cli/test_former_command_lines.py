"""Command lines of earlier releases keep their meaning: renamed commands and flags, and flat ``audit`` and ``model`` lines."""

from __future__ import annotations

import functools
import inspect
import re
import shlex
from importlib import import_module
from pathlib import Path

import pytest
import typer
from typer.main import get_command

from docs.tools.former_names import render_former_names
from hansa._compat.command_line import RENAMED_COMMANDS, RENAMED_FLAGS, REPLACED_COMMANDS
from hansa.cli.app import PANELS, application, main
from hansa.deployment import client
from hansa.deployment.audit_log.writer import AuditLog

ROOT = Path(__file__).parents[2]
FORMER_COMMANDS = [*RENAMED_COMMANDS, *REPLACED_COMMANDS]
EQUIVALENT_LINES = {
    "refuse R --reason why --home H --json": "reject R --reason why --home H --json",
    "definitions revoke D --data N --home H": "approvals revoke D --data N --home H",
    "forget R --home H --json": "delete R --home H --json",
    "forget R --party ''": "delete R",
    "forget R --party P --out O --epochs 2 --home H --json": "unlearn R P --out O --epochs 2 --json",
    "logs R --quarantine --home H --json": "quarantine list R --home H --json",
    "resume --party P R --home H --json": "quarantine release R P --home H --json",
    "resume R --party '' --home H": "resume R --home H",
    "report R --budget 9 --floor 1 --cap 4 --json": "payouts R --budget 9 --floor 1 --cap 4 --json",
    "report R --budget 0": "payouts R --budget 0",
    "report R --floor 0 --picture F": "report R --plot F",
    "model mark M --key K --out O --json": "watermark embed M --key K --out O --json",
    "model --shape 4 teach R --key K --out O --json": "watermark embed R --trigger-set --shape 4 --key K --out O --json",
    "model ask K --out O --shape 4 --classes 3": "watermark make-triggers K --out O --shape 4 --classes 3",
    "model questions K --out O": "watermark export-triggers K --out O",
    "model check M --key K --json": "watermark detect M --key K --json",
    "audit check F --ethereum U --home H": "audit verify-proof F --ethereum U --home H",
    "audit hub": "audit head --hub",
    "audit --head 3:ab hub --home H --json": "audit head --home H --hub --compare 3:ab --json",
    "audit mechanism P --json": "privacy-audit mechanism P --json",
    "audit run P": "privacy-audit canaries P",
    "audit neighbours P N --runs 30": "privacy-audit end-to-end P N --runs 30",
    "audit --home H leak P --out O": "privacy-audit gradient-inversion P --out O",
    "audit imprint P --out O": "privacy-audit imprint P --out O",
    "audit membership P": "privacy-audit membership P",
    "audit property P": "privacy-audit property P",
    "audit vertical P": "privacy-audit vertical P",
    "audit attacks P --json": "robustness-audit P --json",
}


def load(name):
    root = get_command(application())
    return root.get_command(root.context_class(root), name)


@pytest.fixture
def parse(monkeypatch):
    """Return a function that runs a line, and returns the standard command that it reaches with its set arguments."""
    calls = []

    def intercept(name, function):
        @functools.wraps(function)
        def record(*args, **kwargs):
            bound = inspect.signature(function).bind(*args, **kwargs)
            bound.apply_defaults()
            calls.append((name, bound.arguments))

        monkeypatch.setattr(inspect.getmodule(function), function.__name__, record)
        return record

    for panel in PANELS.values():
        for name, entry in panel.items():
            module, _, attribute = entry.location.rpartition(".")
            target = getattr(import_module(f"hansa.cli.{module}"), attribute)
            if isinstance(target, typer.Typer):
                for info in target.registered_commands:
                    monkeypatch.setattr(info, "callback", intercept(info.name, info.callback))
            else:
                intercept(name, target)

    def run_line(line):
        application()(shlex.split(line), standalone_mode=False)
        ((name, arguments),) = calls
        calls.clear()
        return name, {
            key: value if isinstance(value, list) else str(value) for key, value in arguments.items() if value
        }

    return run_line


def run(capfd, *args):
    with pytest.raises(SystemExit) as stopped:
        main(args)
    return stopped.value.code or 0, "".join(capfd.readouterr())


@pytest.mark.slow(except_for=["audit run P-privacy-audit canaries P"])
@pytest.mark.parametrize(("former", "standard"), EQUIVALENT_LINES.items())
def test_former_line_calls_the_standard_command_with_the_same_arguments(former, standard, parse):
    assert parse(former) == parse(standard)


@pytest.mark.slow(except_for=["model questions"])
@pytest.mark.parametrize("command", FORMER_COMMANDS)
def test_former_command_is_tested_documented_and_hidden(command, capfd):
    *group, name = command.split()
    assert any(set(command.split()) <= set(line.split()) for line in EQUIVALENT_LINES)
    guide = (ROOT / "docs/reference/upgrading.md").read_text(encoding="utf-8")
    assert f"| `hansa {command}" in guide or f"| `hansa` | `{command}` |" in render_former_names()
    assert f"\n  {name} " not in run(capfd, "help", "--all", *group)[1]
    assert f"'{name}'" not in run(capfd, *group, f"{name}x")[1]  # among the suggestions

    code, output = run(capfd, *group, name, "--help")
    assert code == 0 and "former name" in " ".join(output.split())


@pytest.mark.parametrize(("command", "flag"), [("resume", "--party"), ("logs", "--quarantine"), ("report", "--budget")])
def test_option_that_became_a_command_is_hidden(command, flag, capfd):
    code, output = run(capfd, command, "--help")
    assert code == 0 and flag not in output


def test_source_and_documents_advise_no_former_line():
    former_options = ["resume [^`'\n]*--party", "logs [^`'\n]*--quarantine", "report [^`'\n]*--budget"]
    former_line = re.compile(rf"hansa ({'|'.join([*FORMER_COMMANDS, *former_options])})\b")
    paths = [ROOT / "README.md"]
    for folder in ("src", "docs", "examples", "packaging"):
        paths += [path for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".md", ".toml", ".yml")]

    checked = [path for path in paths if "_compat" not in path.parts and path.name != "upgrading.md"]
    assert [path for path in checked if former_line.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.slow(except_for=["audit -- export --copy-export-params6"])
@pytest.mark.parametrize(
    ("line", "subcommand", "params"),
    [
        ("audit", "summary", {}),
        ("audit --json --home H", "summary", {"home": "H", "json": "True"}),
        ("audit --home H verify", "verify", {"home": "H"}),
        ("audit --home verify head", "head", {"home": "verify"}),
        ("audit --head=3:ab verify --home A --home B", "verify", {"head": "3:ab", "home": "B"}),
        ("audit export --json copy/", "export", {"folder": "copy/", "json": "True"}),
        ("audit -- export --copy", "export", {"folder": "--copy"}),
        ("audit verify --head --json", "verify", {"head": "--json"}),
        ("audit head '' --log X --log '' --listen= --key ''", "head", {}),
        ("audit --head 3:ab", "summary", {}),
        ("audit prove 2 --head 3:ab --log L", "prove", {"record": "2", "log": "L"}),
        ("audit check F --ethereum U --log L --key K", "verify-proof", {"file": "F", "ethereum": "U"}),
        ("audit --home H --listen A leak P --key K --out O", "gradient-inversion", {"file": "P", "out": "O"}),
        ("audit witness W --key K --listen A --json --out O", "witness", {"folder": "W", "key": "K", "listen": "A"}),
        ("model --json key K", "key", {"file": "K", "json": "True"}),
        ("model --to a encrypt --key K M --to=b --out O", "encrypt", {"model": "M", "key": "K", "to": ["a", "b"], "out": "O"}),
        ("model --from A verify F", "verify", {"file": "F", "signer": "A"}),
    ],
)  # fmt: skip
def test_flat_line_selects_subcommand(line, subcommand, params, parse):
    assert parse(line) == (subcommand, params)


@pytest.mark.slow(except_for=["audit mechanism P --out O---out"])
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("audit check F --log L --key K", "--log"),  # ignoring these would verify against another key
        ("audit summary --out O", "--out"),
        ("audit mechanism P --out O", "--out"),
        ("audit --home H verify --bogus", "--bogus"),
        ("audit --bogus", "--bogus"),
        ("audit verify --head", "requires an argument"),
        ("audit verify --json=1", "does not take a value"),
        ("audit head extra", "extra"),
        ("audit verfy", "did you mean 'verify'?"),
        ("model key K --home H", "--home"),
        ("model --json", "Usage: hansa model"),
        ("model mark M --key K --out O --shape 4", "--shape"),
        ("model teach R --key K --out O", "--shape"),
        ("forget R --out O", "hansa unlearn"),
        ("report R --floor 5", "require --budget"),
        ("audit head --head 3:ab --hub", "--head"),  # ignoring it would skip the check for a split view
        ("audit head --compare 3:ab", "requires --hub"),
        ("audit verify-proof F --head 3:ab", "--head"),
    ],
)
def test_invalid_line_is_rejected(line, message, capfd):
    code, output = run(capfd, *line.split())
    assert code == 2 and message in output


def test_options_before_the_action_give_the_same_output(tmp_path: Path, capfd):
    with AuditLog(tmp_path / "audit.log", lambda: 0.0, durable=False) as log:
        log.append("admitted")
        head = str(log.head)
    assert run(capfd, "audit", "--home", str(tmp_path), "head") == (0, f"{head}\n")
    assert run(capfd, "audit", "--json", "--home", str(tmp_path)) == (0, "[]\n")


@pytest.mark.parametrize("line", ["audit verify -h", "audit --home H verify --help", "model --json mark M --help"])
def test_help_describes_the_subcommand(line, capfd):
    group, subcommand = (word for word in line.split() if word.isalpha() and word.islower())
    code, output = run(capfd, *line.split())
    assert code == 0 and output.startswith(f"Usage: hansa {group} {subcommand} ")


@pytest.mark.parametrize("group", ["audit", "model"])
def test_group_help_lists_subcommands_and_hides_the_flat_form(group, capfd):
    code, output = run(capfd, group, "--help")
    assert code == 0 and "--key" not in output and "--home" not in output
    assert all(f"\n  {name} " in output for name, command in load(group).commands.items() if not command.hidden)


@pytest.mark.parametrize(
    ("command", "flag", "former"),
    [(command, *spellings) for command, flags in RENAMED_FLAGS.items() for spellings in flags.items()],
)
def test_former_flag_sets_the_same_parameter_and_is_hidden(command, flag, former, parse, capfd):
    _, params = parse(f"{command} X {former} 7")
    assert params == parse(f"{command} X {flag} 7")[1] != parse(f"{command} X")[1]
    _, output = run(capfd, command, "--help")
    assert flag in output and former not in output


@pytest.mark.parametrize("flags", ["--min-parties 2 --timeout 9", "--least 2 --within 9"])
def test_submit_flags_override_the_deployment_table(flags, tmp_path, monkeypatch, capfd):
    plan, requests = tmp_path / "plan.toml", []
    plan.write_text(
        Path(__file__).with_name("good.toml").read_text() + "\n[deployment]\nmin_parties = 3\nwithin = 5.0\n"
    )
    monkeypatch.setattr(client, "credentials_at", lambda _: None)
    monkeypatch.setattr(client, "submit", lambda _, request, files: requests.append(request) or "0" * 16)
    code, output = run(capfd, "submit", str(plan), "--no-check", *flags.split())
    assert code == 0, output
    assert [(request.least, request.seconds) for request in requests] == [(2, 9.0)]
