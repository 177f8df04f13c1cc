"""The packages that a bundle declares, compared with those of a Python environment.

A bundle declares them in ``requirements.txt``, in pip's format, and under ``[project]`` in ``pyproject.toml``. Nothing is
resolved or installed: only the metadata of the installed packages is compared.
"""

from __future__ import annotations

import posixpath
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from typing import Final

import msgspec
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

from hansa.config.bundles.format import PROJECT_FILE, REQUIREMENTS_FILE

_PYTHON: Final = "python"
"""The name under which ``requires-python`` is checked like a package."""
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_INCLUDE: Final = re.compile(r"(?:-r|--requirement[=\s])\s*(.+)")
_EDITABLE: Final = re.compile(r"^(-e|--editable[=\s])\s*")
_TRAILING_OPTIONS: Final = re.compile(r"\s--?[a-zA-Z].*")
"""Matches the options of one requirement, such as its ``--hash``."""
_EGG: Final = re.compile(r"[#&]egg=([^&\s]+)")


class Environment(msgspec.Struct, frozen=True):
    """A Python environment.

    Args:
        markers: the values of the environment markers of PEP 508.
        packages: each distribution's name, version and ``Requires-Dist`` lines, in the order of the import path.
    """

    markers: dict[str, str]
    packages: list[tuple[str, str, list[str]]]


class Comparison(msgspec.Struct, frozen=True):
    """The requirements that an environment lacks, and the declarations that could not be checked, each with the reason."""

    missing: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()


class _Project(msgspec.Struct, rename="kebab"):
    dependencies: list[str] = []
    requires_python: str = ""


def declares_requirements(files: Mapping[str, str]) -> bool:
    """Return whether a bundle has a file in which requirements are declared."""
    return REQUIREMENTS_FILE in files or PROJECT_FILE in files


def compare_requirements(
    files: Mapping[str, str], environment: Environment, provided: Collection[str] = ()
) -> Comparison:
    """Compare a bundle's files with an environment, in which Hansa stands in for the ``provided`` packages.

    >>> installed = Environment({"python_full_version": "3.12.1"}, [("Torch", "2.1.0+cpu", [])])
    >>> compare_requirements({"requirements.txt": "torch>=2.4\\npeft  # for LoRA"}, installed).missing
    ('torch>=2.4 (found 2.1.0+cpu)', 'peft')
    """
    packages = {canonicalize_name(name): (version, needs) for name, version, needs in reversed(environment.packages)}
    packages[canonicalize_name(_PYTHON)] = (environment.markers["python_full_version"].rstrip("+"), [])

    def list_missing(text: str, extra: str, seen: set[tuple[str, str]]) -> Iterator[str]:
        requirement = _parse_requirement(text)
        name = canonicalize_name(requirement.name)
        applies = requirement.marker is None or requirement.marker.evaluate({**environment.markers, "extra": extra})
        if not applies or name in provided:
            return

        # A URL may hold a token, so it is not repeated.
        wanted = f"{requirement.name}{requirement.specifier}"
        if name not in packages:
            yield wanted
            return

        version, needs = packages[name]
        if requirement.specifier and not requirement.specifier.contains(version, prereleases=True):
            yield f"{wanted} (found {version})"

        for wanted_extra in sorted(requirement.extras):
            # Hansa runs a Flower app itself, and needs no Ray for that.
            if (name, wanted_extra) not in (*seen, ("flwr", "simulation")):
                seen.add((name, wanted_extra))
                for need in (need for need in needs if "extra" in need.partition(";")[2]):
                    yield from (f"{lack} for {name}[{wanted_extra}]" for lack in list_missing(need, wanted_extra, seen))

    missing: list[str] = []
    unchecked: list[str] = []
    declared = [*_read_requirements(files, REQUIREMENTS_FILE, set(), unchecked), *_read_project(files, unchecked)]
    for place, text in declared:
        try:
            missing += list_missing(text, "", set())
        except ValueError, KeyError:
            unchecked.append(f"{place} (no valid package name and version)")

    return Comparison(tuple(dict.fromkeys(missing)), tuple(dict.fromkeys(unchecked)))


def _parse_requirement(text: str) -> Requirement:
    """Parse a requirement of PEP 508, or a URL or path that names its package. Raise ``ValueError`` for anything else."""
    location, separator, marker = text.partition("; ")
    if egg := _EGG.search(location):
        return Requirement(f"{egg[1]}{separator}{marker}")

    filename = location.partition("#")[0].strip().rpartition("/")[2]
    if filename.endswith(".whl") and not re.match(r"[^/]*@", location):
        return Requirement(f"{parse_wheel_filename(filename)[0]}{separator}{marker}")
    return Requirement(text)


def _read_requirements(
    files: Mapping[str, str], path: str, seen: set[str], unchecked: list[str]
) -> Iterator[tuple[str, str]]:
    """Yield the place and the text of each requirement of a file, and of the files that it includes."""
    seen.add(path)
    continued = ""
    for number, physical_line in enumerate([*files.get(path, "").split("\n"), ""], 1):
        line = continued + _COMMENT.sub("", physical_line).rstrip()
        continued = line[:-1] if line.endswith("\\") else ""
        if continued:
            continue

        line = _EDITABLE.sub("", line.strip())
        place = f"{path}, line {number}"
        if include := _INCLUDE.fullmatch(line):
            other = posixpath.normpath(posixpath.join(posixpath.dirname(path), include[1].strip("\"'")))
            if other not in files:
                unchecked.append(f"{place} (its file is not in the bundle)")
            elif other not in seen:
                yield from _read_requirements(files, other, seen, unchecked)
        elif (
            line and not line.startswith("-") and line.partition("[")[0] not in (".", "./")
        ):  # "." is the bundle itself
            yield place, _TRAILING_OPTIONS.sub("", line)


def _read_project(files: Mapping[str, str], unchecked: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the place and the text of each dependency in ``pyproject.toml``, and of the versions of Python."""
    try:
        project = msgspec.convert(tomllib.loads(files.get(PROJECT_FILE, "")).get("project", {}), _Project)
    except tomllib.TOMLDecodeError, msgspec.ValidationError:
        unchecked.append(f"{PROJECT_FILE} (no valid [project] table)")
        return

    yield f"{PROJECT_FILE}, requires-python", f"{_PYTHON}{project.requires_python}"
    for number, dependency in enumerate(project.dependencies, 1):
        yield f"{PROJECT_FILE}, dependency {number}", dependency
