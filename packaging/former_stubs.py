"""A Hatch build hook that adds a type stub to the wheel for each former module path.

At run time an import hook serves paths such as ``hansa.learner``. Type checkers run no import hooks, so they need a
file at each path. The stubs are generated from the hook's own tables, which keeps them out of the source tree.
"""

import ast
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_HEADER = "# A former import path, generated from the tables of hansa._compat."

_OTHER_IMPORTS = {
    "hansa.learner": [
        "from hansa._compat.former_checks import SupportsPartialTraining, require_plain as require_plain",
        "TrainsParts = SupportsPartialTraining",
    ],
    "hansa.horizontal.rounds": ["from hansa.horizontal.engine.round import *"],
    "hansa.plan_folder": ["from hansa.config.source_strings import FILE_OPTIONS as FILE_OPTIONS"],
}
"""By former module, the imports of the names that its successor does not define."""


class FormerStubsHook(BuildHookInterface):
    """Write the stubs to a temporary folder, and have Hatch copy them into the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._folder = tempfile.TemporaryDirectory()

        # An editable install reads the package from the source tree. Stubs would form a second package beside it.
        if version == "editable":
            return

        for path, text in generate_stubs(Path(self.root, "src", "hansa")).items():
            stub = Path(self._folder.name, path)
            stub.parent.mkdir(parents=True, exist_ok=True)
            stub.write_text(text, encoding="utf-8")
            build_data["force_include"][str(stub)] = path

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._folder.cleanup()


def generate_stubs(package: Path) -> dict[str, str]:
    """Return the text of each stub by its path in the wheel."""
    successors = _read_table(package / "_compat" / "modules.py", "PUBLIC")
    renamed = _read_table(package / "_compat" / "names.py", "RENAMED")

    stubs = {}
    for former_module, module in successors.items():
        lines = [_HEADER, f"from {module} import *", *_OTHER_IMPORTS.get(former_module, [])]
        for former_name, name in renamed.get(module, {}).items():
            lines.append(f"from {module} import {name} as {name}")
            lines.append(f"{former_name} = {name}")

        is_package = any(other.startswith(f"{former_module}.") for other in successors)
        path = former_module.replace(".", "/") + ("/__init__.pyi" if is_package else ".pyi")
        stubs[path] = "\n".join(lines) + "\n"

    return stubs


def _read_table(file: Path, name: str) -> Any:
    """Return the literal that a module assigns to ``name``. Hansa cannot be imported while its wheel is built."""
    for statement in ast.parse(file.read_bytes()).body:
        if isinstance(statement, ast.AnnAssign) and ast.unparse(statement.target) == name:
            return ast.literal_eval(statement.value)

    raise LookupError(f"{file} does not define {name}")
