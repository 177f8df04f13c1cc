"""Finds out what a training script does, by reading its source and that of the modules that it imports. Nothing is run."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from hansa.errors import ConfigError
from hansa.starter.script_epochs import Epochs, find_epochs

_CLIENT: Final = "hansa.client."
_LOOP_FUNCTIONS: Final = ("rounds", "receive", "send", "patch", "make_private", "is_evaluate")
_DATA_VARIABLE: Final = "HANSA_DATA"
_PATH_ARGUMENT: Final = re.compile(r"(--)?(data|dataset|train)[-_]?(dir|path|root|folder|file)|--(root|csv)")
"""Matches a command-line argument that clearly takes the data's path, such as ``data_dir`` or ``train-file``, with or without its dashes."""
_VAGUE_ARGUMENT: Final = re.compile(r"(--)?(data|dataset)")
"""Matches one that takes either the data's path or the name of a data set."""
_HUB_NAME: Final = re.compile(r"[\w-][\w.-]*(/[\w.-]+)?")


class ScriptOutline(NamedTuple):
    """What a script and its own modules do.

    Args:
        client_calls: the functions of :mod:`hansa.client` that they call.
        passes_evaluate: whether a call of ``rounds`` has an ``evaluate`` function.
        reads_data_variable: whether they mention the environment variable ``HANSA_DATA``.
        data_arguments: the command-line arguments that seem to name their data.
        pretrained_models: the models that they load from the Hugging Face Hub under a known name.
        has_unnamed_model: whether they load a pretrained model whose name only a run would show.
        epochs: their number of epochs, if the rounds take the place of these.
    """

    client_calls: frozenset[str]
    passes_evaluate: bool
    reads_data_variable: bool
    data_arguments: tuple[str, ...]
    pretrained_models: tuple[str, ...]
    has_unnamed_model: bool
    epochs: Epochs | None


class _Call(NamedTuple):
    """A call in a module.

    Args:
        function: the function's dotted name, with imported names in full, such as ``hansa.client.send``.
        first_text: its first argument if the module shows which string that is, and otherwise empty.
        node: the call itself.
    """

    function: str
    first_text: str
    node: ast.Call


def outline_script(script: str, files: Mapping[str, str]) -> ScriptOutline:
    """Return the outline of ``script``, given the text of each file of its folder by relative path.

    >>> text = "import hansa.client as fl\\nfor task in fl.rounds(model): fl.send(model)"
    >>> sorted(outline_script("train.py", {"train.py": text}).client_calls)
    ['rounds', 'send']

    Raises:
        ConfigError: one of its modules is not valid Python.
    """
    modules = _parse_with_imports(script, files)
    calls = [call for module in modules for call in _find_calls(module)]
    client_calls = [call for call in calls if call.function.startswith(_CLIENT)]

    loaded_models = dict.fromkeys(map(_name_pretrained_model, calls))
    saved_folders = {call.first_text for call in calls if call.function.endswith((".save_pretrained", ".save_model"))}

    constants = (node.value for module in modules for node in ast.walk(module) if isinstance(node, ast.Constant))
    called = frozenset(call.function.removeprefix(_CLIENT) for call in client_calls)

    # A patched trainer sends the model itself. It trains for its epochs in each round, and stretches its schedule.
    has_own_loop = "send" in called
    return ScriptOutline(
        client_calls=called,
        passes_evaluate=any(map(_passes_evaluate, client_calls)),
        reads_data_variable=_DATA_VARIABLE in constants,
        data_arguments=_find_data_arguments(calls),
        pretrained_models=tuple(name for name in loaded_models if name and name not in saved_folders),
        has_unnamed_model=any(call.function.endswith(".from_pretrained") and not call.first_text for call in calls),
        epochs=find_epochs(modules) if has_own_loop else None,
    )


def _parse_with_imports(script: str, files: Mapping[str, str]) -> list[ast.Module]:
    """Parse the script and the files that it imports, directly or not. Other scripts in its folder do not count."""
    modules: dict[str, ast.Module] = {}
    pending = [script]
    while pending:
        path = pending.pop()
        if path in modules or path not in files:
            continue

        try:
            modules[path] = ast.parse(files[path], path)
        except SyntaxError as error:
            raise ConfigError(f"{path}, line {error.lineno}, is not valid Python: {error.msg}") from None
        pending += _list_imported_files(modules[path], PurePosixPath(path))

    return list(modules.values())


def _list_imported_files(module: ast.Module, path: PurePosixPath) -> Iterator[str]:
    """Yield each file that an import of the module at ``path`` could mean."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            imported = [alias.name.split(".") for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            # A relative import starts at the module's package, and each further dot goes up by one.
            package = list(path.parts[: -node.level]) if node.level else []
            source = package + (node.module.split(".") if node.module else [])
            imported = [[*source, alias.name] for alias in node.names]
        else:
            continue

        for parts in imported:
            for length in range(1, len(parts) + 1):
                stem = "/".join(parts[:length])
                yield f"{stem}.py"
                yield f"{stem}/__init__.py"


def _find_calls(module: ast.Module) -> Iterator[_Call]:
    """Yield every call in a module."""
    full_names = _map_imported_names(module)
    constants = _map_string_constants(module)

    for node in ast.walk(module):
        if not isinstance(node, ast.Call):
            continue

        first_name, dot, rest = ast.unparse(node.func).partition(".")
        function = full_names.get(first_name, first_name) + dot + rest

        first_text = ""
        if node.args:
            variable = ast.unparse(node.args[0]).rpartition(".")[2]  # args.model is the argument --model
            first_text = _read_string(node.args[0]) or constants.get(variable, "")
        yield _Call(function, first_text, node)


def _map_imported_names(module: ast.Module) -> dict[str, str]:
    """Return the full dotted name behind each name that the module imports."""
    full_names: dict[str, str] = {}
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            full_names |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom):
            full_names |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}

    if full_names.get("*") == f"{_CLIENT}*":
        full_names |= {name: _CLIENT + name for name in _LOOP_FUNCTIONS}
    return full_names


def _map_string_constants(module: ast.Module) -> dict[str, str]:
    """Return the strings that the module assigns to its top-level names, or gives to its arguments as defaults."""
    constants: dict[str, str] = {}
    for node in ast.walk(module):
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(".add_argument"):
            names = (_read_string(option).lstrip("-").replace("-", "_") for option in node.args)
            constants |= dict.fromkeys(names, _read_string(_find_keyword(node, "default")))

    for statement in module.body:
        if isinstance(statement, ast.Assign):
            constants |= {ast.unparse(target): _read_string(statement.value) for target in statement.targets}
        elif isinstance(statement, ast.AnnAssign):
            constants[ast.unparse(statement.target)] = _read_string(statement.value)
    return constants


def _find_keyword(call: ast.Call, name: str) -> ast.expr | None:
    return next((keyword.value for keyword in call.keywords if keyword.arg == name), None)


def _read_string(node: ast.expr | None) -> str:
    """Return the value of a string literal; empty for any other expression."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return ""


def _passes_evaluate(call: _Call) -> bool:
    # A keyword without a name is a ** argument, which may hold it.
    keywords = {keyword.arg for keyword in call.node.keywords}
    return call.function == f"{_CLIENT}rounds" and (len(call.node.args) > 1 or bool(keywords & {"evaluate", None}))


def _find_data_arguments(calls: Sequence[_Call]) -> tuple[str, ...]:
    """Return the names under which argparse or click takes the data's path. A clear name wins over a vague one."""
    clear_names = []
    vague_names = []
    for call in calls:
        if not call.function.endswith((".add_argument", "click.option")):
            continue

        names = [_read_string(option) for option in call.node.args]
        clear_names += list(filter(_PATH_ARGUMENT.fullmatch, names))[:1]

        # Choices, or a default such as "cifar10", show that the argument selects one of several known data sets.
        default = _read_string(_find_keyword(call.node, "default"))
        has_name_as_default = bool(default) and default not in ("data", "dataset") and not {"/", "."} & set(default)
        if not has_name_as_default and _find_keyword(call.node, "choices") is None:
            vague_names += list(filter(_VAGUE_ARGUMENT.fullmatch, names))[:1]

    return tuple(dict.fromkeys(clear_names or vague_names))


def _name_pretrained_model(call: _Call) -> str:
    """Return the Hub's name of the model that a call loads; empty if it loads none, or one whose name is not known."""
    name = call.first_text
    if call.function == "timm.create_model":
        keywords = {keyword.arg: ast.unparse(keyword.value) for keyword in call.node.keywords}
        if keywords.get("pretrained") != "True":
            return ""
        if name.startswith(("hf-hub:", "hf_hub:")):
            return name.partition(":")[2]

        # Without a tag, as in resnet18.a1_in1k, only timm knows which weights are meant.
        return f"timm/{name}" if "." in name else ""

    if call.function.endswith(".from_pretrained") and _HUB_NAME.fullmatch(name):
        return name
    return ""
