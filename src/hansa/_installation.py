"""How an error names this installation of Hansa, and the command that adds extras to it.

Hansa is not on PyPI, so ``pip install 'hansa[site]'`` could fetch an unrelated project. The command names the source that the installer
recorded in ``direct_url.json`` (PEP 610). Where there is none, or it has been deleted, it names the extras' own requirements.
If those are many, it names the installed version of Hansa instead, which pip and uv find in the environment and so do not fetch.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
import tomllib
from collections.abc import Iterable, Sequence
from importlib import metadata
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

_EXTRA_MARKER: Final = re.compile(r"""(?: and )?extra == ['"]([\w.-]+)['"]""")
_MAX_LISTED_REQUIREMENTS: Final = 5

MACHINE_VARIABLE: Final = "HANSA_WORKER_MACHINE"
"""The environment variable in which a hub or node gives its workers the argument of :func:`name_machine`."""
_machine = ""


def name_machine(machine: str) -> None:
    """Have later errors name this machine, as "north" or "the hub", and omit its paths, because other parties read them."""
    global _machine  # noqa: PLW0603
    _machine = machine


def get_machine() -> str:
    """Return the name that :func:`name_machine` has set; empty in a process whose errors only its own user reads."""
    return _machine


def describe_machine() -> str:
    """Return what an error about a missing package calls this machine."""
    return _machine or "this machine"


def install_command(extras: Sequence[str]) -> str:
    """Return a shell command that installs ``extras`` into the running environment, without changing Hansa's version."""
    try:
        distribution = metadata.distribution("hansa")
    except metadata.PackageNotFoundError:
        target = f".[{','.join(extras)}]"
        return f"{join_command(['pip', 'install', target])}, in a clone of Hansa"

    requirements = _list_requirements(distribution.requires or (), extras)
    prefix = Path(sys.prefix)

    # An installer may not see a copy outside the environment, such as one on PYTHONPATH, and would then search PyPI.
    is_in_environment = Path(str(distribution.locate_file(""))).is_relative_to(prefix)
    names_installed_version = is_in_environment and len(requirements) > _MAX_LISTED_REQUIREMENTS
    if names_installed_version:
        # With ==, an installer could fall back on a variant such as 1.2.3+x from an index.
        requirements = [f"hansa[{','.join(extras)}]==={distribution.version}"]

    if (prefix / "pipx_metadata.json").is_file():
        if names_installed_version:  # inject skips a package that is already installed
            return join_command(["pipx", "runpip", prefix.name, "install", *requirements])
        return join_command(["pipx", "inject", prefix.name, *requirements])

    installer = (distribution.read_text("INSTALLER") or "").strip()
    # A conda package records the directory in which it was built.
    origin = {} if installer == "conda" else json.loads(distribution.read_text("direct_url.json") or "{}")

    # uv rebuilds a tool's environment from the command alone, so the earlier extras are named again.
    earlier_extras = _uv_tool_extras(prefix)
    if earlier_extras is not None:
        source = _make_source_arguments(origin, [*earlier_extras, *extras], uv=True)
        if source:
            return join_command(["uv", "tool", "install", *source])

    return _make_pip_command(installer, origin, extras, requirements)


def _make_pip_command(installer: str, origin: dict[str, Any], extras: Sequence[str], requirements: list[str]) -> str:
    """Return the command for an ordinary environment: its own pip, or else uv if it can, or else pip after installing it.

    Args:
        installer: the tool that installed Hansa.
        origin: the content of ``direct_url.json``.
        extras: the extras to install.
        requirements: their requirements, which are installed instead if the origin is unknown.
    """
    # An ordinary search would call a hook of setuptools, which takes it for the start of pip and unloads distutils.
    has_pip = PathFinder.find_spec("pip") is not None
    if not has_pip and (installer == "uv" or shutil.which("uv")):
        arguments = _make_source_arguments(origin, extras, uv=True) or requirements
        return join_command(["uv", "pip", "install", "--python", sys.executable, *arguments])

    arguments = _make_source_arguments(origin, extras) or requirements
    command = join_command([sys.executable, "-m", "pip", "install", *arguments])
    if has_pip:
        return command

    install_pip = join_command([sys.executable, "-m", "ensurepip"])
    separator = "; " if sys.platform == "win32" else " && "  # Windows PowerShell 5 has no &&
    return f"{install_pip}{separator}{command}"


def join_command(words: Iterable[str]) -> str:
    """Join the words of a command line, quoted for this platform's shell."""
    if sys.platform != "win32":
        return shlex.join(words)

    command = " ".join(word if re.fullmatch(r"[\w./:\\=-]+", word) else quote_for_powershell(word) for word in words)

    # Without its call operator, PowerShell takes a quoted program for a string.
    return f"& {command}" if command.startswith(("'", '"')) else command


def quote_for_powershell(word: str) -> str:
    """Quote a word for PowerShell. Double quotes are preferred, because cmd.exe understands them too."""
    # Within double quotes, PowerShell expands $ and the backtick. It treats typographic quotes like straight ones.
    if not re.search('[$`"\u201c-\u201e]', word):
        return f'"{word}"'

    escaped = re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", word)
    return f"'{escaped}'"


def _make_source_arguments(origin: dict[str, Any], extras: Sequence[str], uv: bool = False) -> list[str]:
    """Return the installer's arguments for Hansa with ``extras`` from its original source.

    The list is empty if that source is unknown or was deleted.

    Args:
        origin: the content of ``direct_url.json``.
        extras: the extras to install.
        uv: whether the installer is uv rather than pip.
    """
    if "url" not in origin:
        return []

    url = origin["url"]
    suffix = f"[{','.join(dict.fromkeys(extras))}]"
    subdirectory = origin.get("subdirectory", "")
    vcs = origin.get("vcs_info")

    # A plain local folder or file is named by its path, and every other source by its URL.
    if url.startswith("file:"):
        from urllib.request import url2pathname  # it imports the HTTP client and TLS

        path = Path(url2pathname(urlsplit(url).path))
        if not path.exists():
            return []
        if vcs is None and not subdirectory:
            editable = origin.get("dir_info", {}).get("editable")
            return ["--editable", f"{path}{suffix}"] if editable else [f"{path}{suffix}"]
        if vcs is not None and not uv:  # pip before 24.1 rejects a URL without a host
            url = url.replace("file:///", "file://localhost/", 1)

    if vcs is not None:
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if subdirectory:
        url += f"#subdirectory={subdirectory}"
    return [f"hansa{suffix} @ {url}"]


def _list_requirements(declared: Sequence[str], extras: Sequence[str]) -> list[str]:
    """Return the requirements of ``extras`` among the ``Requires-Dist`` lines, without references to Hansa itself."""
    requirements: list[str] = []
    for line in declared:
        marker = _EXTRA_MARKER.search(line)
        if marker is None or marker[1] not in extras:
            continue

        requirement = _EXTRA_MARKER.sub("", line).rstrip("; ")
        self_reference = re.fullmatch(r"hansa\[(?P<extras>.*)\]", requirement)
        if self_reference:
            requirements += _list_requirements(declared, re.split(r", *", self_reference["extras"]))
        else:
            requirements.append(requirement)

    return list(dict.fromkeys(requirements))


def _uv_tool_extras(prefix: Path) -> list[str] | None:
    """Return the extras given to ``uv tool install``; None if this is no such tool, or it has further packages (``--with``)."""
    try:
        (requirement,) = tomllib.loads((prefix / "uv-receipt.toml").read_text("utf-8"))["tool"]["requirements"]
        return list(requirement.get("extras", ()))
    except OSError, ValueError, KeyError, AttributeError:
        return None
