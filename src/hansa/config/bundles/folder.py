"""Collect a bundle from a folder. Only source and configuration files are included unless the user names others.

A bundle is the code that a plan ships to every site; see :mod:`hansa.config.bundles.format`. Since all sites can read it,
the rules here err towards leaving a file out, and record the reason so that :func:`describe_bundle` can show it.
"""

from __future__ import annotations

import codecs
import os
import re
import unicodedata
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

from hansa.config.bundles.format import FILE, MAX_BYTES, MAX_FILE_BYTES, MAX_FILES, Bundle
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.errors import ConfigError

IGNORE_FILE: Final = ".hansaignore"
_SOURCES: Final = ("*.py", "*.toml", "*.yaml", "*.yml", "*.cfg", "*.ini", "requirements*.txt")
_GENERATED: Final = ("__pycache__", "*.egg-info", "node_modules", "site-packages", "wandb", "mlruns", "lightning_logs")
_MARKERS: Final = {
    "pyvenv.cfg": "a virtual environment",
    "conda-meta": "a conda environment",
    "environment.json": "a run folder",
    "node.toml": "a node's home",
    "hub.toml": "a hub's home",
}
"""The entries that identify a folder to leave out."""
_SECRET_NAME: Final = re.compile(r"secret|credential|password", re.IGNORECASE)
_SECRET: Final = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----|\b(AKIA[0-9A-Z]{16}|hf_[A-Za-z0-9]{34}|gh[pousr]_[A-Za-z0-9]{36})\b"
)
"""Matches a PEM private key, or an access token of AWS, Hugging Face or GitHub."""
_PLAN: Final = re.compile(r"^(\[protocol\]|protocol\s*[=.])", re.MULTILINE)
"""Matches the line of a TOML file that shows it to be a plan."""
_MAX_LISTED: Final = 20


class _Rule(NamedTuple):
    """A line of an ignore file, and that file's name. A pattern that starts with ``!`` includes what it matches."""

    file: str
    pattern: str


def collect_bundle(folder: str | os.PathLike[str]) -> Bundle:
    """Return the bundle of a folder.

    Line ends become LF, paths NFC, and a byte order mark is removed, so every checkout has the same digest. The patterns
    of the folder's ``.gitignore`` and ``.hansaignore`` exclude paths; ``!PATTERN`` in the latter includes a file of
    another type. Plan files are left out, so that changing a setting does not change the bundle.

    Raises:
        ConfigError: the folder has no source files, or an included file is a link, not text, too large, or holds a key.
    """
    root = Path(folder)
    if not root.is_dir():
        raise ConfigError(f"code: {root} is not a folder")

    try:
        files, omitted = _read_folder(root)
        bundle = Bundle(files, omitted) if files else None
    except OSError as error:
        raise ConfigError(f"code: {error.filename} cannot be read: {error.strerror}") from None
    except ConfigError as error:
        raise ConfigError(f"{root}: {error}. To leave files out, list them in {root / IGNORE_FILE}") from None

    if bundle is None:
        raise ConfigError(f"code: {root} has no source files")
    return bundle


def read_bundle(run_folder: Path, digest: str) -> Bundle:
    """Return the bundle in a run folder.

    Raises:
        ConfigError: it is missing, or does not match ``digest``.
    """
    try:
        with (run_folder / FILE).open("rb") as file:
            return Bundle.decode(file.read(MAX_BYTES + 1), digest)
    except OSError as error:
        raise ConfigError(f"the run's code bundle {run_folder / FILE} cannot be read: {error.strerror}") from None


def describe_bundle(bundle: Bundle) -> list[str]:
    """Return lines that list what a bundle includes, and what was left out of its folder."""
    lines = [f"code bundle {bundle.digest}, {format_count(len(bundle.files), 'file')}:"]
    lines += [f"  {len(text.encode()):>7,} bytes  {path}" for path, text in bundle.files.items()]

    omitted = sorted(bundle.omitted.items())
    if omitted:
        lines.append(f"left out (to include a text file, write !PATH in {IGNORE_FILE}):")
        lines += [f"  {printable(path)}: {reason}" for path, reason in omitted[:_MAX_LISTED]]
    if len(omitted) > _MAX_LISTED:
        lines.append(f"  and {len(omitted) - _MAX_LISTED} more")

    return lines


def _read_folder(root: Path) -> tuple[dict[str, str], dict[str, str]]:
    """Return the text of each included file, and the reason for each omitted path."""
    files: dict[str, str] = {}
    omitted: dict[str, str] = {}
    rules = _read_rules(root / ".gitignore") + _read_rules(root / IGNORE_FILE)
    for path, file in _walk(root, "", rules, omitted):
        if path in files:
            raise ConfigError(f"two files have the path {path!a} after Unicode normalization")
        if len(files) == MAX_FILES:
            raise ConfigError(f"it has more than {MAX_FILES} source files")

        text = _read_source(path, file)
        if path.endswith(".toml") and _PLAN.search(text):
            omitted[path] = "a plan"
        else:
            files[path] = text

    return files, omitted


def _walk(folder: Path, prefix: str, rules: Sequence[_Rule], omitted: dict[str, str]) -> Iterator[tuple[str, Path]]:
    """Yield the path in the bundle and the file of each included entry, and add the other entries to ``omitted``."""
    for entry in sorted(folder.iterdir()):
        if entry.name.startswith(".") or any(fnmatchcase(entry.name, pattern) for pattern in _GENERATED):
            continue

        path = prefix + unicodedata.normalize("NFC", entry.name)
        is_folder = entry.is_dir()
        rule = _find_rule(rules, path, is_folder)
        reason = _explain_exclusion(entry, is_folder, rule)
        if reason:
            omitted[f"{path}/" if is_folder else path] = reason
        elif is_folder:
            yield from _walk(entry, f"{path}/", rules, omitted)
        else:
            yield path, entry


def _find_rule(rules: Sequence[_Rule], path: str, is_folder: bool) -> _Rule | None:
    """Return the rule that applies to a path: as in Git, the last one that matches it."""
    for rule in reversed(rules):
        if _matches(rule.pattern.lstrip("!"), path, is_folder):
            return rule
    return None


def _explain_exclusion(entry: Path, is_folder: bool, rule: _Rule | None) -> str:
    """Return why a file or folder is left out; empty if it is included."""
    if rule is not None and not rule.pattern.startswith("!"):
        return f"listed in {rule.file}"

    if is_folder:
        if entry.is_symlink():
            return "a symbolic link"
        for marker, kind in _MARKERS.items():
            if os.path.exists(entry / marker):
                return kind
        return ""

    if rule is not None and rule.file == IGNORE_FILE:  # the user asked for this file
        return ""
    if entry.name in _MARKERS:
        return "a machine's settings"
    if not any(fnmatchcase(entry.name, pattern) for pattern in _SOURCES):
        return "not a source file"
    return "may hold secrets" if _SECRET_NAME.search(entry.name) else ""


def _read_rules(file: Path) -> list[_Rule]:
    if not file.is_file():
        return []
    lines = file.read_text(encoding="utf-8-sig", errors="replace").splitlines()
    return [_Rule(file.name, line.strip()) for line in lines if line.strip() and not line.startswith("#")]


def _matches(pattern: str, path: str, is_folder: bool) -> bool:
    """Match as Git does: a pattern with an inner slash is relative to the root, and ``**`` spans folders."""
    if pattern.endswith("/") and not is_folder:
        return False

    pattern = pattern.rstrip("/")
    if "/" in pattern:
        pattern_parts = pattern.lstrip("/").split("/")
    else:  # A plain name matches at any depth.
        pattern_parts = ["**", pattern]
    return _match_parts(pattern_parts, path.split("/"))


def _match_parts(pattern: Sequence[str], parts: Sequence[str]) -> bool:
    """Return whether the segments of a pattern match all segments of a path. ``**`` matches any number of them."""
    if not pattern or not parts:
        return not pattern and not parts
    if pattern[0] == "**":
        return any(_match_parts(pattern[1:], parts[skipped:]) for skipped in range(len(parts) + 1))
    return fnmatchcase(parts[0], pattern[0]) and _match_parts(pattern[1:], parts[1:])


def _read_source(path: str, file: Path) -> str:
    """Return a file's text with normalized line ends, if it is safe to send. ``path`` is its name in errors."""
    if file.is_symlink() or not file.is_file():
        raise ConfigError(f"{path!a} is a link or a device, not a regular file")

    size = file.stat().st_size
    if size > 2 * MAX_FILE_BYTES:  # converting the line ends may halve it
        raise ConfigError(f"{path!a} has {size:,} bytes, limit {MAX_FILE_BYTES:,}")

    # In Windows PowerShell, `pip freeze > requirements.txt` writes UTF-16, which pip reads.
    content = file.read_bytes()
    is_utf_16 = path.endswith(".txt") and content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if is_utf_16 else "utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError:
        raise ConfigError(f"{path!a} is not UTF-8 text") from None

    if "\n" not in text:  # among line feeds, a carriage return could hide code from a reviewer, and stays an error
        text = text.replace("\r", "\n")

    secret = _SECRET.search(text)
    if secret:
        line = text.count("\n", 0, secret.start()) + 1
        raise ConfigError(f"line {line} of {path!a} holds a private key or an access token, which every site would see")
    return text
