"""An error in JSON names the path and the cause, and never shows a secret."""

import datetime as dt

import pydantic
import pytest
from pydantic import Secret, SecretBytes, SecretStr

from rpcnet._json.app_arguments import converted_arguments
from rpcnet._services.application import ApplicationConfigError, ArgumentText


class Database(pydantic.BaseModel):
    password: SecretStr
    port: int = 1


def converted(annotation, text):
    def app(it: annotation): ...

    return converted_arguments("app", app, {"it": ArgumentText(text)})["it"]


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (Database, '{"password": 4711}', "it.password: expected str, got a number"),
        (Database, '{"password": "4711", "port": "x"}', 'it.port: expected int, got "x"'),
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
    with pytest.raises(ApplicationConfigError) as caught:
        converted(annotation, text)
    assert expected in str(caught.value)
    assert "4711" not in str(caught.value)
