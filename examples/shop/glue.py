"""What the shop needs in production besides its services: the check of users' tokens, JSON logs, and Sentry."""

import json
import logging
import os
from contextvars import ContextVar

import jwt
import sentry_sdk

import rpcnet
from rpcnet.ext.sentry import RpcNetIntegration

FIELDS = ("created", "levelname", "name", "method", "trace_id", "x_request_id")
user: ContextVar[str] = ContextVar("user", default="")
gateway_middleware = ()  # empty: the gateway only names it to import this file, and so gets the log format and Sentry


@rpcnet.hook
def authenticate(call: rpcnet.ServerCall) -> None:
    """Check the caller and the user's token before each call, including the calls between the services."""
    if call.is_periodic:  # the node itself calls it, for no user
        return
    if not call.method.startswith("Billing.") and not call.peer.is_member:
        raise rpcnet.PermissionDenied(f"only services may call {call.method}")
    if call.method == "Orders.sold":  # the pricing calls it for a batch of several users, so there is no token
        return
    token = call.metadata.get("authorization", "").removeprefix("Bearer ")
    key = jwt.Key.load(os.environ["SHOP_JWT_KEY"], "HS256")
    try:
        user.set(jwt.decode(token, key, ["HS256"], options={"require": ["sub", "exp"]})["sub"])
    except jwt.InvalidTokenError:
        raise rpcnet.Unauthenticated("the token is missing, invalid or expired") from None
    sentry_sdk.set_user({"id": user.get()})


class AsJson(logging.Formatter):
    """One line for each record."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the fields, the user, and the message with its traceback."""
        fields = {name: getattr(record, name, "") for name in FIELDS}
        return json.dumps({**fields, "user": user.get(), "text": super().format(record)})


handler = logging.StreamHandler()
handler.setFormatter(AsJson())
logging.basicConfig(level=logging.INFO, handlers=[handler])
sentry_sdk.init(integrations=[RpcNetIntegration()], auto_enabling_integrations=False)  # reads SENTRY_DSN
