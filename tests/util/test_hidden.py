"""The helpers that keep credentials out of stack traces."""

import traceback

import pytest

from rpcnet._util.hidden import hide_authorization, hides_variables

WORD = "swordfish"


def shown(error):
    return "".join(traceback.TracebackException.from_exception(error, capture_locals=True).format())


def fail(word):
    raise KeyError(len(word))


@hides_variables
def check(word):
    try:
        fail(word)
    except KeyError as error:
        raise ValueError("invalid") from error


def test_an_error_keeps_its_lines_and_its_cause_but_not_their_variables():
    with pytest.raises(ValueError, match="invalid") as raised:
        check(WORD)
    text = shown(raised.value)
    assert "raise KeyError" in text
    assert WORD not in text


def test_the_error_that_the_caller_handles_keeps_its_variables():
    with pytest.raises(KeyError) as outer:
        fail(WORD)
    try:
        raise outer.value
    except KeyError:
        with pytest.raises(ValueError, match="invalid"):
            check("other")
    assert WORD in shown(outer.value)


@pytest.mark.parametrize("kind", [list, tuple])
def test_a_hidden_header_keeps_its_value(kind):
    scope = {"headers": kind([(b"host", b"shop"), (b"authorization", WORD.encode())])}
    hide_authorization(scope)
    assert dict(scope["headers"]) == {b"host": b"shop", b"authorization": WORD.encode()}
    assert WORD not in repr(scope)
