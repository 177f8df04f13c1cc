"""The import paths and spellings of 0.2.0 give today's objects, at run time and to type checkers."""

import json
import pickle
import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib import import_module
from pathlib import Path

import pytest

import hansa as hs
from hansa._compat.modules import INTERNAL, PUBLIC
from hansa._compat.names import RENAMED
from hansa._lazy import read_stub

SOURCE = Path(hs.__file__).parent
ROOT = SOURCE.parents[1]
HEAVY_LIBRARIES = (
    "torch.*,jax.*,keras.*,flax.*,transformers.*,peft.*,lightning.*,mlflow.*,wandb.*,ray.*,datasets.*,optuna.*,onnx.*,"
    "hypothesis.*,psycopg.*,opentelemetry.*,xgboost.*,lightgbm.*"
)
"""Libraries that mypy need not read to resolve Hansa's names. They would take most of its time."""
PACKAGE_ALIASES = [
    (".".join(stub.parent.relative_to(SOURCE.parent).parts), name)
    for stub in sorted(SOURCE.rglob("__init__.pyi"))
    for name in read_stub(stub).aliases
]


@pytest.mark.parametrize("old", PUBLIC)
def test_public_path_imports_the_current_module_without_a_warning(old):
    assert import_module(old) is import_module(PUBLIC[old])


def test_every_internal_path_has_a_successor():
    for new in INTERNAL.values():
        path = SOURCE.joinpath(*new.split(".")[1:])
        assert path.with_suffix(".py").is_file() or (path / "__init__.py").is_file(), new


@pytest.mark.slow
def test_internal_path_warns_at_the_users_line(tmp_path):
    program = tmp_path / "program.py"
    program.write_text("import hansa as hs\nfrom hansa.horizontal.fedavg import FedAvg\nassert FedAvg is hs.FedAvg\n")
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, check=True)
    assert "program.py:2: DeprecationWarning" in done.stderr and "hansa.horizontal.optimization.fedavg" in done.stderr


@pytest.mark.slow
def test_moved_module_is_an_attribute_after_a_bare_import():
    code = "import hansa as hs; print(hs.learner.__name__, hs.transfer.__name__, hs.protocol.Occasion.__name__)"
    done = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["hansa.core.learner", "hansa.distillation", "RoundContext"]


@pytest.mark.parametrize(("package", "name"), PACKAGE_ALIASES)
def test_star_import_still_provides_a_former_export(package, name):
    namespace = {}
    exec(f"from {package} import *", namespace)
    assert namespace[name] is getattr(import_module(package), name)


def test_a_pickled_class_of_a_former_path_loads():
    assert pickle.loads(b"chansa.events\nRepeated\n.") is import_module("hansa.core.privacy.events").SelfComposed


@pytest.fixture(scope="module")
def installed_wheel(tmp_path_factory):
    """Return the Python of an environment that has Hansa from a wheel, and can import this environment's libraries."""
    folder = tmp_path_factory.mktemp("wheel")
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder], cwd=ROOT, check=True)
    (wheel,) = folder.glob("*.whl")

    venv.create(folder / "venv")
    (site_packages,) = folder.glob("venv/lib/*/site-packages")
    shutil.unpack_archive(wheel, site_packages, "zip")

    # A folder that a .pth file names has its own .pth files ignored, so the editable install stays invisible.
    (site_packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "venv" / "bin" / "python"


def list_former_imports():
    """Return each former export of a package, and each name that a release offered in a module that has moved."""
    imports = set(PACKAGE_ALIASES)
    for former_module, module in PUBLIC.items():
        imports.update((former_module, name) for name in RENAMED.get(module, ()))

    surface = json.loads((ROOT / "tests/releases/386ca667/surface.json").read_text())
    for module, names in surface["names"].items():
        if module in PUBLIC:
            imports.update((module, name) for name in names)

    return sorted(imports)


@pytest.mark.slow
def test_former_paths_and_names_import_and_type_check_from_a_wheel(installed_wheel, tmp_path, monkeypatch):
    lines = [f"import {module}" for module in PUBLIC]
    for number, (module, name) in enumerate(list_former_imports()):
        lines.append(f"from {module} import {name} as name{number}")

    # This mistake shows that the names keep their types, and are not merely `Any`.
    lines += ["from hansa.protocol import Occasion", "def wrong(occasion: Occasion) -> str: return occasion.round"]
    (tmp_path / "program.py").write_text("\n".join(lines))
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = True\n[mypy-{HEAVY_LIBRARIES}]\nfollow_imports = skip\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)

    subprocess.run([installed_wheel, "program.py"], check=True)

    command = [sys.executable, "-m", "mypy", "--no-error-summary", "--python-executable", installed_wheel, "program.py"]
    report = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    assert report.count("error:") == 1, report
    assert f":{len(lines)}: error: Incompatible return value" in report


def test_the_source_tree_has_no_stub_without_a_module():
    assert [stub for stub in SOURCE.rglob("*.pyi") if not stub.with_suffix(".py").exists()] == []
