"""The settings of one process of the shop, from its environment."""

import importlib
import json
import os
import sys
from pathlib import Path
from typing import Any

_SETTINGS = json.loads(os.environ["BOUTIQUE_SETTINGS"])

ROLE: str = _SETTINGS["role"]
"""The name of a service, or ``frontend``."""
IS_ASYNCIO: bool = _SETTINGS["style"] == "asyncio"
"""Whether the handlers and the frontend use asyncio, and not threads."""
IS_NATIVE: bool = _SETTINGS.get("library") == "pygrpc-native"
"""Whether gRPC has the server of pygrpc-native, which has no TLS."""
DIRECTORY = Path(_SETTINGS["directory"])
"""The directory of the certificates and of the code that protoc has generated."""
ADDRESSES: dict[str, str] = _SETTINGS["addresses"]
"""The services that have started before this process, by name."""
TIMEOUT = 30.0
"""The seconds until the deadline of each call that the frontend makes."""

sys.path.append(str(DIRECTORY))
_MODULES = {"dataclasses": "peers.boutique.messages", "protobuf": "boutique_pb2"}
messages: Any = importlib.import_module(_MODULES[_SETTINGS["messages"]])
"""The module with the message classes. Both modules have the same names."""
