"""Install Hansa as its users do, outside the checkout, and train on real data: ``make smoke``.

Two fresh environments get the base alone: one from a built wheel, with the lowest versions that ``pyproject.toml`` declares, and one from a
git URL, with the versions of ``constraints.txt``. Each then gets the extra ``site`` by the command that ``hansa demo`` suggests.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parent.parent
MIN_ACCURACY = 0.9  # random guessing gives 0.1
EVERY_HELP = """
import typer
from hansa.cli import main
from hansa.cli.app import application

def visit(command, words):
    try:
        main([*words, "--help"])
    except SystemExit as end:
        assert end.code == 0, words
    context = typer.Context(command)
    names = command.list_commands(context) if hasattr(command, "list_commands") else []
    return 1 + sum(visit(command.get_command(context, name), [*words, name]) for name in names)

print(visit(typer.main.get_command(application()), []))
"""


class Environment:
    """A new virtual environment with an empty working directory, in which pip obeys ``constraints``."""

    def __init__(self, folder: Path, constraints: Path) -> None:
        self.folder, self.bin = folder, folder / "venv" / "bin"
        inherited = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "HANSA_HOME")}
        self.variables = {**inherited, "PIP_CONSTRAINT": constraints.as_uri(), "PIP_COMPILE": "0"}
        folder.mkdir()
        self.run(sys.executable, "-m", "venv", "venv")

    def run(self, *command: str | Path, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Run a command, and end the check unless it exits with ``status``."""
        process = subprocess.run(
            command, cwd=self.folder, env=self.variables, capture_output=True, text=True, check=False
        )
        if process.returncode != status or "Traceback" in process.stderr:
            sys.exit(
                f"{command} exited with {process.returncode}, expected {status}\n{process.stdout}\n{process.stderr}"
            )
        return process

    def hansa(self, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Run the installed command."""
        return self.run(self.bin / "hansa", *arguments, status=status)

    def train(self, *arguments: str) -> None:
        """Run a command that trains, and check the test accuracy of its last round."""
        events = map(json.loads, self.hansa(*arguments, "--json").stdout.splitlines())
        metrics = [event.get("metrics") or {} for event in events]
        accuracy = [entry["test_accuracy"] for entry in metrics if "test_accuracy" in entry][-1]
        print(f"  hansa {' '.join(arguments)}: test accuracy {accuracy:.3f}")
        if accuracy < MIN_ACCURACY:
            sys.exit(f"expected at least {MIN_ACCURACY}")


def list_requirements(extra: str) -> list[Requirement]:
    """Return the direct requirements of the base and of an extra, including those of the extras that it names."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    pending = [*project["dependencies"], f"hansa[{extra}]"]

    requirements = []
    while pending:
        requirement = Requirement(pending.pop())
        if requirement.name == "hansa":
            pending += [line for name in requirement.extras for line in project["optional-dependencies"][name]]
        elif requirement.marker is None or requirement.marker.evaluate():
            requirements.append(requirement)
    return requirements


def pin_lowest_versions(extra: str) -> list[str]:
    """Return a pin at the lower bound of each direct requirement of the base and of an extra.

    The pins are exact, so a bound that names no release, or that conflicts with another, fails the installation.
    """
    pins = set()
    for requirement in list_requirements(extra):
        bounds = [specifier.version for specifier in requirement.specifier if specifier.operator == ">="]
        if not bounds:
            sys.exit(f"{requirement} has no lower bound")
        pins.add(f"{requirement.name}=={bounds[0]}")
    return sorted(pins)


def build_wheel(folder: Path) -> Path:
    """Build the wheel, and check that it has every file of the package: stubs and data are read at run time."""
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder], cwd=ROOT, check=True)
    (wheel,) = folder.glob("*.whl")
    files = [path for path in (ROOT / "src" / "hansa").rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    with zipfile.ZipFile(wheel) as archive:
        if missing := {path.relative_to(ROOT / "src").as_posix() for path in files} - set(archive.namelist()):
            sys.exit(f"the wheel lacks {sorted(missing)}")
    return wheel


def commit_source(folder: Path) -> str:
    """Commit the working tree's package to a new repository, and return its URL."""
    for name in ("src", "packaging"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder / name)

    git = ["git", "-c", "user.name=smoke", "-c", "user.email=smoke@example.org", "-c", "commit.gpgsign=false"]
    for arguments in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message", "Add the package"]):
        subprocess.run([*git, *arguments], cwd=folder, check=True)
    return f"git+file://localhost{folder}"


def check(environment: Environment, source: str) -> None:
    """Install the base from ``source``, and follow a new user's first steps."""
    environment.run(environment.bin / "python", "-m", "pip", "install", source)
    environment.hansa("init")
    environment.hansa("explain", "plan.toml")
    environment.train("simulate", "plan.toml")
    environment.train("demo", "--simulate")
    environment.hansa("simulate", status=2)  # a usage error: some pairs of Typer and Click crash on it
    count = environment.run(environment.bin / "python", "-c", EVERY_HELP).stdout.splitlines()[-1]
    print(f"  --help of {count} commands")

    error = environment.hansa("demo", status=2).stderr
    _, _, suggested = error.strip().partition("needs the 'site' extra, which this machine lacks: ")
    if not suggested:
        sys.exit(f"hansa demo suggested no command that installs the extra: {error}")
    print(f"  {suggested}")
    environment.run("sh", "-c", suggested)
    environment.train("demo")


def check_wheel(folder: Path, lowest_of: str) -> Environment:
    """Check an installation from a wheel, with the lowest versions of the base and of this extra, and return it."""
    wheel = build_wheel(folder / "dist")
    pins = pin_lowest_versions(lowest_of)
    (folder / "lowest.txt").write_text("\n".join(pins), encoding="utf-8")

    print(f"from a wheel, with {' '.join(pins)}")
    environment = Environment(folder / "wheel", folder / "lowest.txt")
    check(environment, str(wheel))
    return environment


def main() -> None:
    """Check both installations."""
    with tempfile.TemporaryDirectory(prefix="hansa-smoke-") as name:
        folder = Path(name)
        check_wheel(folder, lowest_of="site")
        print("from a git URL")
        check(Environment(folder / "git", ROOT / "constraints.txt"), commit_source(folder / "repository"))


if __name__ == "__main__":
    main()
