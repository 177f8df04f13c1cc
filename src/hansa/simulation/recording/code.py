"""Digests of the user's code: model factories, modules, losses, custom protocols, loaders and scripts.

A function is identified by its bytecode, not by its source file. Bytecode is what runs, even after the file was edited. It
also exists for a lambda or a notebook cell, and it does not change with comments or docstrings. However, each version
of Python has its own bytecode. A second, portable digest therefore covers the functions' source text, for a run that resumes
under another version.

A digest follows the functions, classes, constants and arrays that the code refers to. It stops at installed packages,
whose versions are in ``environment.json``. It leaves out what the code itself changes, such as a counter or a cache,
because that would differ when the run is resumed. It also leaves out variables that are named like a seed, so that the
repetitions of an experiment have one digest.
"""

from __future__ import annotations

import ast
import dataclasses
import dis
import importlib
import importlib.util
import inspect
import os
import re
import site
import sys
import sysconfig
import tokenize
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cache, cached_property, lru_cache, partial
from operator import attrgetter
from pathlib import Path, PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, final

import numpy as np

from hansa.config import schema
from hansa.config.programs import Program
from hansa.config.source_strings import Source
from hansa.simulation.recording.hashing import digest, digest_array, list_files, sample_indices

_IMPORT_PATH: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_][\w.]*")
_CODE_SETTINGS: Final = ("model", "app", "main", "trainer", "train", "test", "loss", "initial", "function")
_SCALARS: Final = (type(None), bool, int, float, complex, str, bytes)
_MUTATING_METHODS: Final = frozenset(
    ("append", "appendleft", "extend", "insert", "pop", "remove", "setdefault", "clear")
)
_CONTAINERS: Final = (list, dict, set, deque, np.ndarray)
_CONSTRUCTORS: Final = ("__init__", "__post_init__")
_TRAINING_HOOKS: Final = ("forward", "__call__", "train", "eval")
_SCRIPT_SUFFIXES: Final = (".py", ".sh", ".R", ".jl", ".js")
_MAX_DEPTH: Final = 40
_MAX_ITEMS: Final = 1000
"""The number of evenly spaced items that are covered of a longer list or dict."""


@final
@dataclasses.dataclass
class CodeDigests:
    """The digests of the code behind some settings, by their dotted paths; see :class:`~hansa.artifacts.manifest.Manifest`."""

    code: dict[str, str] = dataclasses.field(default_factory=dict)
    portable: dict[str, str] = dataclasses.field(default_factory=dict)
    weights: dict[str, str] = dataclasses.field(default_factory=dict)
    unverified: dict[str, str] = dataclasses.field(default_factory=dict)

    def add(self, path: str, value: Any) -> None:
        """Add all that a plan file does not say of a component: its class if it is the user's, and its settings' code."""
        if isinstance(value, str):
            self._add_import_path(path, value)
        elif isinstance(value, _SCALARS):
            return
        elif isinstance(value, Mapping):
            for key, item in value.items():
                self.add(f"{path}.{key}", item)
        elif isinstance(value, tuple | list):
            for index, item in enumerate(value):
                self.add(f"{path}[{index}]", item)
        elif dataclasses.is_dataclass(value) and not isinstance(value, type) and not _is_torch_module(value):
            self._add_object(path, type(value))
            for field in schema.list_setting_fields(value):
                self.add(f"{path}.{field.name}", getattr(value, field.name))
        else:
            self._add_object(path, value)

    def _add_import_path(self, path: str, text: str) -> None:
        """Add the object that a setting names as ``module:name``, so that it has the digest of the object itself."""
        names_code = path.rpartition(".")[2] in _CODE_SETTINGS
        if names_code and text and os.path.isdir(text):  # a Flower project
            files = [Path(file) for file in list_files(text) if file.endswith((".py", "pyproject.toml"))]
            self.code[path] = digest([file.read_bytes() for file in files])
            return
        if not _IMPORT_PATH.fullmatch(text):
            return

        try:
            target = _import_if_users(text)
        except Exception:  # The learner reports its own error, if it needs the module in this process at all.
            if names_code:
                self.unverified[f"code.{path}"] = f"{text} cannot be imported here"
            return

        if target is not None:
            self._add_object(path, target)

    def _add_object(self, path: str, value: Any) -> None:
        is_named_in_plan = isinstance(value, type | FunctionType | BuiltinFunctionType) and not _has_own_state(value)
        if is_named_in_plan and not _is_users(value):
            return

        try:
            self.code[path], self.portable[path] = digest_with_source(value)
            if _is_torch_module(value):
                self.weights[path] = _digest_weights(value)
        except Exception as error:  # The attributes of a user's object may raise anything, and must not stop the run.
            self.unverified[f"code.{path}"] = f"inspecting it raised {type(error).__name__}"

    def add_program(self, name: str, program: Program) -> None:
        """Add a program's arguments, the scripts among them, and the Python modules that these import from their folder."""
        path = f"programs.{name}"
        arguments = []
        scripts = []
        for position, argument in enumerate(program.command):
            file = Path(program.folder, argument)
            if position and program.command[position - 1] == "-m":
                file = Path(program.folder, *argument.split(".")).with_suffix(".py")

            if file.suffix in _SCRIPT_SUFFIXES and file.is_file():
                scripts += _list_imported_files(file)
            elif position:  # the interpreter's path differs between machines
                arguments.append(argument)

        self.code[path] = digest(arguments, [script.read_bytes() for script in scripts])
        if not scripts:
            self.unverified[f"code.{path}"] = "its command names no script file"


def _import_if_users(text: str) -> Any:
    """Return the object that ``module:name`` names; None if that would import an installed package."""
    module_name, _, name = text.partition(":")
    if module_name not in sys.modules:
        specification = importlib.util.find_spec(module_name.partition(".")[0])
        if specification is not None and specification.origin is not None and _is_installed(specification.origin):
            return None

    return attrgetter(name)(importlib.import_module(module_name))


def digest_object(value: Any) -> str:
    """Return the digest of a function, a class or any other object, with the user's code that it refers to.

    >>> def scale(factor):
    ...     return lambda x: factor * x
    >>> digest_object(scale(2)) == digest_object(scale(2)), digest_object(scale(2)) == digest_object(scale(3))
    (True, False)
    """
    return digest_with_source(value)[0]


def digest_with_source(value: Any) -> tuple[str, str]:
    """Return :func:`digest_object` and the portable digest, which is empty if the first covers no bytecode."""
    # Which attributes are read, and which are state, is known only once all code has been seen.
    usage = _Usage()
    while True:
        known_code = len(usage.seen)
        description = _Walk(usage).describe(value, 0)
        if len(usage.seen) == known_code:
            return digest(description), _digest_source(usage.seen) if usage.seen else ""


def _digest_source(blocks: set[CodeType]) -> str:
    """Return a digest of the text of those named functions whose source is available."""
    texts = set()
    for block in blocks:
        # Versions differ in the blocks of expressions, classes and annotations. A lambda's line may also hold the rounds.
        is_function = bool(block.co_flags & inspect.CO_OPTIMIZED) and block.co_name != "__annotate__"
        if is_function and block.co_name.isidentifier() and not block.co_filename.startswith("<"):
            with suppress(OSError, SyntaxError, tokenize.TokenError):  # its file was removed or edited
                texts.add(inspect.getsource(block).strip())
    return digest(sorted(texts))


@final
@dataclasses.dataclass
class _Usage:
    """How the code that was seen so far uses its variables.

    Args:
        seen: that code.
        mentioned: the names and strings in it, which include the attributes and keys that it reads.
        used_after_construction: the names that it mentions outside constructors, which include the methods that it calls.
        variables: the global or nonlocal variables to which it assigns.
        attributes: the attributes to which it assigns outside constructors, each with the functions that do so.
        containers: the names of the lists, dicts and arrays that it may change in place.
        whole_tables: the names of the dicts of which it reads every entry.
    """

    seen: set[CodeType] = dataclasses.field(default_factory=set)
    mentioned: set[str] = dataclasses.field(default_factory=set)
    used_after_construction: set[str] = dataclasses.field(default_factory=set)
    variables: set[str] = dataclasses.field(default_factory=set)
    attributes: dict[str, set[str]] = dataclasses.field(default_factory=dict)
    containers: set[str] = dataclasses.field(default_factory=set)
    whole_tables: set[str] = dataclasses.field(default_factory=set)

    def add(self, code: CodeType) -> None:
        if code in self.seen:
            return

        self.seen.add(code)
        self.mentioned.update(code.co_names, (constant for constant in code.co_consts if isinstance(constant, str)))
        self.mentioned.update(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])  # for `Net(**config)`
        changes_attributes = code.co_name not in _CONSTRUCTORS
        if changes_attributes:
            self.used_after_construction.update(code.co_names)

        # In `log.append(x)` and `cache[key] = x`, the container is the last variable that was loaded on that line.
        loaded: list[str] = []
        line = None
        for instruction in _disassemble(code):
            if instruction.positions is not None and instruction.positions.lineno != line:
                line = instruction.positions.lineno
                loaded = []

            name = instruction.argval
            is_nonlocal = instruction.opname == "STORE_DEREF" and name in code.co_freevars
            is_attribute = instruction.opname == "STORE_ATTR" and changes_attributes
            is_load = instruction.opname in ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_ATTR", "LOAD_METHOD")
            if instruction.opname == "STORE_GLOBAL" or is_nonlocal:
                self.variables.add(name)
            elif is_attribute:
                self.attributes.setdefault(name, set()).add(code.co_name)
            elif instruction.opname == "STORE_SUBSCR":
                self.containers.update(loaded[-2:])  # one of them may be the key
            elif is_load and name in _MUTATING_METHODS:
                self.containers.update(loaded[-1:])
            elif instruction.opname == "DICT_MERGE" or (is_load and name in ("values", "items")):
                self.whole_tables.update(loaded[-1:])
            elif is_load:
                loaded.append(name)

    def is_setting(self, name: object, value: object, is_attribute: bool) -> bool:
        """Return whether a variable, attribute or key belongs in the digest."""
        is_assigned = name in (self.attributes if is_attribute else self.variables)
        is_mutated = name in self.containers and isinstance(value, _CONTAINERS)
        return not (is_assigned or is_mutated or _is_named_like_seed(name))

    def is_layer_state(self, name: str) -> bool:
        """Return whether training may assign to an attribute of a PyTorch module.

        Training enters a module only through ``forward`` and a few hooks. Any other method that is not called from there, such
        as a constructor's helper or a setter, has configured the module before the run.
        """
        writers = self.attributes.get(name, set())
        return any(writer in _TRAINING_HOOKS or writer in self.used_after_construction for writer in writers)


@final
class _Walk:
    """One pass over the objects that a value refers to, which describes them by plain values."""

    def __init__(self, usage: _Usage) -> None:
        self._usage = usage
        self._visited: dict[int, tuple[int, object]] = {}  # the objects stay alive, since Python may reuse an id

    def describe(self, value: Any, depth: int) -> object:
        """Return a description whose ``repr`` is the same in every process."""
        if isinstance(value, Enum | PurePath | range | np.generic | np.dtype):
            return str(value)
        if isinstance(value, _SCALARS):
            return value
        if isinstance(value, Source):  # in a dataset that the code refers to; stored runs have the digest of its text
            return value.text
        if isinstance(value, np.ndarray) or _is_torch_instance(value, "Tensor"):
            return digest_array(value)
        if depth > _MAX_DEPTH:
            return type(value).__name__
        if isinstance(value, set | frozenset):
            return sorted(repr(self.describe(item, depth + 1)) for item in value)
        if isinstance(value, tuple | list):
            items = [value[index] for index in sample_indices(len(value), _MAX_ITEMS)]
            return len(value), [self.describe(item, depth + 1) for item in items]

        # Functions and classes refer to each other in cycles.
        if id(value) in self._visited:
            return "visited", self._visited[id(value)][0]
        self._visited[id(value)] = (len(self._visited), value)
        return self._describe_object(value, depth + 1)

    def _describe_object(self, value: Any, depth: int) -> object:
        if isinstance(value, dict):
            return self._describe_table(value, depth)
        if isinstance(value, partial):
            return self.describe((value.func, value.args), depth), self._describe_variables(
                value.keywords, depth, are_attributes=False
            )
        if isinstance(value, MethodType):
            return self.describe((value.__func__, value.__self__), depth)
        if isinstance(value, property):
            return self.describe(value.fget, depth)
        if isinstance(value, cached_property):
            self._usage.attributes.setdefault(str(value.attrname), set()).add(str(value.attrname))
            return self.describe(value.func, depth)
        if isinstance(value, ModuleType):
            return self._describe_module(value, depth)
        if isinstance(value, type):
            return self._describe_class(value, depth)
        if isinstance(value, FunctionType):
            return self._describe_function(value, depth)
        if isinstance(value, BuiltinFunctionType):
            return value.__name__
        if _is_torch_module(value):
            return self._describe_torch_module(value, depth)
        return self._describe_instance(value, depth)

    def _describe_variables(self, variables: Mapping[str, Any], depth: int, *, are_attributes: bool = True) -> object:
        names = sorted(name for name, value in variables.items() if self._usage.is_setting(name, value, are_attributes))
        return [(name, self._describe_variable(name, variables[name], depth)) for name in names]

    def _describe_variable(self, name: str, value: Any, depth: int) -> object:
        if name in self._usage.whole_tables and isinstance(value, dict):
            return self._describe_entries(value, list(value), depth + 1)
        return self.describe(value, depth)

    def _describe_table(self, table: Mapping[Any, Any], depth: int) -> object:
        """Describe the entries that the code mentions, or else all. Others, such as the rounds in a config, may change."""
        mentioned = [key for key in table if key in self._usage.mentioned]
        return self._describe_entries(table, mentioned or list(table), depth)

    def _describe_entries(self, table: Mapping[Any, Any], keys: list[Any], depth: int) -> object:
        settings = [key for key in keys if self._usage.is_setting(key, table[key], is_attribute=False)]
        return self.describe([(key, table[key]) for key in settings], depth)

    def _describe_module(self, module: ModuleType, depth: int) -> object:
        if not _is_users(module):
            return module.__name__

        names = [name for name in vars(module) if name in self._usage.mentioned and not name.startswith("__")]
        return self._describe_variables({name: vars(module)[name] for name in names}, depth, are_attributes=False)

    def _describe_class(self, kind: type, depth: int) -> object:
        if not _is_users(kind):
            return kind.__qualname__

        members = {}
        for name, member in vars(kind).items():
            is_code = isinstance(member, FunctionType | property | cached_property | staticmethod | classmethod)
            if is_code or not name.startswith("_"):
                members[name] = member.__func__ if isinstance(member, staticmethod | classmethod) else member

        return self.describe(kind.__bases__, depth), self._describe_variables(members, depth)

    def _describe_function(self, function: FunctionType, depth: int) -> object:
        code = function.__code__
        captured = {}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                captured[name] = cell.cell_contents

        # A library's decorator or factory may hold the user's function.
        if _is_installed(code.co_filename):
            callables = {name: value for name, value in captured.items() if callable(value) and _is_users(value)}
            return function.__qualname__, self._describe_variables(callables, depth, are_attributes=False)

        blocks = list(_list_code_blocks(code))
        for block in blocks:
            self._usage.add(block)

        names = {name for block in blocks for name in block.co_names if not name.startswith("__")}
        variables = {name: function.__globals__[name] for name in names if name in function.__globals__}
        parameters = code.co_varnames[: code.co_argcount]
        variables |= dict(zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False))
        variables |= (function.__kwdefaults__ or {}) | captured

        instructions = [_describe_instructions(block) for block in blocks]
        return instructions, self._describe_variables(variables, depth, are_attributes=False)

    def _describe_torch_module(self, module: Any, depth: int) -> object:
        """Describe the architecture. The weights of a module that a factory refers to are a warm start, so they count."""
        layers = []
        for name, layer in module.named_modules():
            kind = self.describe(type(layer), depth)
            settings = []
            for key, value in sorted(vars(layer).items()):
                if _is_layer_setting(key, value) and not self._usage.is_layer_state(key):
                    settings.append((key, self.describe(value, depth)))
            layers.append((name, kind, settings))

        is_root = depth == 1
        return layers, None if is_root else _digest_weights(module)

    def _describe_instance(self, value: Any, depth: int) -> object:
        kind = self.describe(type(value), depth)
        attributes = dict(getattr(value, "__dict__", {}))
        if dataclasses.is_dataclass(value):
            attributes = {field.name: getattr(value, field.name) for field in schema.list_setting_fields(value)}

        # A library's object keeps its state in private attributes. Of other objects, only what the code reads counts.
        if not _is_users(type(value)):
            public = {name: item for name, item in attributes.items() if not name.startswith("_")}
            if callable(value):
                public["function"] = attributes.get("__wrapped__")
            elif not dataclasses.is_dataclass(value) and depth > 1:
                public = {name: item for name, item in public.items() if name in self._usage.mentioned}
            return kind, self._describe_variables(public, depth)

        mentioned = {name: item for name, item in attributes.items() if name in self._usage.mentioned}
        return kind, self._describe_variables(mentioned, depth)


def _list_code_blocks(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions and classes that are defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_code_blocks(constant)


@lru_cache(maxsize=1024)
def _disassemble(code: CodeType) -> tuple[dis.Instruction, ...]:
    return tuple(dis.get_instructions(code))


@cache
def _describe_instructions(code: CodeType) -> str:
    """Return a digest of the instructions with their arguments, which a docstring or a file name does not affect."""
    instructions: list[tuple[str, object]] = []
    for instruction in _disassemble(code):
        argument = instruction.argval
        if isinstance(argument, CodeType):
            argument = None
        elif isinstance(argument, frozenset):  # its order differs between processes
            argument = sorted(map(repr, argument))

        # A class that is defined inside a function stores these as constants.
        if instruction.opname == "STORE_NAME" and argument in ("__doc__", "__firstlineno__", "__qualname__"):
            instructions.pop()
        else:
            instructions.append((instruction.opname, argument))

    return digest(instructions)


def _is_layer_setting(name: str, value: object) -> bool:
    is_plain = isinstance(value, (*_SCALARS, tuple, FunctionType, BuiltinFunctionType))
    return is_plain and not name.startswith("_") and name != "training" and not _is_named_like_seed(name)


def _is_named_like_seed(name: object) -> bool:
    return "seed" in str(name).lower()


def _digest_weights(module: Any) -> str:
    tensors = module.state_dict().items()
    return digest([(name, digest_array(tensor)) for name, tensor in tensors if _is_torch_instance(tensor, "Tensor")])


def _is_torch_instance(value: object, class_name: str) -> bool:
    kind = getattr(sys.modules.get("torch"), class_name, None)
    return kind is not None and isinstance(value, kind)


def _is_torch_module(value: object) -> bool:
    kind = getattr(sys.modules.get("torch.nn"), "Module", None)
    return kind is not None and isinstance(value, kind)


def _has_own_state(value: Any) -> bool:
    """Return whether a function is a closure, which its name alone does not determine."""
    return isinstance(value, FunctionType) and value.__closure__ is not None


def _is_users(value: Any) -> bool:
    """Return whether a module, class or function is defined outside Python, Hansa and the installed packages."""
    module_name = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
    if not isinstance(module_name, str) or module_name.partition(".")[0] in ("hansa", *sys.builtin_module_names):
        return False

    file = getattr(sys.modules.get(module_name), "__file__", None)
    return module_name == "__main__" or file is None or not _is_installed(file)


@cache
def _is_installed(file: str) -> bool:
    """Return whether a file belongs to Python, Hansa or an installed package."""
    if file.startswith("<frozen") or file in ("built-in", "frozen"):
        return True

    path = Path(file)
    roots: list[str | Path] = [sysconfig.get_path("stdlib"), *site.getsitepackages(), Path(__file__).parents[2]]
    return "site-packages" in path.parts or any(path.is_relative_to(root) for root in roots)


def _list_imported_files(script: Path) -> list[Path]:
    """Return a script, and the Python files below its folder that it imports, directly or through others."""
    files = [script]
    for file in files:  # the list grows while the loop runs over it
        for module in _list_imports(file):
            for folder in (script.parent, file.parent):
                stem = folder.joinpath(*module.split("."))
                candidates = (stem.with_name(f"{stem.name}.py"), stem / "__init__.py")
                files += [candidate for candidate in candidates if candidate.is_file() and candidate not in files]
    return files


def _list_imports(file: Path) -> Iterator[str]:
    """Yield the names that a Python file imports, any of which may be a module."""
    try:
        tree = ast.parse(file.read_bytes())
    except SyntaxError, ValueError:  # it is in another language, or running it will report the error
        return

    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (alias.name for alias in node.names if alias.name != "*")
