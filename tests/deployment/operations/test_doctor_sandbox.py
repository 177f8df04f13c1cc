"""The doctor gives the remedy for a missing sandbox, and names the AppArmor profile only where it would help."""

import pytest

from hansa.config.programs import Program
from hansa.config.sandbox import Sandbox
from hansa.deployment.bundles import settings
from hansa.deployment.operations.doctor import sandbox

LOOPBACK = "bwrap: loopback: Failed RTM_NEWADDR: Operation not permitted"
COMMAND = ("python", "{entry}")


@pytest.mark.parametrize(
    ("problem", "restriction", "launcher", "is_advised"),
    [
        (LOOPBACK, None, None, True),
        ("bwrap: setting up uid map: Permission denied", None, None, True),
        ("bubblewrap is not installed", "1", None, True),
        (LOOPBACK, "1", Program(COMMAND, sandbox=Sandbox()), True),
        (LOOPBACK, "1", Program(COMMAND), False),
        (LOOPBACK, "0", None, False),
        ("bubblewrap is not installed", None, None, False),
        ("", "1", None, False),
    ],
)
def test_profile_is_advised(tmp_path, monkeypatch, problem, restriction, launcher, is_advised):
    if restriction is not None:
        (tmp_path / "restriction").write_text(f"{restriction}\n")
    monkeypatch.setattr(sandbox, "_APPARMOR_RESTRICTION", tmp_path / "restriction")
    for module in (sandbox, settings):
        monkeypatch.setattr(module, "find_sandbox_problem", lambda: problem)

    findings = sandbox.check_launcher(settings.BundleSettings(enabled=True, launcher=launcher))
    assert any("bwrap.apparmor" in finding.text for finding in findings) == is_advised


@pytest.mark.parametrize(
    ("problem", "remedy"),
    [
        ("bubblewrap is not installed", "sudo apt install bubblewrap"),
        ("bubblewrap does not start: No permissions to create new namespace", "seccomp=unconfined"),
        ("bubblewrap needs Linux", "launcher = "),
    ],
)
def test_missing_sandbox_has_a_remedy(monkeypatch, problem, remedy):
    for module in (sandbox, settings):
        monkeypatch.setattr(module, "find_sandbox_problem", lambda: problem)

    findings = list(sandbox.check_launcher(settings.BundleSettings(enabled=True)))

    assert {finding.verdict for finding in findings} == {"warning"}
    assert any(remedy in finding.text for finding in findings)
