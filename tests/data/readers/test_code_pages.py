"""A file in a legacy code page is read in the most plausible one, with a warning that shows how."""

from __future__ import annotations

import warnings
from pathlib import Path

import pytest

import hansa as hs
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
MISJUDGED = {"Zürich Genève", "Tromsø Málaga Genève", "€ £", "°C m² cm³ µg", "à Ø"}
"""The samples for which chardet prefers another code page: symbols, single letters, and words of several languages."""


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, words, codec, repeats=2, column="group"):
    rows = "".join(f"{word},{row % 2}\r\n" for row, word in enumerate(words * repeats))
    Path(name).write_bytes(f"{column},ill\r\n{rows}".encode(codec))


def load_guessing(source, **options):
    with pytest.warns(UserWarning, match="encoding was guessed"):
        return hs.data.load(source, target="ill", **options)


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "text"), [(codec, text) for codec, texts in SAMPLES.items() for text in texts])
def test_a_few_words_tell_the_code_page(codec, text, request):
    request.applymarker(
        pytest.mark.xfail(text in MISJUDGED, reason="chardet guesses wrong", raises=AssertionError, strict=True)
    )
    write("t.csv", text.split(), codec)
    assert set(load_guessing("t.csv").mappings["group"]) == set(text.split())


def test_warning_shows_the_reading_until_the_encoding_is_set():
    write("t.csv", ["kuřák", "ne"], "cp1250")
    with pytest.warns(
        UserWarning, match=r"t\.csv .* guessed as cp1250, .* reads 'kuřák'; set encoding=cp1250"
    ) as caught:
        hs.data.load("t.csv?target=ill")
    assert len(caught) == 1

    with warnings.catch_warnings(action="error"):
        data = hs.data.load("t.csv?target=ill&encoding=cp1250")
        assert hs.data.Preprocessor.of(data).transform("t.csv").tolist() == data.x.tolist()


def test_large_file_is_guessed_from_a_late_word():
    write("t.csv", ["ne"] * 200_000 + ["kuřák"], "cp1250", repeats=1)
    assert load_guessing("t.csv").mappings["group"] == ("kuřák", "ne")


LONE_LETTER = pytest.param(
    "é", marks=pytest.mark.xfail(reason="its two bytes may be an East Asian character", strict=True)
)


@pytest.mark.parametrize("text", ["Zürich", LONE_LETTER, "Москва да нет", "北京 上海"])
def test_damaged_utf8_is_no_code_page(text):
    Path("t.csv").write_bytes(f"city,ill\n{text},0\n".encode() + b"Li\xe8ge,1\n")
    with pytest.raises(DataError, match="line 3 is not utf-8"):
        hs.data.load("t.csv?target=ill")
