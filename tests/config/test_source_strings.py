"""A parsed source keeps the user's spelling, on which messages and stored settings depend."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.config.connection_strings import list_passwords, redact
from hansa.config.plan_files import resolve_source_paths
from hansa.config.source_strings import Source
from hansa.data.site.binding import Binding
from hansa.data.sources import require_one_party
from hansa.errors import DataError
from hansa.plan import DataSpec
from hansa.simulation.plan_data import load_data
from hansa.simulation.recording.code import digest_object


@pytest.mark.parametrize(
    ("text", "full", "is_well_formed", "written_scheme"),
    [
        ("csv:a.csv?target=y", "csv:a.csv?target=y", True, "csv"),
        ("a.csv", "csv:a.csv", True, ""),
        ("folder:xrays?", "folder:xrays", True, "folder"),
        ("postgresql://ann:why?@db/clinic", "sql:postgresql://ann:why?@db/clinic", True, ""),
        ("text", "text:", False, ""),
        ("", ":", False, ""),
    ],
)
def test_the_written_text_is_kept_until_the_source_changes(text, full, is_well_formed, written_scheme):
    source = Source.parse(text)
    assert (source.text, str(source)) == (text, full)
    assert (source.is_well_formed, source.written_scheme) == (is_well_formed, written_scheme)

    changed = replace(source, query="test=b")
    assert changed.text == str(changed) == f"{source.without_query()}?test=b"


def test_the_parsed_value_is_no_part_of_its_holder():
    for holder in (DataSpec("a.csv?"), Binding("a.csv?")):
        before = dict(vars(holder))
        assert holder.parsed_source == Source("csv", "a.csv")
        assert vars(holder) == before and holder.source.endswith("a.csv?") and "Source" not in repr(holder)


def test_a_source_in_an_object_has_the_digest_of_its_text():
    """A stored run resumes only if the digest of its code, which may refer to a loaded table, is unchanged."""
    assert digest_object([Source.parse("a.csv?target=y")]) == digest_object(["a.csv?target=y"])


def test_an_error_quotes_the_source_as_it_was_written():
    with pytest.raises(DataError, match=r"^option 'target' of 'a\.csv\?target=y' is given twice"):
        hs.data.load("a.csv?target=y", target="z")
    with pytest.raises(DataError, match=r"^'notes' is not a data source"):
        hs.data.load("notes")


@pytest.mark.parametrize(
    ("text", "resolved"),
    [("", ""), ("notes", "notes"), ("folder:xrays?", "folder:{}?"), ("xrays/", "folder:{}"), ("npz:xrays?", "npz:{}")],
)
def test_resolving_the_paths_of_unusual_spellings(tmp_path, text, resolved):
    assert resolve_source_paths(text, tmp_path) == resolved.format(tmp_path / "xrays")


@pytest.mark.parametrize(("source", "features"), [("csv:", ["age", "weight"]), ("csv:?drop=weight", ["age"])])
def test_the_path_of_a_site_may_have_options(tmp_path, source, features):
    sites = {}
    for site, target in (("north", "ill"), ("south", "sick")):
        rows = "".join(f"{age},{60 + age % 7},{age % 2}\n" for age in range(20))
        (tmp_path / f"{site}.csv").write_text(f"age,weight,{target}\n{rows}", encoding="utf-8")
        sites[site] = {"path": f"{site}.csv?target={target}"}

    spec = DataSpec(source, sites=sites, folder=tmp_path)
    data = load_data(hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax(), data=spec))
    assert list(data.names) == ["north", "south"] and list(data.features) == features


@pytest.mark.parametrize("query", ["", "table=visits", "user=ann@server&query=select '?@'"])
@pytest.mark.parametrize("password", ["p@ss?x", "123?abc", "123/a?b&c", "a?b?c@d@e", "a?b=c@d", "?"])
def test_a_password_may_contain_the_delimiters_of_a_url(password, query):
    location = f"postgresql://ann:{password}@db:5432/clinic"
    url = f"{location}?{query}" if query else location

    source = Source.parse(url)
    assert (source.location, source.query, source.has_password) == (location, query, True)
    assert redact(url) == url.replace(f":{password}@", ":***@")
    assert list_passwords(f"{location}?access_token=t") == ["t"]


@pytest.mark.parametrize("location", ["postgresql://db:5432", "postgresql://ann@a:5432,b:5432/clinic"])
@pytest.mark.parametrize("query", ["user=ann@server", "flag&sslcert=/home/ann@corp/a.crt", "query=select '?@'"])
def test_a_port_before_a_query_with_an_at_sign_is_no_password(location, query):
    url = f"{location}?{query}"
    source = Source.parse(url)
    assert (source.location, source.query, source.has_password, redact(url)) == (location, query, False, url)


def test_the_error_for_a_partitioned_source_hides_its_password():
    with pytest.raises(DataError, match=r"^sql:password=\*\*\* host=db\?party=site is already partitioned"):
        require_one_party(object(), Source.parse("sql:password=hunter2 host=db?party=site"))
