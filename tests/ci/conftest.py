"""A small repository in which CI's selection of tests can be observed."""

import os
import subprocess
from pathlib import Path

import pytest


class Repository:
    """A new git repository."""

    def __init__(self, root: Path):
        self.root = root
        self.git("init", "--quiet")

    def write(self, path, text=""):
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def commit(self, hour):
        """Commit all files at the given hour of one day, and return the commit's hash."""
        self.git("add", ".")
        self.git("commit", "--quiet", "--allow-empty", "--message=Change", date=f"2024-01-01T{hour:02}:00:00Z")
        return self.git("rev-parse", "HEAD")

    def git(self, *arguments, date=""):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        # A git hook that runs the tests sets variables that point to the real repository.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
        variables["GIT_COMMITTER_DATE"] = date
        output = subprocess.check_output(["git", *identity, *arguments], cwd=self.root, env=variables, text=True)
        return output.strip()


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)
