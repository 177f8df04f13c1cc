"""The listing of ``examples/`` is a table of contents, and every example of a use has the same form."""

import re

import pytest

from tests.docs.pages import blocks
from tests.examples.readme import EXAMPLES, read_readme

FOLDERS = sorted(page.parent.name for page in EXAMPLES.glob("*/README.md"))
FOR_DEVELOPERS = {"custom_protocols", "phone_app", "third_party", "typescript"}
USES = [name for name in FOLDERS if name not in FOR_DEVELOPERS]


def test_there_are_no_loose_scripts_or_plans():
    loose_files = [*EXAMPLES.glob("*.py"), *EXAMPLES.glob("*.toml")]

    assert [file.name for file in loose_files] == ["__init__.py"]


def test_table_of_contents_lists_every_folder_once():
    contents = (EXAMPLES / "README.md").read_text(encoding="utf-8")

    assert sorted(re.findall(r"^\| \[(\w+)\]\(\1/README\.md\)", contents, re.MULTILINE)) == FOLDERS


@pytest.mark.parametrize("name", USES)
def test_example_has_one_command_a_picture_and_a_test(name):
    readme = read_readme(name)

    assert "python run.py" in readme
    assert "](result.svg)" in readme
    assert blocks(readme, "text"), "the README shows no output"
    assert "## Who sees what" in readme
    assert "## Use your own data" in readme

    assert (EXAMPLES / name / "run.py").is_file()
    assert (EXAMPLES.parent / "tests" / "examples" / f"test_{name}.py").is_file()
