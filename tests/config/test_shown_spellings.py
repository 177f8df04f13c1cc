"""No former spelling appears in what people read: the manual, examples, templates, help, and Hansa's own output."""

import ast
import inspect
import pydoc
import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

import hansa as hs
from hansa.cli.plan_summary import explanation
from hansa.config import registry, respell, spellings
from hansa.config.settings import settings
from hansa.plan import parse
from tests.config.spelling_cases import ALIAS, PLANS, spelled

ROOT = Path(__file__).parents[2]
EXEMPT = {
    "docs/reference/upgrading.md",
    "specs/wire-messages.md",
    "specs/wire-protocol.md",
}
"""The pages that describe former spellings, and the fields of messages."""

ONLY_IN_CONTEXT = {
    "align": r"name = \"align\"|protocols = .*\"align\"|protocols/align\b|list align\b",
    "buffered": r"(name|correlation) = \"buffered\"",
    "turns": r"sampling ?= ?[\"']turns",
    "low_rank": r"low_rank\(|(name|broadcast|codec) = \"low_rank\"",
    "least_rows": r"([Tt]rees|Boosting).*\bleast_rows\b",
    "held_out": r"`held_out`|held_out ?= ?0",
    "multiplication": r"[\"']multiplication[\"']",
    "oblivious_transfer": r"method ?= ?[\"']oblivious_transfer",
    "refuse": r"missing ?= ?[\"']?refuse",
    "classes": r"task ?= ?[\"']?classes",
    "real": r"task ?= ?[\"']?real\b",
    "--on": r"--on\b(?!-)",
}
"""The former spellings that are also words or current names, each with a pattern of its former use."""


def strip_layout(text):
    """Remove the margins, line breaks and quotes in which ``help()`` differs between versions of Python."""
    return re.sub(r"""[\s|'"\\]""", "", text)


@cache
def list_former_words():
    """Return the former spellings that can be recognised without knowing their table."""
    words = {former for names in spellings.NAMES.values() for former in names.values()}
    words |= {"ProvenSum", "GaussianEach", "LaplaceEach", "LowRank", "OneBit", "CorrelatedGaussian"}
    words |= {"PublishIds", "SharedRegression", "SplitNetwork", "ColumnSelection", "loss_and_slope"}
    for renames in spellings.COMPONENTS.values():
        words |= {former for former in renames.settings.values() if "_" in former}

    return words - ONLY_IN_CONTEXT.keys()


def find_former_words(text):
    """Return the former spellings in a text. One pattern for all of them would take seconds on the manual."""
    found = list_former_words().intersection(re.findall(r"\w+", text))
    for word, pattern in ONLY_IN_CONTEXT.items():
        if word in text:
            found |= {match[0] for match in re.finditer(pattern, text)}
    return sorted(found)


@cache
def list_documents():
    files = [ROOT / "README.md", ROOT / "SECURITY.md", *(ROOT / "src").rglob("*.toml")]
    files += (ROOT / "src/hansa/cli").rglob("*.py")
    for folder in ("docs", "examples", "bench", "packaging"):
        files += [
            path for path in (ROOT / folder).rglob("*") if path.suffix in (".md", ".py", ".toml", ".yml", ".yaml")
        ]

    names = {path.relative_to(ROOT).as_posix(): path for path in files if "node_modules" not in path.parts}
    return {name: path.read_text(encoding="utf-8") for name, path in names.items() if name not in EXEMPT}


def list_snippets(name, text, languages):
    """Return the file's text if it is in one of the languages, or else its code blocks in them."""
    if name.rpartition(".")[2] in languages:
        return [text]
    return re.findall(rf"^```(?:{'|'.join(languages)})\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def find_former_keys(table, renames):
    """Yield the former keys in a table of ``node.toml`` or ``hub.toml``, and in the tables within it."""
    for key, value in table.items():
        if renames.standard(key) != key:
            yield key
        for nested in value if isinstance(value, list) else [value]:
            if isinstance(nested, dict):
                yield from find_former_keys(nested, spellings.renames_in(renames.former(key)))


@cache
def list_renames_by_callee():
    by_name = dict(spellings.COMPONENTS)
    for group in ("protocols", "stages", "attacks"):
        for name in registry.names(group):
            kind = registry.find(group, name)
            by_name[kind.__name__] = spellings.renames_of(kind)
            if group == "stages":
                by_name[name] = spellings.renames_of(kind)
    return by_name


def find_former_keywords(code):
    """Yield the former keywords in the calls of Hansa's classes and stage functions."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Call) and node.keywords:
            callee = ast.unparse(node.func).rpartition(".")[2]
            formers = list_renames_by_callee().get(callee, spellings.NONE).settings.values()
            yield from (f"{callee}({keyword.arg}=)" for keyword in node.keywords if keyword.arg in formers)


def test_the_searches_find_former_spellings():
    assert find_former_words('name = "align"') and find_former_words("--on x") and not find_former_words("align = {}")
    assert all(find_former_words(f"`{word}`") == [word] for word in ("row_noise", *list_former_words()))
    assert list(find_former_keywords("hs.clip(bound=1) | hs.mean(weights='uniform')")) == ["clip(bound=)"]
    node = {"log": "json", "policy": {"rules": [{"code": []}], "approval": "manual"}}
    assert list(find_former_keys(node, spellings.renames_in("node.toml"))) == ["log", "code"]


def test_no_document_has_a_former_word():
    assert not [f"{name}: {word}" for name, text in list_documents().items() for word in find_former_words(text)]


def test_no_toml_in_a_document_has_a_former_key():
    top_level = spellings.renames_in("hub.toml") | spellings.renames_in("node.toml")
    checked = 0
    for name, text in list_documents().items():
        for snippet in list_snippets(name, text, ("toml",)):
            try:
                tables = tomllib.loads(snippet)
            except tomllib.TOMLDecodeError:  # a fragment
                continue
            assert respell.to_standard(tables) == tables, name
            assert not list(find_former_keys(tables, top_level)), name
            checked += 1
    assert checked


def test_no_python_in_a_document_has_a_former_keyword():
    snippets = [code for name, text in list_documents().items() for code in list_snippets(name, text, ("py", "python"))]
    checked = 0
    for code in snippets:
        try:
            assert not list(find_former_keywords(code))
        except SyntaxError:  # a fragment
            continue
        checked += 1
    assert checked


@pytest.mark.slow(except_for=["codec", "d_psgd.placement", "exact_diffusion.placement"])
@pytest.mark.parametrize("case", PLANS)
def test_a_plan_is_shown_in_the_standard_spelling(case):
    plan = parse(spelled(PLANS[case], standard=False), {})[0]
    shown = "\n".join([plan.to_toml(), explanation(plan).text()])
    if plan.data is None and not plan.codebook:  # these hold plain data, which is kept in the canonical spelling
        shown += repr(plan).replace(" targets=(),", "")  # the plan's own setting has the former name of one of LoRA's

    assert not find_former_words(shown)
    for _, former in ALIAS.findall(PLANS[case]):
        if former not in ("align", "weights", "folds"):  # they are also current keys
            assert not re.search(rf"\b{former} ?=|= ?\[?[\"']{former}[\"']", shown), former


@pytest.mark.parametrize("group", sorted(set(registry.GROUPS) - {"metrics"}))
def test_help_shows_the_standard_spelling(group):
    for name in registry.names(group):
        entry = registry.find(group, name)
        assert not find_former_words(inspect.getdoc(entry) or ""), name

        formers = set(spellings.renames_of(entry).settings.values())
        assert not formers & {setting.name for setting in settings(entry)}, name
        for documented in (entry, getattr(hs, name)) if group == "stages" else (entry,):
            signature = str(inspect.signature(documented))
            assert not formers & set(re.findall(r"(\w+): ", signature)), name
            assert not re.search(r"missing: \S+ = 'refuse'", signature), name
            if formers:
                shown = pydoc.render_doc(documented, renderer=pydoc.plaintext)
                assert strip_layout(signature) in strip_layout(shown)
