"""A file in a legacy code page is read in the most plausible one, with a warning that shows the alternatives."""

from __future__ import annotations

import warnings
from pathlib import Path

import pytest

import hansa as hs
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import ReadContext
from hansa.data.readers import csv as csv_reader
from hansa.data.readers.detection.encoding import guess_code_page
from hansa.errors import DataError

SAMPLES = {
    "cp1250": ["kuřák nekuřák", "město vesnice", "mężczyzna kobieta", "Łódź Kraków", "nő férfi", "bărbat femeie"],
    "cp1254": ["kadın erkek", "evet hayır", "İzmir Muğla"],
    "cp1251": ["так ні", "Да Нет", "мужской женский", "Київ Львів"],
    "cp1253": ["ναι όχι", "άνδρας γυναίκα"],
    "gbk": ["是 否", "男 女", "A型 高血压"],
    "cp950": ["男 台北"],
    "cp932": ["男性 女性"],
    "cp949": ["서울 부산"],
    "cp850": ["Zürich Genève"],
    "mac_roman": ["Zürich männlich"],
    "cp1252": [
        "Größe männlich",
        "scène décédé",
        "Tromsø Málaga Genève",
        "São-João não",
        "sì città",
        "Þórður maður",
        "Århus Ærø",
        "Jyväskylä Võru",
        "€ £",
        "°C m² cm³ µg",
        "it’s “so”",
        "à Ø",
    ],
}


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, words, codec, repeats=2, column="group"):
    rows = "".join(f"{word},{row % 2}\r\n" for row, word in enumerate(words * repeats))
    Path(name).write_bytes(f"{column},ill\r\n{rows}".encode(codec))


def load_guessing(source, **options):
    with pytest.warns(UserWarning, match="encoding was guessed|does not list"):
        return hs.data.load(source, target="ill", **options)


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "text"), [(codec, text) for codec, texts in SAMPLES.items() for text in texts])
def test_a_few_words_tell_the_code_page(codec, text):
    write("t.csv", text.split(), codec)
    assert set(load_guessing("t.csv").mappings["group"]) == set(text.split())


def test_warning_shows_the_readings_until_the_encoding_is_set():
    write("t.csv", ["kuřák", "ne"], "cp1250")
    with pytest.warns(
        UserWarning, match=r"t\.csv .* 'kuřák' in cp1250, but .*'kuøák' in cp1252.* encoding=cp1250"
    ) as caught:
        hs.data.load("t.csv?target=ill")
    assert len(caught) == 1

    with warnings.catch_warnings(action="error"):
        data = hs.data.load("t.csv?target=ill&encoding=cp1250")
        assert hs.data.Preprocessor.of(data).transform("t.csv").tolist() == data.x.tolist()


def test_known_words_settle_a_tie():
    words = ["Győr", "Pécs"]
    write("north.csv", words, "cp1250")
    assert load_guessing("north.csv").mappings["group"] == ("Gyõr", "Pécs")
    assert load_guessing("north.csv", codebook={"group": {"categories": words}}).mappings["group"] == tuple(words)

    write("south.csv", words, "utf-8")
    assert load_guessing("csv:*.csv").mappings["group"] == tuple(words)

    write("named.csv", ["1", "2"], "cp1250", column="idős")
    assert load_guessing("named.csv", encode="idős").features == ("idős=1", "idős=2")


@pytest.mark.parametrize(
    ("repeats", "dp_unit", "codec"), [(10, "", "cp1250"), (2, "", "cp1252"), (10, "example", "cp1252")]
)
def test_a_plans_codebook_cannot_probe_for_a_rare_word(repeats, dp_unit, codec):
    write("t.csv", ["Győr", "Pécs"], "cp1250", repeats)
    codebook = {"group": {"categories": ["Győr", "Pécs"]}}
    with calling_user_code(ReadContext.for_unit(dp_unit)):
        data = load_guessing("t.csv", codebook=codebook, codebook_mismatch="adjust")
    assert data.recipe["detected"]["t"]["encoding"] == codec


def test_streamed_file_is_guessed_from_more_than_its_head(monkeypatch):
    write("t.csv", ["léto"] * 30 + ["kuřák"], "cp1250")
    monkeypatch.setattr(csv_reader, "_MIN_LARGE_BYTES", 1)
    monkeypatch.setattr(csv_reader, "_HEAD_LINES", 10)
    assert load_guessing("t.csv").mappings["group"] == ("kuřák", "léto")


@pytest.mark.parametrize("text", ["Zürich", "é", "Москва да нет", "北京 上海"])
def test_damaged_utf8_is_no_code_page(text):
    assert not guess_code_page([text.encode() + b" Li\xe8ge"], {}).codec

    Path("t.csv").write_bytes(f"city,ill\n{text},0\n".encode() + b"Li\xe8ge,1\n")
    with pytest.raises(DataError, match="line 3 is not utf-8"):
        hs.data.load("t.csv?target=ill")
