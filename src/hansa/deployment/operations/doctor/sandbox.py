"""Checks of the sandbox in which a node runs submitted code."""

from __future__ import annotations

import os
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

from hansa._installation import join_command
from hansa.config.sandbox import NEEDS_LINUX, NOT_INSTALLED, find_sandbox_problem
from hansa.core.platforms import WINDOWS
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic

_PROFILE: Final = "bwrap.apparmor"
_APPARMOR_RESTRICTION: Final = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
_APPARMOR_SYMPTOMS: Final = ("Failed RTM_NEWADDR", "setting up uid map: Permission denied")
"""What bubblewrap prints if it may create a user namespace, but has no capabilities in it."""
_NAMESPACE_ADVICE: Final = (
    "a Docker container allows user namespaces only with --security-opt seccomp=unconfined, apparmor=unconfined and"
    " systempaths=unconfined. A host needs a value above 0 in: sysctl user.max_user_namespaces"
)


def check_launcher(bundles: BundleSettings) -> Iterator[Diagnostic]:
    """Report what approved code can reach, if the node accepts any."""
    if not bundles.enabled:
        return
    if WINDOWS:
        text = (
            "enabled has no effect, because Windows has no sandbox; to accept code, run the node on Linux or in WSL 2"
        )
        yield Diagnostic("warning", "bundles", text)
        return

    if reason := bundles.explain_missing_sandbox():
        yield Diagnostic("warning", "bundles", reason)
        yield from _advise_on_namespaces(find_sandbox_problem())
        return

    sandbox = bundles.choose_launcher().sandbox
    yield Diagnostic("warning" if sandbox is None else "ok", "bundles", bundles.describe_confinement())

    for path in () if sandbox is None else sandbox.read:
        if not os.path.exists(path):
            yield Diagnostic("warning", "bundles", f"the launcher's sandbox lists {path}, which does not exist")


def _advise_on_namespaces(problem: str) -> Iterator[Diagnostic]:
    """Yield how to allow the user namespaces that bubblewrap needs, if they are or will be the obstacle."""
    if _suspects_apparmor(problem):
        yield Diagnostic("warning", "bundles", _advise_profile())
    if problem not in (NEEDS_LINUX, NOT_INSTALLED):
        yield Diagnostic("warning", "bundles", _NAMESPACE_ADVICE)


def _suspects_apparmor(problem: str) -> bool:
    """Return whether AppArmor seems to stop bubblewrap, or will do so once that is installed."""
    try:
        return _APPARMOR_RESTRICTION.read_text(encoding="ascii").strip() == "1"
    except OSError:
        return any(symptom in problem for symptom in _APPARMOR_SYMPTOMS)


def _advise_profile() -> str:
    """Return the remedy, with the commands that install the profile from this installation."""
    installed_files = metadata.files("hansa") or []
    profile = next((file for file in installed_files if file.name == _PROFILE), None)
    source = f"PATH/TO/CLONE/packaging/{_PROFILE}" if profile is None else os.path.normpath(profile.locate())

    copy = join_command(["sudo", "install", "-m", "644", source, "/etc/apparmor.d/"])
    return (
        "bubblewrap needs a profile where AppArmor restricts user namespaces, as on Ubuntu 24.04. Unless"
        " /etc/apparmor.d has one for bwrap, install Hansa's, and then restart the node:"
        f" {copy} && sudo apparmor_parser -r /etc/apparmor.d/{_PROFILE}"
    )
