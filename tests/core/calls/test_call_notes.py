"""Notes before the metadata of a call."""

import msgspec
import pytest

from rpcnet._core.calls.bodies import Hello
from rpcnet._core.calls.notes import MAX_DEPTH, Note, encode_note, implied_note, split_note


@pytest.mark.parametrize("metadata", [b"", b"\xa1aaab", b"\xff\0"])
def test_a_note_is_split_from_whatever_follows(metadata):
    assert split_note(metadata, Note(7)) == (Note(7), metadata)
    assert split_note(b"\xff\0\2\1" + metadata, Note()) == (Note(2, stays=True), metadata)
    assert split_note(encode_note(10**6, stays=False) + metadata, Note(stays=True)) == (
        Note(MAX_DEPTH, stays=True),
        metadata,
    )


def test_the_calls_of_a_client_of_one_server_stay():
    hello = Hello(protocol_min=1, protocol_max=1, library="", node_id="a", boot_id=1, max_calls=1, max_message_bytes=1)
    assert implied_note(hello) == (0, False)
    assert implied_note(msgspec.structs.replace(hello, knows_notes=False)) == (0, True)


@pytest.mark.parametrize("stays", [False, True])
def test_a_repeated_note_gets_its_own_metadata_and_what_its_caller_implies(stays):
    implied = Note(MAX_DEPTH, stays)
    for metadata in (b"", b"\xa0"):
        assert split_note(b"\xff\0\2\0" + metadata, implied) == ((2, stays), metadata)
        assert split_note(b"\xff\0\0\1" + metadata, implied) == ((0, True), metadata)
