"""The doctor names the AppArmor profile where it would help, and nowhere else."""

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
