"""``--run-config``, compared with Flower's own parser."""

import sys
import tomllib

import pytest

from hansa.errors import ConfigError
from hansa.learners.flower.pyproject import parse_run_config

pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_run_config_is_parsed_as_by_flwr_run(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "tomli", tomllib)  # flwr is installed without the dependencies of its CLI
    from flwr.common.config import parse_config_args

    (tmp_path / "more.toml").write_text("lr = 0.5\n[model]\ndepth = 2\n")
    for arguments in (
        ["a=1 b='x'  c=false d=1e-3"],
        ["a=1", "", "a=2 m.n-o.p=3"],
        ["""a='x y=1' b="it's" c='' d='1'"""],
        [str(tmp_path / "more.toml")],
    ):
        assert repr(parse_run_config(arguments)) == repr(parse_config_args(arguments))


def test_strings_need_no_quotes_but_malformed_values_are_rejected():
    parsed = parse_run_config(["a = two words", "b=x.toml", "c=", "d=x?y=1"])
    assert parsed == {"a": "two words", "b": "x.toml", "c": "", "d": "x?y=1"}

    for argument in ("lr", "=1", "a='open", "absent.toml"):
        with pytest.raises(ConfigError, match="--run-config"):
            parse_run_config([argument])
