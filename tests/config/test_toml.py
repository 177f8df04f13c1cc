"""Line numbers of TOML keys, and limits on parsing untrusted TOML."""

from __future__ import annotations

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.config.toml import MOST, Lines, tables_of
from hansa.errors import ConfigError
from hansa.plan import parse, to_toml

TEXT = """\
name = "x"   # name = 3
"quoted.key" = 1

[ data.hearts ]  # the data
source = "csv:a.csv"
  test=0.2
options = { target = "disease" }
list = [
  1,
]

[[aggregation]]
name = "clip"

[[aggregation]]
name = "mean"
[policy]
"""


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("name", 1),
        ("quoted.key", 2),
        ("data.hearts", 4),
        ("data.hearts.source", 5),
        ("data.hearts.test", 6),
        ("data.hearts.options.target", 7),
        ("data.hearts.list[0]", 8),
        ("data.hearts.absent", 4),
        ("aggregation", 12),
        ("aggregation[0]", 12),
        ("aggregation[0].name", 13),
        ("aggregation[1].name", 16),
        ("aggregation[1].clip_norm", 15),
        ("aggregation[2]", 12),
        ("policy.protocols", 17),
        ("data", 0),
        ("absent", 0),
        ("", 0),
    ],
)
def test_line_number_of_path(path: str, line: int) -> None:
    lines = Lines.of(TEXT, "node.toml")
    assert lines.find(path) == line
    assert lines.place(path) == (f"node.toml line {line}" if line else "node.toml")


@given(st.text(), st.text())
def test_line_number_is_within_text(text: str, place: str) -> None:
    assert 0 <= Lines.of(text, "x").find(place) <= len(text.splitlines())


def test_long_lines_do_not_backtrack() -> None:
    """With overlapping subpatterns, each of these lines would backtrack for hours."""
    blank = " " * 100_000
    assert Lines.of(f"{blank}x\n[{blank}x\n[x]{blank}x\nx{blank}= 1\n", "x").numbers == {"x": 4}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name = '" + "x" * MOST + "'", "the limit is 1,048,576"),
        ("a." * 10_000 + "b = 1", "more than 16 parts"),
        ("[" + "'a' . " * 10_000 + "b]", "more than 16 parts"),
        ('x = { y = """a"""", ' + '"\\"#".' * 10_000 + "b = 1 }", "more than 16 parts"),
        ("x = " + "[" * 10_000, "nest too deep"),
        ("x = " + "1" * 5_000, "is not TOML"),
    ],
    ids=["size", "key", "table", "quoted", "nested", "digits"],
)
def test_expensive_input_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        tables_of(text)


def test_dots_in_values_and_comments_do_not_count_as_key_segments() -> None:
    dots = ".".join("abcdefghijklmnopqrstuvwxyz")
    text = f'x = [\'{dots}\', """\n\'{dots}""""]  # it\'s {dots}\n\'{dots}\' = [{"0.5, " * 30}]'
    assert tables_of(text) == {"x": [dots, f"'{dots}\""], dots: [0.5] * 30}


def test_none_is_written_as_valid_toml_and_read_back():
    table = {"a": None, "t": {"b": None, "c": [1, None], "d": {"e": None}, "f": "none", "g": {"none": 1}}}
    assert tomllib.loads(to_toml(table))["t"]["b"] == {"none": True}
    assert tables_of(to_toml(table)) == table


def test_plan_with_none_keeps_its_digest():
    plan = hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1, steps=None), hs.learners.Softmax())
    text = plan.to_toml()
    assert tomllib.loads(text)["protocol"]["steps"] == {"none": True}
    assert parse(text, {})[0].digest == plan.digest
