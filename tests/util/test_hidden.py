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


def test_a_generator_that_has_seen_the_error_is_not_closed():
    def errors():
        try:
            fail(WORD)
        except KeyError as error:
            yield error
        yield "still running"

    @hides_variables
    def raise_next(values):
        raise next(values)

    with pytest.raises(KeyError):
        raise_next(values := errors())
    assert list(values) == ["still running"]


def test_variables_are_gone_even_if_an_error_tracker_has_read_them():
    @hides_variables
    def reported(word):
        try:
            fail(word)
        except KeyError as error:
            shown(error)
            raise ValueError("invalid") from error

    with pytest.raises(ValueError, match="invalid") as raised:
        reported(WORD)
    assert WORD not in shown(raised.value)


@pytest.mark.parametrize("kind", [list, tuple])
def test_a_hidden_header_keeps_its_value(kind):
    scope = {"headers": kind([(b"host", b"shop"), (b"authorization", WORD.encode())])}
    hide_authorization(scope)
    assert dict(scope["headers"]) == {b"host": b"shop", b"authorization": WORD.encode()}
    assert WORD not in repr(scope)
