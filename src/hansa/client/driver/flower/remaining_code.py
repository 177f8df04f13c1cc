"""Finds the statements that a ``ServerApp`` has yet to run, which a converted plan leaves out.

They are read from the source and never run, because they would save or upload an untrained model.
"""

from __future__ import annotations

import ast
import gc
import linecache
import os
import re
from collections.abc import Iterator, Sequence
from types import FrameType, GeneratorType
from typing import Any


def list_remaining_code(callers: Sequence[FrameType], grid: Any) -> tuple[list[str], list[str]]:
    """Return the remaining statements with their places, and those of them that seem to reach the nodes again.

    Args:
        callers: the app's frames that have led to the strategy's start, from the innermost one.
        grid: the app's grid.
    """
    starters = {"start", *(frame.f_code.co_name for frame in callers)}
    remaining = []
    further_starts = []
    for frame in [*callers, *_list_paused_frames()]:
        file = frame.f_code.co_filename
        source = "".join(linecache.getlines(file, frame.f_globals))
        if not source:
            remaining.append(f"{file}, whose source is missing")

        grid_names = {name for name, value in frame.f_locals.items() if value is grid}
        for statement in _find_later_statements(ast.parse(source), frame.f_lineno, starters):
            text = " ".join((ast.get_source_segment(source, statement) or "").split())
            remaining.append(f"{os.path.basename(file)}:{statement.lineno}: {text}")
            if _calls_any(statement, starters) or grid_names.intersection(re.findall(r"\w+", text)):
                further_starts.append(remaining[-1])

    return remaining, further_starts


def _list_paused_frames() -> Iterator[FrameType]:
    """Yield the frames of the project's generators. The app's lifespan is one, and continues after the main function."""
    for item in gc.get_objects():
        if type(item) is GeneratorType and item.gi_frame and item.gi_code.co_filename.startswith(os.getcwd()):
            yield item.gi_frame


def _find_later_statements(module: ast.Module, line: int, starters: set[str]) -> list[ast.stmt]:
    """Return the statements of the function around a line that can run once the call in that line has returned."""
    later: list[ast.stmt] = []
    for node in ast.walk(module):  # it yields each node before those inside it
        for field, block in ast.iter_fields(node):
            statements = [item for item in block if isinstance(item, ast.stmt)] if isinstance(block, list) else []
            current = next((item for item in statements if item.lineno <= line <= (item.end_lineno or 0)), None)
            if current is None:
                continue

            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                later = []
            elif isinstance(node, ast.Try) and field != "finalbody":
                later = node.orelse + node.finalbody + later

            position = statements.index(current)
            first_later = position if _continues_after_call(current, starters) else position + 1
            later = statements[first_later:] + later

    return later


def _continues_after_call(statement: ast.stmt, starters: set[str]) -> bool:
    """Return whether a statement repeats the call that starts the strategy, or passes its result to another call."""
    if not isinstance(statement, ast.Expr | ast.Assign | ast.AnnAssign | ast.Return):
        return isinstance(statement, ast.For | ast.While)

    consumers = [node for node in ast.walk(statement) if isinstance(node, ast.Call) or hasattr(node, "generators")]
    return sum(_calls_any(node, starters) for node in consumers) > 1  # the call itself is one of them


def _calls_any(tree: ast.AST, names: set[str]) -> bool:
    """Return whether the code calls a function or method with one of these names."""
    functions = [ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return any(function.rpartition(".")[2] in names for function in functions)
