"""What an owner sees of a bundle, the settings that admit it, and what a launch unpacks."""

import json
import subprocess
import sys
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.config.bundles.format import Bundle
from hansa.console.approval.code_review import render_code
from hansa.core.platforms import remove_tree
from hansa.deployment.bundles.review import PendingBundle, build_review
from hansa.deployment.bundles.source_diff import escape_source
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.errors import ConfigError
from hansa.learners.script.bundle_code import Launch


def compare(old, new):
    return build_review(PendingBundle(Bundle(new).encoded, baseline=Bundle(old).encoded)).files


def apply_diff(before, lines):
    after, position = [], 0
    for line in lines:
        if line.mark == "@":
            start, count = map(int, line.text.split()[1][1:].split(","))
            after, position = after + before[position : start - bool(count)], start - bool(count)
            continue
        if line.mark != "+":
            assert before[position] == line.text
            position += 1
        if line.mark != "-":
            after.append(line.text)
            assert line.number == len(after)
    return after + before[position:]


LINES = st.lists(st.sampled_from(["a", "b", "c", ""]), max_size=30)


@given(LINES, LINES, LINES, LINES)
def test_diff_turns_the_old_file_into_the_new(start, old, new, end):
    before, after = start + old + end, start + new + end
    (file,) = compare(*({"a.py": "".join(f"{line}\n" for line in lines)} for lines in (before, after)))
    assert file.status == "unchanged" if before == after else apply_diff(before, file.lines) == after


def test_large_rewrite_is_shown_in_full():
    before, after = ([str(n * step % 211) for n in range(2500)] for step in (3, 5))
    (file,) = compare({"a.py": "\n".join(before)}, {"a.py": "\n".join(after)})
    assert apply_diff(before, file.lines) == after


def test_review_lists_added_removed_and_unchanged_files_and_warns():
    files = compare({"a.py": "1", "b.py": "2"}, {"b.py": "2", "c.py": "x\n# \u2028y = 1\x9b2J"})
    assert [file.summary for file in files] == ["removed, +0 -1", "unchanged", "added, +2 -0"]
    assert files[2].lines[-1].text == "# <U+2028>y = 1<U+009B>2J" and files[2].warning.endswith("on line 2")


def test_page_shows_markup_and_hidden_characters_as_text():
    old, new = {"a.py": "x = 1", "b.py": "kept"}, {"a.py": "</pre><script>\u202e", "b.py": "kept"}
    page = render_code(PendingBundle(Bundle(new).encoded, baseline=Bundle(old).encoded))
    assert "<script>" not in page and "\u202e" not in page and "&lt;U+202E&gt;" in page
    assert page.index("<del") < page.index("x = 1") < page.index("<ins") < page.index("<details>") < page.index("kept")
    assert render_code(PendingBundle()) == ""


@given(st.text())
def test_escaped_source_has_only_visible_left_to_right_characters(line):
    for character in escape_source(line).replace("\t", ""):
        assert character == " " or unicodedata.category(character)[0] not in "CZ"
        assert unicodedata.bidirectional(character) not in ("R", "AL", "AN")


@pytest.mark.parametrize(
    "line", ["a\u3164 = 1", "x\ufe0f", "\uff45val(x)", "s\u0430fe()", "x\u200b", "x" + " \t" * 30 + "y"]
)
def test_hidden_characters_are_revealed(line):
    assert escape_source(line).isascii() and "<" in escape_source(line)


def test_ordinary_text_is_unchanged():
    line = "        x = f(ε)  # Zürich, Москва, 東京, 5 → 6 🙂"
    assert escape_source(line) == line


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('launcher = { command = ["{entry}"], sandbox = { net = true } }', "line 2: .*net"),
        ('launcher = { command = ["python", "train.py"] }', "must pass {entry}"),
        ('allow = ["abc"]', "64 hexadecimal"),
        ('max_size = "1GB"', "between 1 and"),
    ],
)
def test_invalid_settings_are_rejected(tmp_path, table, message):
    with pytest.raises(ConfigError, match=message):
        parse(NodeSettings, f"[bundles]\n{table}", tmp_path / "node.toml")


def test_launch_verifies_the_bytes_and_keeps_them_read_only(tmp_path):
    script = "import json, helper\nopen('log', 'w').close()\nprint(json.dumps([open('a.yaml').read(), helper.VALUE]))"
    bundle = Bundle({"src/train.py": script, "src/helper.py": "VALUE = 1", "a.yaml": "lr"})
    with pytest.raises(ConfigError, match="digest mismatch"):
        Launch(bundle.digest, bundle.encoded.replace(b"= 1", b"= 2"), "src/train.py").install(tmp_path, {})
    assert not list(tmp_path.iterdir())
    folder = tmp_path / "exchange"
    folder.mkdir()
    entry = Launch(bundle.digest, bundle.encoded, "src/train.py").install(folder, {})
    # Without an environment, as in a container.
    printed = subprocess.run([sys.executable, "-S", entry], env={}, capture_output=True, check=True).stdout
    assert json.loads(printed) == ["lr", 1]
    unpacked = list((folder / "code").rglob("*"))
    assert len(unpacked) == 4 and not any(path.stat().st_mode & 0o222 for path in unpacked)
    remove_tree(folder)
    assert not folder.exists()
