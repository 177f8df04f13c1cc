"""Try the lowest declared version of each direct dependency of the base and of ``site``: ``make lowest``.

After a new user's first steps and the demo, it runs the tests of the databases, because the hub's store relies on details
of its driver that differ between versions.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from smoke import ROOT, check_wheel

# The tests open a recorded hub that has a fleet, which needs onnxruntime.
TEST_TOOLS = ("hypothesis", "pytest", "pytest-randomly", "onnxruntime")
TESTS = (
    "tests/deployment/store",
    "tests/deployment/hub/test_failover.py",
    "tests/releases/test_postgresql_hub.py",
    "tests/data/readers/test_sql.py",
)
# With an unsuitable driver, the tests of the database's deadline would wait for ever.
HANG_OPTIONS = ("-o", "faulthandler_timeout=300", "-o", "faulthandler_exit_on_timeout=true")
# Old libraries use what their own, newer dependencies have deprecated.
WARNING_OPTIONS = ("-W", "ignore::DeprecationWarning")


def pin_test_tools() -> list[str]:
    """Return the lines of ``constraints.txt`` that pin the tools of the tests."""
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    return [line for line in lines if line.partition("==")[0] in TEST_TOOLS]


def main() -> None:
    """Install the lowest versions, and run the demo and the tests with them."""
    with tempfile.TemporaryDirectory(prefix="hansa-lowest-") as name:
        environment = check_wheel(Path(name), lowest_of="site")
        python = environment.bin / "python"
        environment.run(python, "-m", "pip", "install", *pin_test_tools())

        command = [python, "-m", "pytest", "-q", "-ra", "-m", "not explore", *HANG_OPTIONS, *WARNING_OPTIONS, *TESTS]
        tests = subprocess.run(command, cwd=ROOT, env=environment.variables, check=False)
    sys.exit(tests.returncode)


if __name__ == "__main__":
    main()
