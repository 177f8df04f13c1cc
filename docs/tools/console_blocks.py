"""Renders ``console`` blocks so that prompts, commands and output can be told apart.

Pygments does not recognize a prompt that names a machine, such as ``hub$``, and would show its command as output. The
style sheet relies on the classes that this hook sets, to leave prompts and output out when a reader copies a block.
"""

from __future__ import annotations

import html
import sys
from pathlib import Path
from typing import Any

# MkDocs loads a hook as a single file, and not as part of this package.
sys.path.append(str(Path(__file__).resolve().parents[2]))

from docs.tools.replay.steps import read_commands


def render_console_block(source: str, *_: Any, **__: Any) -> str:
    """Return the HTML of a block, with Pygments' classes ``gp`` for a prompt and ``go`` for output."""
    parts = []
    for command in read_commands(source):
        parts.append(f'<span class="gp">{command.machine}$ </span>{html.escape(command.text)}\n')
        if command.shown:
            output = html.escape("\n".join(command.shown))
            parts.append(f'<span class="go">{output}\n</span>')

    return f'<div class="highlight console"><pre><span></span><code>{"".join(parts)}</code></pre></div>'


def on_config(config: Any) -> Any:
    """Register the renderer with the Markdown extension for fenced blocks."""
    fence = {"name": "console", "class": "console", "format": render_console_block}
    config["mdx_configs"].setdefault("pymdownx.superfences", {})["custom_fences"] = [fence]
    return config
