"""Dropping the frames behind an error leaves other errors alone."""

import rpcnet
from rpcnet._util.tracebacks import as_result, without_traceback


def failure():
    try:
        try:
            int("x")
        except ValueError as cause:
            raise rpcnet.InvalidArgument("not a number") from cause
    except rpcnet.InvalidArgument as error:
        return error


def test_an_error_that_the_application_is_handling_keeps_its_traceback():
    try:
        float("x")
    except ValueError as error:
        handled, result = error, as_result(failure())
    assert (result.__traceback__, result.__cause__.__traceback__) == (None, None)
    assert handled.__traceback__ is not None


def test_a_note_on_the_copy_of_an_error_does_not_reach_the_original():
    original = failure()
    original.add_note("first")
    without_traceback(original).add_note("second")
    assert original.__notes__ == ["first"]
