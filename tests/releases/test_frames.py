"""A released tag keeps its encoding for as long as it exists, because homes and checkpoints hold its frames."""

import msgspec
import pytest

from hansa.core.message import Message, decode, encode, fields_of, wire_size
from hansa.deployment.wire.api import Fetch
from hansa.errors import MalformedMessage
from hansa.migrations.home.control_messages import read_offer, read_start
from tests.releases.harness import HERE, read_json
from tests.releases.record_frames import find_classes

RECORDED = {file.stem: read_json(file) for file in (HERE / "frames").glob("*.json")}
HANDSHAKE = {"hansa.link.hello/1", "hansa.api.greet/1", "hansa.api.greeting/1"}
"""The tags by which any two releases tell each other's version."""
EXEMPT = {
    # These pass only between a node and a command of the same version, and are never stored.
    "hansa.control.list-asked/1",
    "hansa.control.asked-list/3",
    "hansa.control.standing-list/1",
}


class Released(Message, frozen=True):
    """A copy of Fetch; a subclass of Fetch itself would hide it from the tests that list leaf classes."""

    tag = Fetch.tag
    run: str
    model: bool = True


class Extended(Released, frozen=True):
    since: int | msgspec.UnsetType = msgspec.UNSET


class SendsDefault(Released, frozen=True):
    since: int = 0


class OmitsAllDefaults(Released, frozen=True, omit_defaults=True):
    since: int = 0


class Reordered(Message, frozen=True, kw_only=True):
    tag = Fetch.tag
    model: bool = True
    run: str


class Retyped(Released, frozen=True):
    model: str = "all"


def find_changed(frames, classes):
    """Return the tags with a recorded frame that today's class does not decode and re-encode to the same bytes."""
    changed = set()
    for tag, samples in frames.items():
        for frame in map(bytes.fromhex, samples):
            try:
                if tag not in classes or encode(decode(frame, classes[tag])) != frame:
                    changed.add(tag)
            except MalformedMessage:
                changed.add(tag)
    return changed


@pytest.mark.parametrize("version", RECORDED)
def test_released_tags_keep_their_encoding(version):
    classes = find_classes()
    current_tags = (classes.keys() - EXEMPT) | HANDSHAKE
    assert find_changed(RECORDED[version], classes) & current_tags == set()


@pytest.mark.parametrize("version", RECORDED)
def test_stored_offers_and_starts_keep_their_fields(version):
    for prefix, read in (
        ("hansa.control.offer", read_offer),
        (("hansa.control.start/", "hansa.control.start-with"), read_start),
    ):
        samples = [each for tag in RECORDED[version] if tag.startswith(prefix) for each in RECORDED[version][tag]]
        assert samples

        for frame in map(bytes.fromhex, samples):
            stored = fields_of(frame)
            stored.pop("protocol", None)
            assert stored.items() <= fields_of(encode(read(frame))).items()


@pytest.mark.parametrize("kind", [SendsDefault, OmitsAllDefaults, Reordered, Retyped])
def test_changed_encoding_is_found(kind):
    assert find_changed({Fetch.tag: RECORDED["0.2.0"][Fetch.tag]}, {Fetch.tag: kind}) == {Fetch.tag}


def test_unset_field_is_omitted_while_older_defaults_travel():
    frame = encode(Extended("run"))
    assert frame == encode(Fetch("run")) and b"model" in frame
    assert wire_size(Extended("run")) == len(frame)
    assert decode(frame, Extended).since is msgspec.UNSET
    assert decode(encode(Extended("run", since=0)), Extended).since == 0
    with pytest.raises(MalformedMessage, match="unknown field `since`"):
        decode(encode(Extended("run", since=0)), Fetch)
