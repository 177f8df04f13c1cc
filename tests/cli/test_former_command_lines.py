"""Command lines of releases 0.1.0 and 0.2.0 keep their meaning: flat ``audit`` and ``model`` lines, and renamed flags."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from typer.main import get_command

from hansa._compat.command_line import RENAMED_FLAGS
from hansa.cli.app import application, main
from hansa.deployment import client
from hansa.deployment.audit_log.writer import AuditLog


def load(name):
    root = get_command(application())
    return root.get_command(root.context_class(root), name)


def parse(line):
    """Return the subcommand that a line selects, and the parameters that it sets."""
    name, *args = shlex.split(line)
    command = load(name)
    if name in ("audit", "model"):
        calls = []
        for subcommand in command.commands.values():
            subcommand.callback = lambda _name=subcommand.name, **params: calls.append((_name, params))
        command.main(args, standalone_mode=False)
        ((name, params),) = calls
    else:
        params = command.make_context(name, args).params
    return name, {key: list(v) if isinstance(v, tuple | list) else str(v) for key, v in params.items() if v}


def run(capfd, *args):
    with pytest.raises(SystemExit) as stopped:
        main(args)
    return stopped.value.code or 0, "".join(capfd.readouterr())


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
        ("audit check F --ethereum U --log L --key K", "check", {"file": "F", "ethereum": "U"}),
        ("audit --home H --listen A leak P --key K --out O", "leak", {"file": "P", "out": "O"}),
        ("audit witness W --key K --listen A --json --out O", "witness", {"folder": "W", "key": "K", "listen": "A"}),
        ("model --json key K", "key", {"file": "K", "json": "True"}),
        ("model --to a encrypt --key K M --to=b --out O", "encrypt", {"model": "M", "key": "K", "to": ["a", "b"], "out": "O"}),
        ("model --from A verify F", "verify", {"file": "F", "signer": "A"}),
    ],
)  # fmt: skip
def test_flat_line_selects_subcommand(line, subcommand, params):
    assert parse(line) == (subcommand, params)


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
    ],
)
def test_invalid_flat_line_is_still_rejected(line, message, capfd):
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
    assert all(f"\n  {name} " in output for name in load(group).commands)


@pytest.mark.parametrize(
    ("command", "flag", "former"),
    [(command, *spellings) for command, flags in RENAMED_FLAGS.items() for spellings in flags.items()],
)
def test_former_flag_sets_the_same_parameter_and_is_hidden(command, flag, former, capfd):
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
