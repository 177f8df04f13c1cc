"""Programs written against a recorded release still work, and what it stored still opens."""

import subprocess
import sys
import tomllib

import pytest

from tests.releases.check import RELEASES, check
from tests.releases.harness import HERE, ROOT
from tests.releases.record import hash_folder
from tests.releases.versions import COMMITS

HASHES = {
    "d7f8cfc": "671292d003e4acfd3a2b821f9d1a17c3924d2a68adda5cde1c4a5cd7aebb3398",  # 0.1.0
    "386ca667": "57992526f849b7f95efa3602c97fcb8b2e40fb007e0c4997e4256a4664a543fb",  # 0.2.0
    "8f520e83": "3761b70044ade6e359164e3896bdcf4a186fd873836fc2b288f35026b526e8a1",  # 0.3.0
    "ebc13814": "5e86ebbffe624a65530231f066042b6c70135cb131b2f357fa7c1d59a4f397c0",  # 0.4.0
    "5e248edf": "5ef43cf66357216a9109ec575dea21ccb7398c58119e44cb5835393fba72eb91",  # 0.5.0
    "e3d40851": "08140d2c7e2e4cc576cb0eaf92745b38eb485cfd5582acb6e5f3c72e802bf1ca",  # 0.6.0
    "7861df2a": "a20c20839a11d75c091d74834eed01c77cfbe590cb0edd2b50495950371468a3",  # 0.7.0
    "e5e592c6d": "3cfee6df6cec74188badb3ffc594961f1211908563c360b118d7adfc85928f67",  # 0.8.0
}


def test_recorded_releases_are_unchanged():
    assert {commit: hash_folder(HERE / commit) for commit in RELEASES} == HASHES
    assert set(COMMITS.values()) == set(RELEASES)


def test_only_the_first_release_has_accepted_breaks():
    files = (HERE / "accepted").glob("*.toml")
    with_breaks = {file.stem for file in files if tomllib.loads(file.read_text(encoding="utf-8"))}
    assert with_breaks <= {"d7f8cfc"}


@pytest.mark.parametrize("commit", RELEASES)
def test_surface(commit):
    assert check(commit, "surface") == []


@pytest.mark.parametrize("commit", [commit for commit in RELEASES if (HERE / commit / "digests.json").exists()])
def test_plan_digests(commit):
    assert check(commit, "digests") == []


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize(
    ("commit", "part"),
    [(commit, "programs") for commit in RELEASES if (HERE / commit / "programs").exists()]
    + [(commit, "stored") for commit in RELEASES],
)
def test_programs_and_stored_data(commit, part):
    # In a subprocess, because these parts change the working directory, the environment and sys.modules.
    command = [sys.executable, "-m", "tests.releases.check", commit, part]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
