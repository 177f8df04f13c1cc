"""The suggested command fits the way in which Hansa was installed, and never asks an index for ``hansa``."""

import json
import sys
from importlib import metadata
from types import SimpleNamespace

import pytest

from hansa import _installation
from hansa._installation import install_command
from hansa.errors import MissingExtra

METADATA = """\
Name: hansa
Requires-Dist: numpy>=2
Requires-Dist: grpcio>=1.66; extra == 'net'
Requires-Dist: hansa[net]; extra == 'all'
Requires-Dist: xgboost>=3; (sys_platform == 'darwin') and extra == 'all'
"""
GIT = {"vcs": "git", "commit_id": "abc"}
PIP = "/env/python -m pip install"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that makes Hansa look installed in some way, in an environment in ``tmp_path``."""

    def pretend(origin=None, installer="pip", pip=True):
        (tmp_path / "METADATA").write_text(METADATA)
        (tmp_path / "INSTALLER").write_text(f"{installer}\n")
        if origin:
            (tmp_path / "direct_url.json").write_text(json.dumps(origin).replace("HERE", str(tmp_path)))
        monkeypatch.setattr(metadata, "distribution", lambda _: metadata.PathDistribution(tmp_path))
        monkeypatch.setattr("hansa._installation.PathFinder", SimpleNamespace(find_spec=lambda _: pip or None))
        monkeypatch.setattr("shutil.which", lambda _: None)
        monkeypatch.setattr(sys, "prefix", str(tmp_path))
        monkeypatch.setattr(sys, "executable", "/env/python")

    return pretend


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "file://HERE", "dir_info": {"editable": True}}, "--editable 'HERE[net]'"),
        ({"url": "file://HERE", "dir_info": {}}, "'HERE[net]'"),
        ({"url": "file://HERE/METADATA", "archive_info": {}}, "'HERE/METADATA[net]'"),
        ({"url": "file://HERE/deleted.whl", "archive_info": {}}, "'grpcio>=1.66'"),
        ({"url": "https://example.org/h.whl", "archive_info": {}}, "'hansa[net] @ https://example.org/h.whl'"),
        ({"url": "file://HERE", "vcs_info": GIT}, "'hansa[net] @ git+file://localhostHERE@abc'"),
        (
            {"url": "https://example.org/r.git", "vcs_info": GIT, "subdirectory": "fl"},
            "'hansa[net] @ git+https://example.org/r.git@abc#subdirectory=fl'",
        ),
        (None, "'grpcio>=1.66'"),
    ],
)
def test_pip_is_given_the_recorded_source(install, tmp_path, origin, arguments):
    install(origin)
    assert install_command(["net"]) == f"{PIP} {arguments.replace('HERE', str(tmp_path))}"


def test_conda_package_gets_requirements_without_self_references(install):
    install({"url": "file://HERE", "dir_info": {}}, "conda")
    assert install_command(["all"]).startswith(f"{PIP} 'grpcio>=1.66' 'xgboost>=3; (sys_platform == ")
    assert "hansa" not in install_command(["all"])


def test_many_requirements_give_way_to_the_installed_version(install, tmp_path, monkeypatch):
    install()
    libraries = "".join(f"Requires-Dist: library{number}; extra == 'site'\n" for number in range(30))
    (tmp_path / "METADATA").write_text(f"Name: hansa\nVersion: 0.6.0\n{libraries}")

    # The metadata's parent folder is outside the environment, so pip might look for Hansa on PyPI.
    assert "hansa" not in install_command(["site"])

    monkeypatch.setattr(sys, "prefix", str(tmp_path.parent))
    assert install_command(["site"]) == f"{PIP} 'hansa[site]===0.6.0'"


def test_pipx_injects_the_requirements(install, tmp_path):
    install({"url": "file://HERE", "dir_info": {}})
    (tmp_path / "pipx_metadata.json").touch()
    assert install_command(["net"]) == f"pipx inject {tmp_path.name} 'grpcio>=1.66'"


def test_uv_tool_keeps_its_extras_and_other_packages(install, tmp_path):
    install({"url": "file://HERE", "dir_info": {}}, "uv", pip=False)
    receipt = tmp_path / "uv-receipt.toml"
    receipt.write_text('[tool]\nrequirements = [{ name = "hansa", extras = ["torch"] }]')
    assert install_command(["net"]) == f"uv tool install '{tmp_path}[torch,net]'"
    receipt.write_text('[tool]\nrequirements = [{ name = "hansa" }, { name = "pandas" }]')
    assert install_command(["net"]) == f"uv pip install --python /env/python '{tmp_path}[net]'"


def test_environment_without_any_installer_gets_pip_first(install):
    install(pip=False)
    assert install_command(["net"]) == f"/env/python -m ensurepip && {PIP} 'grpcio>=1.66'"


def test_windows_gets_double_quotes(install, monkeypatch):
    install()
    monkeypatch.setattr(sys, "platform", "win32")
    assert install_command(["net"]) == f'{PIP} "grpcio>=1.66"'


def test_errors_for_other_parties_name_no_local_path(install, monkeypatch):
    install({"url": "file://HERE", "dir_info": {}})
    monkeypatch.setattr(_installation, "_machine", "north")
    assert str(MissingExtra("x", "net")) == "x needs the 'net' extra, which north lacks; install Hansa there with [net]"


def test_error_names_all_extras(install):
    install({"url": "https://example.org/h.whl", "archive_info": {}})
    error = MissingExtra("x", "a", "b", "c")
    assert (error.extra, error.extras) == ("a", ("a", "b", "c"))
    assert (
        str(error)
        == f"x needs the 'a', 'b' and 'c' extras, which this machine lacks: {PIP} 'hansa[a,b,c] @ https://example.org/h.whl'"
    )
