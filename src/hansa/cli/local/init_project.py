"""The files that ``hansa init --template`` writes: an example's code, and its plan."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from hansa.errors import ConfigError

PROJECTS: Final = Path(__file__).with_name("templates")
"""Each folder in it is a template. Its files end in ``.tmpl``, so that no tool takes a script for a module of Hansa."""
PLAN_NAME: Final = "plan.toml"
_SCRIPT_NAME: Final = "train.py"
_ONLY_IF_PRIVATE: Final = "#private#"
"""Begins the lines of a template that only a project with differential privacy has."""


def list_templates() -> list[str]:
    """Return the names of the project templates."""
    return sorted({file.parent.name for file in PROJECTS.glob("*/*.tmpl")})


def read_project(template: str, plan: Path, *, private: bool) -> dict[Path, str]:
    """Return the text of each file of a template, by the path that it gets beside ``plan``.

    A template without a plan of its own gets the one that ``hansa init --script`` would write for its script.

    Raises:
        ConfigError: there is no such template, or it has no private form.
    """
    if template not in list_templates():
        raise ConfigError(f"--template must be one of {', '.join(list_templates())}, not {template!r}")

    sources = {file.stem: file.read_text(encoding="utf-8") for file in sorted((PROJECTS / template).glob("*.tmpl"))}
    if private and not any(_ONLY_IF_PRIVATE in text for text in sources.values()):
        raise ConfigError(f"--private needs a PyTorch loop, which {template} does not have; use --template pytorch")

    files = {name: _select_lines(text, private) for name, text in sources.items()}
    plan_text = files.pop(PLAN_NAME, None)
    if plan_text is None:
        from hansa.starter.script_plan import draft_for_files

        script = plan.with_name(_SCRIPT_NAME)
        plan_text = draft_for_files(script, files, [], plan, name=f"{template}-starter", private=private).text

    return {plan: plan_text} | {plan.with_name(name): text for name, text in files.items()}


def _select_lines(text: str, private: bool) -> str:
    """Return a template's text with or without the lines of its private form."""
    lines = text.splitlines(keepends=True)
    if private:
        return "".join(line.removeprefix(_ONLY_IF_PRIVATE) for line in lines)
    return "".join(line for line in lines if not line.startswith(_ONLY_IF_PRIVATE))
