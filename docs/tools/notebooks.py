"""Generates a Jupyter notebook from the tutorial on studies, so that the page is the only source of both.

A file becomes a ``%%writefile`` cell, a command a ``%%bash`` cell, and the output that the page shows becomes the
cell's output. A hub and nodes need several terminals, so a notebook ends before the section that starts them.
"""

from __future__ import annotations

import base64
import json
import mimetypes
import posixpath
import re
import sys
from pathlib import Path
from typing import Any, Final

DOCS: Final = Path(__file__).resolve().parents[1]
TUTORIAL: Final = "analyse/study.md"
"""Statisticians rehearse a study and read its tables in a notebook. The other tutorials gain nothing from one."""

# MkDocs loads a hook as a single file, and not as part of this package.
sys.path.append(str(DOCS.parent))

from docs.tools.replay.steps import Cell, Command, File, Options, Session, Step, read_steps  # noqa: E402

_IMAGE: Final = re.compile(r"!\[([^\]]*)\]\(([^):]+)\)")
_RELATIVE_LINK: Final = re.compile(r"(?<!!)\[([^\]]*)\]\([^):]+\)")
_COMMENT: Final = re.compile(r"^<!-- .* -->$", re.MULTILINE)

_USE_KERNEL_ENVIRONMENT: Final = """\
# Jupyter may be installed in another environment than Hansa, so commands must look in the kernel's first.
import os
import sys

os.environ["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
"""


def has_notebook(page: str) -> bool:
    """Return whether a tutorial has code or files of its own, and all its commands end by themselves on one machine."""
    steps = read_steps(page)
    sessions = [step for step in steps if isinstance(step, Session)]
    commands = [command for session in sessions for command in session.commands]

    has_code = any(isinstance(step, Cell | File) for step in steps)
    has_server = any(session.options.ready_text for session in sessions)
    has_federation = any(
        command.machine or command.text.startswith(("hansa hub", "hansa node")) for command in commands
    )
    return has_code and not has_server and not has_federation


def cut_to_one_machine(page: str) -> str:
    """Return the longest beginning of a page, in whole sections, that can be a notebook; empty if there is none."""
    section_starts = [heading.start() for heading in re.finditer(r"^## ", page, re.MULTILINE)]
    for end in reversed([*section_starts, len(page)]):
        if has_notebook(page[:end]):
            return page[:end]
    return ""


def make_notebook(page: str, folder: Path) -> dict[str, Any]:
    """Return the notebook of a page, in version 4 of the format. The page's images are relative to ``folder``."""
    steps = read_steps(page)
    cells = []
    position = 0
    for step in steps:
        start, end = step.span
        cells += _make_text_cells(page[position:start], folder)
        cells += _make_code_cells(step)
        position = end
    cells += _make_text_cells(page[position:], folder)

    if any(isinstance(step, Session) for step in steps):
        after_introduction = 1
        cells.insert(after_introduction, _make_code_cell(_USE_KERNEL_ENVIRONMENT, []))

    kernel = {"name": "python3", "display_name": "Python 3", "language": "python"}
    return {"nbformat": 4, "nbformat_minor": 4, "metadata": {"kernelspec": kernel}, "cells": cells}


def _make_text_cells(markdown: str, folder: Path) -> list[dict[str, Any]]:
    """Return the cell for a stretch of prose. A downloaded notebook is far from the site, so it holds its images."""
    attachments = {}

    def attach(image: re.Match[str]) -> str:
        file = folder / image[2]
        media_type, _ = mimetypes.guess_type(file)
        attachments[file.name] = {media_type: base64.b64encode(file.read_bytes()).decode()}
        return f"![{image[1]}](attachment:{file.name})"

    text = _COMMENT.sub("", markdown)
    text = _IMAGE.sub(attach, text)
    text = _RELATIVE_LINK.sub(r"*\1*", text).strip()
    if not text:
        return []
    return [{"cell_type": "markdown", "metadata": {}, "source": text, "attachments": attachments}]


def _make_code_cells(step: Step) -> list[dict[str, Any]]:
    if isinstance(step, Cell):
        return [_make_code_cell(step.code, step.shown)]
    if isinstance(step, Session):
        return [_make_code_cell(_translate(command, step.options), command.shown) for command in step.commands]

    cells = []
    if folder := posixpath.dirname(step.name):
        cells.append(_make_code_cell(f"%mkdir -p {folder}", []))
    flag = "--append " if step.appends else ""
    return [*cells, _make_code_cell(f"%%writefile {flag}{step.name}\n{step.text}", [])]


def _translate(command: Command, options: Options) -> str:
    """Return the source of a cell that runs a shell command."""
    # Each `%%bash` cell starts a new shell, which would forget these.
    if command.text.startswith("cd "):
        return f"%{command.text}"
    if command.text.startswith("export "):
        return command.text.replace("export", "%env", 1)

    # IPython's `!` would ignore a failure, take braces for Python expressions, and imitate a terminal whose cursor
    # movements Jupyter cannot show.
    magic = "%%bash --no-raise-error" if options.fails else "%%bash"
    return f"{magic}\n{command.text}"


def _make_code_cell(source: str, shown: list[str]) -> dict[str, Any]:
    outputs = []
    if shown:
        outputs.append({"output_type": "stream", "name": "stdout", "text": "\n".join(shown) + "\n"})
    return {"cell_type": "code", "metadata": {}, "execution_count": None, "source": source, "outputs": outputs}


def on_files(files: Any, config: Any) -> Any:
    """Add the notebook beside its tutorial."""
    from mkdocs.structure.files import File as SiteFile

    path = DOCS / TUTORIAL
    page = cut_to_one_machine(path.read_text(encoding="utf-8"))
    content = json.dumps(make_notebook(page, path.parent), indent=1, ensure_ascii=False)
    files.append(SiteFile.generated(config, TUTORIAL.removesuffix(".md") + ".ipynb", content=content))
    return files


def on_page_markdown(markdown: str, *, page: Any, files: Any, **_: Any) -> str:
    """Offer a tutorial's notebook below its title."""
    notebook = page.file.src_uri.removesuffix(".md") + ".ipynb"
    if files.get_file_from_path(notebook) is None:
        return markdown

    name = posixpath.basename(notebook)
    title, _newline, body = markdown.partition("\n")
    return f'{title}\n\n[Download this tutorial as a notebook]({name}){{ download="{name}" }}\n{body}'
