"""Workers' memory cgroups are created below the process's own cgroup, and only where they can take effect."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from hansa.deployment.operations import doctor
from hansa.deployment.process import cgroups
from hansa.deployment.process.cgroups import MemoryGroups
from hansa.deployment.process.logs import Log, write_logs


def fake_cgroupfs(
    folder: Path, controllers: str = "cpu memory pids", processes: str = "", own: str = "0::/hansa\n"
) -> tuple[Path, Path]:
    """Create a fake cgroup hierarchy from regular files."""
    group = folder / "hansa"
    group.mkdir()
    (group / "cgroup.controllers").write_text(f"{controllers}\n")
    (group / "cgroup.procs").write_text(f"{processes or os.getpid()}\n")
    (folder / "own").write_text(own)
    return folder, folder / "own"


def test_worker_cgroup_is_created_and_removed(tmp_path: Path) -> None:
    groups = MemoryGroups.create(*fake_cgroupfs(tmp_path, own="5:memory:/old\n0::/hansa\n"))
    assert groups is not None
    assert (tmp_path / "hansa/owner/cgroup.procs").read_text() == str(os.getpid())
    assert (tmp_path / "hansa/cgroup.subtree_control").read_text() == "+memory"
    assert groups.limit(77, 10**9)
    group = tmp_path / "hansa/worker-77"
    assert (group / "memory.max").read_text() == "1000000000" and (group / "cgroup.procs").read_text() == "77"
    for file in group.iterdir():  # the kernel removes these files with the cgroup
        file.unlink()
    groups.forget(77)
    assert not group.exists()
    (tmp_path / "hansa/worker-78").touch()  # makes mkdir fail
    assert not groups.limit(78, 10**9)


@pytest.mark.parametrize(
    "changes",
    [{"controllers": "cpu pids"}, {"processes": "1 2 3"}, {"own": "5:memory:/old\n"}, {"own": "0::/another\n"}],
    ids=str,
)
def test_no_cgroups_without_memory_controller_or_in_shared_cgroup(tmp_path: Path, changes: dict[str, str]) -> None:
    assert MemoryGroups.create(*fake_cgroupfs(tmp_path, **changes)) is None
    assert not (tmp_path / "hansa/owner").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, ""),
        ({"controllers": "cpu"}, "memory controller is not delegated"),
        ({"processes": "1 2"}, "other processes share"),
        ({"own": "5:memory:/old\n"}, "not a cgroup v2"),
        ({}, "owner: File exists"),
    ],
)
def test_fallback_is_logged_and_shown_by_doctor(changes, reason, tmp_path, monkeypatch, capsys):
    for name, path in zip(("ROOT", "PROC_CGROUP"), fake_cgroupfs(tmp_path, **changes), strict=True):
        monkeypatch.setattr(cgroups, name, path)
    if "exists" in reason:
        (tmp_path / "hansa/owner").touch()  # makes mkdir fail, as a read-only mount does
    (tmp_path / "node.toml").write_text('[limits]\nmemory = "8GB"\n')

    def diagnose() -> doctor.Diagnostic:
        return next(finding for finding in doctor.home.check_node(tmp_path) if finding.about == "memory")

    assert "the next start" in diagnose().text
    with write_logs():
        assert (cgroups.set_up_memory_groups(tmp_path, 8 * 10**9, Log("node")) is None) == bool(reason)
    log, finding = capsys.readouterr().err, diagnose()
    assert reason in log and ("address space" in log) == bool(reason)
    assert finding.verdict == ("warning" if reason else "ok") and (reason or "by cgroups") in finding.text
