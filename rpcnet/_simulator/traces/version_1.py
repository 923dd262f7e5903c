"""Gives fields to the entries of a file in version 1 of the format, which only had descriptions.

This file reads stored data, so its phrases never change. They have these forms::

    crashes
    partition ['a'] | ['b', 'c']
    loss a, b <-> all is 0.3
    calls Shop.order('tea'), attempt 1 at b
    returns 3 from Shop.order('tea')
"""

from __future__ import annotations

import re
from typing import cast, get_args

from .fields import CallStep, Fields, HostAction, HostChange, LinkChange, StepAction

_HOST_ACTIONS: dict[str, HostAction] = {
    "starts again": "start",
    "starts again with an empty disk": "start",
    "crashes": "crash",
    "is killed": "crash",
    "exits": "exit",
    "leaves": "leave",
    "reaches no seed and ends": "leave",
    "is paused": "pause",
    "stands still": "pause",
    "resumes": "resume",
    "goes on": "resume",
}
_LINKS = re.compile(r"(\w+) (.*?) (\||<->|->) (.*?)(?: is (.*))?")
_NAME = re.compile(r"[^\s,'\[\]]+")
_BEGINNING = re.compile(r"(?:\w+|finds no free worker for) ([\w.-]+)\((.*)\)(?:, attempt \d+)?(?: at (\S+))?")


class Version1Reader:
    """Reads the descriptions of one file, in their order."""

    def __init__(self) -> None:
        self._texts: dict[int, str] = {}
        """The method and the arguments of each call, as its later steps repeat them."""

    def fields_of(self, node: str, what: str, kind: str, cause: int) -> Fields | None:
        """Return the fields that a description implies; None if it has none."""
        if kind == "call":
            return self._step(what, cause)
        if kind != "fault":
            return None
        if node == "network":
            return _link_change(what)
        return HostChange(_HOST_ACTIONS[what]) if what in _HOST_ACTIONS else None

    def _step(self, what: str, number: int) -> CallStep | None:
        word, _, rest = what.partition(" ")
        if word not in get_args(StepAction):
            return None
        action = cast("StepAction", word)
        if action in ("finds", "calls", "serves", "runs") and (found := _BEGINNING.fullmatch(what)):
            method, arguments, peer = found.groups(default="")
            self._texts[number] = f"{method}({arguments})"
            return CallStep(action, method, arguments, peer)
        text = self._texts.get(number, "")
        outcomes = {
            "returns": rest.removesuffix(f" from {text}"),
            "answers": rest.removeprefix(f"{text} with "),
            "fails": rest.removeprefix(f"{text}: "),
        }
        return CallStep(action, outcome=outcomes.get(action, ""))


def _link_change(what: str) -> LinkChange | None:
    if what == "repair":
        return LinkChange("repair")
    found = _LINKS.fullmatch(what)
    if found is None:
        return None
    operation, sources, sign, destinations, value = found.groups(default="")
    return LinkChange(operation, tuple(_NAME.findall(sources)), tuple(_NAME.findall(destinations)), sign == "->", value)
