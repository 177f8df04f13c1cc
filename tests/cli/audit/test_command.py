"""The group ``hansa audit`` finds its subcommand."""

import pytest

from hansa.cli.app import main
from hansa.deployment.audit_log.writer import AuditLog


def run(capfd, *args):
    with pytest.raises(SystemExit) as stopped:
        main(args)
    return stopped.value.code or 0, "".join(capfd.readouterr())


def test_without_a_subcommand_it_prints_the_summary(tmp_path, monkeypatch, capfd):
    with AuditLog(tmp_path / "audit.log", lambda: 0.0, durable=False) as log:
        log.append("admitted")
    assert run(capfd, "audit", "--json", "--home", str(tmp_path)) == (0, "[]\n")

    monkeypatch.setenv("HANSA_HOME", str(tmp_path))
    code, output = run(capfd, "audit")
    assert (code, output) == run(capfd, "audit", "summary") and code == 0


@pytest.mark.parametrize(
    ("line", "usage"), [("audit --help", "hansa audit [OPTIONS] COMMAND"), ("audit verify -h", "hansa audit verify ")]
)
def test_help_describes_the_group_or_the_subcommand(line, usage, capfd):
    code, output = run(capfd, *line.split())
    assert code == 0 and output.startswith(f"Usage: {usage}")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("audit --bogus", "--bogus"),
        ("audit verfy", "did you mean 'verify'?"),
        ("audit head --head 3:ab --hub", "--head"),  # ignoring it would skip the check for a split view
        ("audit head --compare 3:ab", "requires --hub"),
    ],
)
def test_invalid_line_is_rejected(line, message, capfd):
    code, output = run(capfd, *line.split())
    assert code == 2 and message in output
