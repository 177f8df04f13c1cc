"""A bundle's declared packages, in the spellings that pip accepts, against a known environment."""

import pytest
from packaging.markers import default_environment

from hansa.config.bundles.folder import collect_bundle
from hansa.config.bundles.requirements import Environment, compare_requirements

MARKERS = {**default_environment(), "python_full_version": "3.10.4", "python_version": "3.10", "sys_platform": "darwin"}
INSTALLED = Environment(
    MARKERS,
    [
        ("torch", "2.1.0+cpu", []),
        ("torch", "9.0", []),  # later on the import path
        ("scikit_learn", "1.6.0rc1", []),
        ("flwr", "1.22.0", ['ray==2.31; extra == "simulation"']),
        ("monai", "1.4", ["absent", 'nibabel; extra == "io"', 'torch; extra == "io"', 'monai[all,io]; extra == "all"']),
    ],
)


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("Torch == 2.1.0\nscikit-learn>=1.5\nSciKit.Learn\n\n  # peft\n", ()),
        ("torch>=2.4  # for compile\npeft\t#LoRA\npeft", ("torch>=2.4 (found 2.1.0+cpu)", "peft")),
        ("a; sys_platform == 'darwin'\nb; sys_platform == 'linux'\nc; python_version < '3.11'", ("a", "c")),
        ("monai[io]\nflwr[simulation]>=1.20", ("nibabel for monai[io]",)),
        ("monai[all]", ("nibabel for monai[io] for monai[all]",)),
        ("peft==0.18 \\\n    --hash=sha256:00 \\\n    --hash=sha256:11\n    # via trl\ntrl \\", ("peft==0.18", "trl")),
        ("--extra-index-url https://example.org/cpu\n-f wheels\n--pre\n-c pins.txt\n-e .\n.[dev]", ()),
        ("peft @ git+https://token@example.org/peft.git@main\ntorch @ https://example.org/t.whl", ("peft",)),
        ("-e git+https://example.org/x.git#egg=trl\nwheels/peft-0.18.0-py3-none-any.whl", ("trl", "peft")),
        ("https://example.org/peft-0.18.0-py3-none-any.whl#sha256=00 ; sys_platform == 'linux'", ()),
        ("-r more/a.txt\n--requirement=more/a.txt\n-rmore/b.txt", ("a", "b")),
    ],
)
def test_requirements_file(text, missing):
    files = {"requirements.txt": text, "more/a.txt": "a\n-r b.txt", "more/b.txt": "b\n-r ../requirements.txt"}
    comparison = compare_requirements(files, INSTALLED)
    assert (comparison.missing, comparison.unchecked) == (missing, ())


@pytest.mark.parametrize("line", ["torch=2.1", "git+https://example.org/peft.git", "-r absent.txt", "../library"])
def test_line_that_cannot_be_checked_is_named_and_spoils_no_other(line):
    comparison = compare_requirements({"requirements.txt": f"peft\n{line}\ntrl\n"}, INSTALLED)
    assert comparison.missing == ("peft", "trl")
    assert [place.partition(" (")[0] for place in comparison.unchecked] == ["requirements.txt, line 2"]


def test_project_file():
    project = '[project]\nrequires-python = ">=3.11"\ndependencies = ["flwr[simulation]>=1.29", "nvflare", "trl"]'
    comparison = compare_requirements({"pyproject.toml": project}, INSTALLED, provided=["nvflare"])
    assert comparison.missing == ("python>=3.11 (found 3.10.4)", "flwr>=1.29 (found 1.22.0)", "trl")
    assert compare_requirements({"pyproject.toml": "[project]\ndependencies = 1"}, INSTALLED).unchecked


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\r\n", "\r"], ids=["crlf", "cr"])
def test_file_that_powershell_wrote(tmp_path, encoding, line_end):
    (tmp_path / "requirements.txt").write_bytes(f"peft{line_end}torch{line_end}".encode(encoding))
    assert compare_requirements(collect_bundle(tmp_path).files, INSTALLED).missing == ("peft",)
