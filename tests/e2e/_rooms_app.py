"""The rooms of the example, and a chat without history, for ``rpcnet run``."""

from _room_chat import Chat

from examples.rooms import Rooms


def services():
    return [Chat(), Rooms()]
