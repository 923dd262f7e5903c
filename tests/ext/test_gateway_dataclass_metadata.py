"""The gateway hides the fields that pydantic excludes because of the metadata of a dataclass."""

import dataclasses

import pydantic
import pytest
from _sites import call, in_asyncio, in_both_styles, site

import rpcnet

pytestmark = pytest.mark.medium


@dataclasses.dataclass
class Login:
    name: str = dataclasses.field(default="shop", metadata={"exclude": False})
    password: str = dataclasses.field(default="hunter2", metadata={"exclude": True})
    hint: str = dataclasses.field(default="hunter3", metadata={"exclude_if": bool})


class Account(pydantic.BaseModel):
    login: Login


@rpcnet.service
class App:
    @rpcnet.rpc
    async def account(self) -> Account:
        return Account(login=Login())

    @rpcnet.rpc
    async def login(self, login: Login = Login()) -> Login:  # noqa: B008
        return login


@in_both_styles
@in_asyncio
async def test_excluded_fields_are_in_no_response_and_no_default(style):
    async with site(App(), style) as (http, _):
        assert await call(http, "/App/account") == {"login": {"name": "shop"}}
        assert await call(http, "/App/login") == {"name": "shop"}
        document = (await http.get("/openapi.json")).text
        assert "password" in document
        assert "hunter" not in document
