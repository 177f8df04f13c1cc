"""Finds the number of epochs of a script whose loop over epochs has become the loop over rounds.

What depends on that number, such as a learning-rate schedule, is right only if the run has as many rounds. A script may
instead train for its epochs *within* each round. These are local epochs, which say nothing about the rounds.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

_PREFIX: Final = r"((n|nb|num|number_of|max|total)_?)?(train(ing)?_)?"
_OPTION: Final = re.compile(rf"{_PREFIX}(epochs?|rounds)", re.IGNORECASE)
_VARIABLE: Final = re.compile(rf"(?!epoch$){_PREFIX}epochs?", re.IGNORECASE)
"""A variable that is named just ``epoch`` is a counter."""
_ROUND_CALLS: Final = ("rounds", "receive", "is_running")
_TRAINER_KEYWORDS: Final = ("max_epochs", "num_train_epochs", "max_iter")
"""The keywords by which Lightning, transformers and scikit-learn take the length of one training."""


class Epochs(NamedTuple):
    """A script's number of epochs.

    Args:
        name: the command-line option that sets it, such as ``--epochs``, or else the variable that holds it.
        number: its value; None if the source does not show it.
    """

    name: str
    number: int | None

    @property
    def is_option(self) -> bool:
        """Whether a plan can set it."""
        return self.name.startswith("-")


def find_epochs(modules: Sequence[ast.Module]) -> Epochs | None:
    """Return the epochs that the rounds replace, given a script's modules; None if it has none, or only local ones.

    >>> find_epochs([ast.parse("parser.add_argument('-e', '--num-epochs', default=90)")])
    Epochs(name='--num-epochs', number=90)
    >>> find_epochs([ast.parse("EPOCHS = 3\\nfor task in rounds(model):\\n  for epoch in range(EPOCHS): train()")])
    """
    nodes = [node for module in modules for node in ast.walk(module)]
    numbers = _map_numbers(nodes)

    # A script that counts both rounds and epochs means the former.
    options = sorted(_list_options(nodes, numbers), key=lambda option: "rounds" not in option[0].name)
    for epochs, variable in options:
        if not _are_local(variable, nodes):
            return epochs
    if options:
        return None

    for variable, count in numbers.items():
        if _VARIABLE.fullmatch(variable) and not _are_local(variable, nodes):
            return Epochs(variable, count)
    return None


def _list_options(nodes: Sequence[ast.AST], numbers: dict[str, int]) -> Iterator[tuple[Epochs, str]]:
    """Yield each option of argparse or click that takes a number of epochs, with the variable that receives it."""
    for node in nodes:
        if not isinstance(node, ast.Call) or _get_name(node.func) not in ("add_argument", "option"):
            continue

        keywords = {keyword.arg: keyword.value for keyword in node.keywords}
        default = keywords.get("default")
        count = _read_count(default) or numbers.get(_get_name(default))

        flags = [name for name in map(_get_name, node.args) if name.startswith("-")]
        for flag in flags:
            variable = flag.lstrip("-").replace("-", "_")
            if _OPTION.fullmatch(variable):
                yield Epochs(flag, count), _get_name(keywords.get("dest")) or variable


def _map_numbers(nodes: Sequence[ast.AST]) -> dict[str, int]:
    """Return the positive whole numbers that are assigned to variables, attributes and the keys of dicts."""
    numbers: dict[str, int] = {}
    for name, value in _list_assignments(nodes):
        count = _read_count(value)
        if name and count:
            numbers.setdefault(name, count)
    return numbers


def _list_assignments(nodes: Sequence[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    for node in nodes:
        if isinstance(node, ast.Assign):
            yield from ((_get_name(target), node.value) for target in node.targets)
        elif isinstance(node, ast.AnnAssign) and node.value is not None:
            yield _get_name(node.target), node.value
        elif isinstance(node, ast.Dict):
            yield from zip(map(_get_name, node.keys), node.values, strict=True)


def _list_arguments(nodes: Sequence[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    """Yield the parameter and the value of each argument that is passed to one of the script's own functions."""
    functions = {node.name: node.args for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        if isinstance(node, ast.Call) and _get_name(node.func) in functions:
            parameters = [parameter.arg for parameter in functions[_get_name(node.func)].args]
            yield from zip((name for name in parameters if name != "self"), node.args, strict=False)
            yield from ((keyword.arg, keyword.value) for keyword in node.keywords if keyword.arg)


def _are_local(variable: str, nodes: Sequence[ast.AST]) -> bool:
    """Return whether a variable bounds a training loop within a round, under its own name or one that it is passed on to."""
    bindings = [*_list_assignments(nodes), *_list_arguments(nodes)]
    names = {variable}
    while added := {name for name, value in bindings if name and _derives_from(value, names)} - names:
        names |= added

    return any(_get_name(part) in names for length in _list_lengths(nodes) for part in ast.walk(length))


def _derives_from(value: ast.expr, names: set[str]) -> bool:
    """Return whether a value is one of these variables, or arithmetic on one, such as ``epochs * len(loader)``."""
    if isinstance(value, ast.BinOp):
        return _derives_from(value.left, names) or _derives_from(value.right, names)
    if isinstance(value, ast.Call) and _get_name(value.func) in ("int", "round", "ceil", "min", "max"):
        return any(_derives_from(argument, names) for argument in value.args)
    return _get_name(value) in names


def _list_lengths(nodes: Sequence[ast.AST]) -> Iterator[ast.expr]:
    """Yield the expressions that bound a loop other than that over the rounds, or a library's own training."""
    for node in nodes:
        if isinstance(node, ast.For | ast.While) and not _takes_tasks(node):
            yield node.iter if isinstance(node, ast.For) else node.test
        elif isinstance(node, ast.Call):
            is_fit = _get_name(node.func) == "fit"
            is_schedule = re.search(r"LR|[Ss]chedule", _get_name(node.func)) is not None
            for keyword in node.keywords:
                if is_fit or (keyword.arg in _TRAINER_KEYWORDS and not is_schedule):
                    yield keyword.value


def _takes_tasks(loop: ast.For | ast.While) -> bool:
    return any(isinstance(node, ast.Call) and _get_name(node.func) in _ROUND_CALLS for node in ast.walk(loop))


def _get_name(node: ast.AST | None) -> str:
    """Return ``epochs`` for ``epochs``, ``args.epochs``, ``config["epochs"]`` and ``"epochs"``; otherwise nothing."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return node.attr
    if isinstance(node, ast.Subscript):
        return _get_name(node.slice)
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return ""


def _read_count(node: ast.expr | None) -> int | None:
    """Return the value of a literal that is a positive whole number, such as ``5``, ``5.0`` or ``"5"``."""
    if not isinstance(node, ast.Constant):
        return None

    digits = str(node.value).removesuffix(".0")
    return int(digits) if digits.isdecimal() and int(digits) > 0 else None
