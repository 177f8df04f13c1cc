"""Plans, settings and codebooks load as editors save them."""

import codecs

import pytest

import hansa as hs
from hansa.cli.needs import read_tables
from hansa.cli.plan_file import read_plan
from hansa.data import codebook
from hansa.deployment.machine.settings import load_hub, load_node
from hansa.errors import ConfigError

PLAN = 'name = "p"\n[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 2\n[learner]\nname = "softmax"\n'
READERS = {
    "plan": (PLAN, lambda path: hs.Plan.load(path).digest),
    "command": (PLAN, lambda path: (read_plan(path, [])[1], read_tables(path))),
    "node": ('[data.d]\nsource = "sklearn:iris"\n', load_node),
    "hub": ('listen = "127.0.0.1:1"\n', load_hub),
    "codebook": ('ward = { categories = ["a"] }\n', lambda path: codebook.read(str(path))),
    "json": ('{"ward": {"categories": ["a"]}}\n', lambda path: codebook.read(str(path))),
}
ENCODERS = {
    "bom": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16-be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "cp1252 comment": lambda text: (text if text.startswith("{") else f"# Zoë's\n{text}").encode("cp1252"),
}


@pytest.mark.parametrize("encoder", ENCODERS)
@pytest.mark.parametrize("kind", READERS)
def test_saved_file_equals_the_clean_one(kind, encoder, tmp_path):
    (text, read), path = READERS[kind], tmp_path / "file.toml"
    path.write_text(text)
    expected = read(path)
    path.write_bytes(ENCODERS[encoder](text))
    assert read(path) == expected


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("a = \u201cb\u201d".encode(), "line 2 has a smart quote"),
        ('a = "b\u201d'.encode(), "line 2 has a smart quote"),
        ("a\u00a0= 1".encode(), "line 2 has a non-breaking space"),
        ("a = \u20131".encode(), "line 2 has a typographic dash"),
        (rb'a = "csv:C:\Users\a.csv"', "line 2 has a backslash"),
        (rb'a = "csv:data\new.csv?target=y"', "line 2 has a backslash"),
        ('a = "#é"'.encode("cp1252"), "not valid UTF-8 in line 2"),
    ],
)
@pytest.mark.parametrize("kind", [kind for kind in READERS if kind != "json"])
def test_error_names_line_and_cause(kind, line, cause, tmp_path):
    (path := tmp_path / "file.toml").write_bytes(b"\n" + line + b"\n")
    with pytest.raises(ConfigError, match=cause):
        READERS[kind][1](path)
