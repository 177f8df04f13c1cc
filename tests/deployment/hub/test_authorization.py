"""The full permission matrix against an independently written table, and attempts at name confusion."""

from __future__ import annotations

import dataclasses
import itertools
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.hub.authorization import (
    KINDS,
    PERMISSIONS,
    RELATIONS,
    RESOURCE_TYPES,
    VERBS,
    Resource,
    allow,
    get_relation,
    may,
    refuse,
)
from hansa.errors import NotAuthorized

# o: owned by the caller, p: the caller is a party, x: another member's, f: federation-wide.
EXPECTED = """
operator   run         submit   o---
operator   run         see      opxf
operator   run         watch    opxf
operator   run         stop     opxf
operator   run         release  opxf
operator   run         resume   opxf
operator   run         forget   opxf
operator   run         approve  opxf
operator   model       fetch    opxf
operator   metrics     see      opxf
operator   metrics     watch    opxf
operator   metrics     fetch    opxf
operator   logs        see      opxf
operator   member      renew    o---
operator   member      see      opxf
operator   member      revoke   opxf
operator   member      represent opxf
operator   invitation  see      opxf
operator   invitation  invite   opxf
operator   invitation  revoke   opxf
operator   audit       see      opxf
operator   audit       record   opxf
operator   link        see      opxf
operator   catalogue   see      opxf
submitter  catalogue   see      opxf
node       catalogue   see      o---
submitter  run         submit   o---
submitter  run         see      o---
submitter  run         watch    o---
submitter  run         stop     o---
submitter  run         resume   o---
submitter  run         forget   o---
submitter  model       fetch    o---
submitter  metrics     see      o---
submitter  metrics     watch    o---
submitter  metrics     fetch    o---
submitter  logs        see      o---
observer   run         see      opxf
observer   run         watch    opxf
observer   metrics     see      opxf
observer   metrics     watch    opxf
observer   metrics     fetch    opxf
node       run         see      -p--
node       run         approve  -p--
node       model       fetch    -p--
node       metrics     see      -p--
node       metrics     fetch    -p--
node       member      renew    o---
submitter  member      renew    o---
observer   member      renew    o---
node       link        link     o---
invited    invitation  enrol    o---
"""
LETTERS = {"o": "own", "p": "part", "x": "other", "f": "federation"}
EXPECTED_VERBS = [
    "see",
    "submit",
    "watch",
    "stop",
    "release",
    "resume",
    "forget",
    "approve",
    "fetch",
    "invite",
    "revoke",
    "enrol",
    "renew",
    "link",
    "record",
    "represent",
]
EXPECTED_TYPES = ["run", "model", "metrics", "logs", "member", "invitation", "audit", "link", "catalogue"]
EXPECTED_KINDS = ["operator", "submitter", "node", "observer", "invited", "hub"]

ALLOWED = {
    (kind, thing, verb, LETTERS[letter])
    for kind, thing, verb, letters in (line.split() for line in EXPECTED.split("\n") if line)
    for letter in letters
    if letter != "-"
}

ME = "hospital-a"


def make_resource(kind: str, thing: str, relation: str) -> Resource:
    """Build a resource with the given relation to ME, independently of the code under test."""
    owner = {"own": (kind, ME), "part": ("submitter", "bob"), "other": ("submitter", "bob"), "federation": None}[
        relation
    ]
    return Resource(thing, owner, frozenset({ME, "hospital-b"}) if relation == "part" else frozenset({"hospital-b"}))


@pytest.mark.parametrize("kind", EXPECTED_KINDS)
def test_permission_matrix(kind: str) -> None:
    mismatches = []
    for thing, verb, relation in itertools.product(EXPECTED_TYPES, EXPECTED_VERBS, LETTERS.values()):
        # Only nodes can be parties; for any other kind the relation is "other".
        effective = relation if relation != "part" or kind == "node" else "other"
        expected = (kind, thing, verb, effective) in ALLOWED
        if may(kind, ME, verb, make_resource(kind, thing, relation)) != expected:
            mismatches.append((kind, thing, verb, relation, expected))
    assert not mismatches


def test_permission_table_has_no_extra_or_duplicate_rows() -> None:
    assert (
        set(VERBS) == set(EXPECTED_VERBS)
        and set(RESOURCE_TYPES) == set(EXPECTED_TYPES)
        and set(KINDS) == set(EXPECTED_KINDS) - {"hub"}
    )
    assert set(RELATIONS) == set(LETTERS.values())
    rows = [(r.kind, r.thing, verb, how) for r in PERMISSIONS for verb in r.verbs for how in r.whose]
    assert len(rows) == len(set(rows)), "duplicate permission"
    assert set(rows) == ALLOWED


def test_identity_bound_actions_cannot_be_taken_for_others() -> None:
    for kind in KINDS:
        for verb, thing in (("submit", "run"), ("renew", "member"), ("link", "link"), ("enrol", "invitation")):
            assert not may(kind, ME, verb, Resource(thing, ("submitter", "bob")))
            assert not may(kind, ME, verb, Resource(thing))


def test_only_operators_invite_and_revoke() -> None:
    for kind in KINDS:
        for verb, thing in (("invite", "invitation"), ("revoke", "member"), ("revoke", "invitation"), ("see", "audit")):
            assert may(kind, ME, verb, Resource(thing)) == (kind == "operator")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("other", KINDS)
def test_names_are_scoped_by_kind(kind: str, other: str) -> None:
    assert get_relation(kind, ME, Resource("run", (other, ME))) == ("own" if kind == other else "other")
    if kind != other:
        assert not may("submitter", ME, "stop", Resource("run", (other, ME))) or other == "submitter"


def test_only_nodes_can_be_parties() -> None:
    run = Resource("model", ("submitter", "bob"), frozenset({"ada"}))
    allow("node", "ada", "fetch", run)
    assert [get_relation(kind, "ada", run) for kind in KINDS] == ["other", "other", "part", "other", "other"]
    for kind in ("submitter", "observer", "invited"):
        assert not may(kind, "ada", "fetch", run)


def test_node_sees_only_its_own_runs() -> None:
    run = Resource("run", ("submitter", "bob"), frozenset({"hospital-b", "1"}))
    for name in (
        "hospital-a",
        "hospital",
        "hospital-",
        "-b",
        "h",
        "11",
        "01",
        "HOSPITAL-B",
        "hospital-b ",
        "ｈospital-b",
    ):
        assert not may("node", name, "see", run), name
    allow("node", "1", "see", run)


@pytest.mark.parametrize("parties", ["hospital-b", ["hospital-b"], ("hospital-b",), {"hospital-b": 1}])
def test_parties_must_be_a_frozenset(parties: Any) -> None:
    with pytest.raises(TypeError, match="frozenset"):
        Resource("run", ("submitter", "bob"), parties)


@pytest.mark.parametrize("name", [1, 0, True, None, b"ada", ["ada"], 1.0, ("submitter", "ada")])
def test_non_string_name_is_denied(name: Any) -> None:
    for owner in (name, "1", str(name)):
        assert not may("submitter", name, "see", Resource("run", ("submitter", owner)))
    assert not may("operator", name, "see", Resource("run", ("submitter", "ada")))


def test_numeric_names_compare_as_strings() -> None:
    allow("submitter", "1", "see", Resource("run", ("submitter", "1")))
    owner: Any = ("submitter", 1)
    for on in (Resource("run", ("submitter", "01")), Resource("run", ("submitter", "1.0")), Resource("run", owner)):
        assert not may("submitter", "1", "see", on)


@pytest.mark.parametrize("kind", KINDS)
def test_empty_name_is_denied(kind: str) -> None:
    for verb, thing in itertools.product(VERBS, RESOURCE_TYPES):
        for owner in ((kind, ""), ("", ""), None):
            assert not may(kind, "", verb, Resource(thing, owner, frozenset({""})))


def test_empty_owner_matches_nobody() -> None:
    for owner in (("", ""), ("submitter", ""), ("", "ada")):
        assert not may("submitter", "ada", "see", Resource("run", owner))


def test_ownerless_run_is_hidden_from_submitters_and_nodes() -> None:
    for kind in ("submitter", "node", "invited"):
        assert not may(kind, ME, "see", Resource("run", None, frozenset({ME})))


@pytest.mark.parametrize(
    "verb", ["", "See", "see ", "delete", "*", "see\n", "__class__", None, 3, ("see",), ["see"], {"see": 1}]
)
@pytest.mark.parametrize("kind", KINDS)
def test_unknown_verb_is_denied(kind: str, verb: Any) -> None:
    with pytest.raises(NotAuthorized):
        allow(kind, ME, verb, Resource("run", (kind, ME)))


@pytest.mark.parametrize("kind", ["", "root", "Operator", "operator ", "admin", "hub", "*", None, 0])
def test_unknown_kind_is_denied(kind: Any) -> None:
    for verb, thing in itertools.product(VERBS, RESOURCE_TYPES):
        with pytest.raises(NotAuthorized):
            allow(kind, ME, verb, Resource(thing, (kind, ME), frozenset({ME})))


@pytest.mark.parametrize("thing", ["", "runs", "Run", "*", "secret", None, 1, ["run"]])
def test_unknown_resource_type_is_denied(thing: Any) -> None:
    for kind, verb in itertools.product(KINDS, VERBS):
        with pytest.raises(NotAuthorized):
            allow(kind, ME, verb, Resource(thing, (kind, ME), frozenset({ME})))


@pytest.mark.parametrize("kind", KINDS)
def test_missing_and_forbidden_raise_the_same_message(kind: str) -> None:
    refusals = 0
    for verb, thing in itertools.product(VERBS, RESOURCE_TYPES):
        with pytest.raises(NotAuthorized) as absent:
            refuse(kind, ME, verb, thing)
        for on in (
            Resource(thing, ("submitter", "bob-the-secret"), frozenset({"secret-hospital"})),
            Resource(thing, ("node", "bob-the-secret")),
            Resource(thing, ("operator", "bob-the-secret")),
            Resource(thing),
        ):
            if may(kind, ME, verb, on):
                continue
            with pytest.raises(NotAuthorized) as forbidden:
                allow(kind, ME, verb, on)
            assert str(forbidden.value) == str(absent.value)
            refusals += 1
        assert "secret" not in str(absent.value) and "\n" not in str(absent.value)
    assert refusals > 100


@pytest.mark.parametrize(
    ("verb", "thing", "sentence"),
    [
        ("submit", "run", "observer 'olga' may not submit runs"),
        ("invite", "invitation", "observer 'olga' may not invite members"),
        ("revoke", "member", "observer 'olga' may not revoke members"),
        ("see", "member", "observer 'olga' may not see the members"),
        ("link", "link", "observer 'olga' may not take part as a node"),
        ("stop", "run", "this run does not exist, or observer 'olga' may not stop it"),
        ("forget", "run", "this run does not exist, or observer 'olga' may not delete it"),
        ("watch", "run", "this run does not exist, or observer 'olga' may not watch it"),
        ("fetch", "metrics", "this run does not exist, or observer 'olga' may not fetch its metrics"),
        ("revoke", "invitation", "observer 'olga' may not cancel invitations"),
        ("see", "invitation", "this invitation does not exist, or observer 'olga' may not see it"),
    ],
)
def test_denial_message_names_the_action(verb: str, thing: str, sentence: str) -> None:
    """Denials of actions without a target object do not suggest that an object may be missing."""
    with pytest.raises(NotAuthorized) as caught:
        refuse("observer", "olga", verb, thing)
    assert str(caught.value) == sentence


@given(st.text(), st.text(), st.text(), st.text(), st.text(), st.text())
def test_arbitrary_strings_are_denied_by_default(
    kind: str, name: str, verb: str, thing: str, owner: str, party: str
) -> None:
    recognized = kind in KINDS and verb in VERBS and thing in RESOURCE_TYPES
    assert recognized or not may(kind, name, verb, Resource(thing, (kind, owner), frozenset({party, name})))


@given(st.sampled_from(KINDS), st.text(min_size=1), st.sampled_from(VERBS), st.sampled_from(RESOURCE_TYPES))
def test_denial_message_is_a_single_line(kind: str, name: str, verb: str, thing: str) -> None:
    with pytest.raises(NotAuthorized) as caught:
        refuse(kind, name, verb, thing)
    assert len(str(caught.value).splitlines()) == 1


def test_permissions_are_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        PERMISSIONS[0].verbs = ("see",)  # type: ignore[misc]
