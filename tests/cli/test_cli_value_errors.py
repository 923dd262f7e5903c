"""An error in JSON names the path and the cause, and never shows a secret."""

import datetime as dt

import pydantic
import pytest
from _contracts import codec
from pydantic import Secret, SecretBytes, SecretStr

from rpcnet._core.schemas.schema import describe_method, read_description
from rpcnet._json.arguments import arguments
from rpcnet._json.values import InvalidInput, Values


class Database(pydantic.BaseModel):
    password: SecretStr
    port: int = 1


def converted(annotation, text):
    method = read_description(describe_method(codec(annotation).definition))
    return arguments(method, Values(method), [f"p0={text}"])[0]


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (Database, '{"password": 4711}', "p0.password: expected str, got a number"),
        (Database, '{"password": "4711", "port": "x"}', 'p0.port: expected int, got "x"'),
        (Database, '{"password": "4711"', "expected Database, got a string"),
        (Database | None, "user:4711", "got a string"),
        (list[SecretStr], "4711", "got a number"),
        (list[SecretStr | None], "[4711]", "got a number"),
        (SecretBytes, "4711!", "got a string"),
        (Secret[dt.timedelta], "x4711", "got a string"),
        (Secret[dict[str, int]], '{"4711": "4711"}', "got an object"),
        (dict[SecretStr, int], '{"4711": "x"}', "got an object"),
    ],
)
def test_an_error_shows_only_the_type_of_a_secret(annotation, text, expected):
    with pytest.raises(InvalidInput) as caught:
        converted(annotation, text)
    assert expected in str(caught.value)
    assert "4711" not in str(caught.value)


class Shop(pydantic.BaseModel):
    database: Database | None = None
    branches: list["Shop"] | str | None = None


def test_an_error_below_a_union_has_its_path():
    with pytest.raises(InvalidInput, match=r'p0(\.branches\[0\]){25}\.database\.port: expected int, got "x"'):
        converted(Shop, '{"branches": [' * 25 + '{"database": {"password": "", "port": "x"}}' + "]}" * 25)


def test_a_whole_number_with_a_point_is_an_int_unless_a_float_is_allowed():
    assert repr(converted(tuple[int, int | float], "[1200.0, 2.0]")) == "[1200, 2.0]"


def test_the_member_that_keeps_a_number_is_preferred():
    assert converted(tuple[float] | tuple[int], f"[{2**60 + 1}]") == ["tuple[int]", [2**60 + 1]]
