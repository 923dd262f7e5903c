"""Take part in a chat from this terminal. The first participant founds the chat; the others join it."""

from __future__ import annotations

import argparse
import getpass
import os
import signal
import sys
from contextlib import AsyncExitStack

import trio

import rpcnet

from .history import MAX_ROOM, MAX_TEXT, Message
from .talk import Talk

PORT = 7960
HELP = "/join ROOM, /who, /wave, /quit; anything else is said to the room"


class Terminal:
    """The input and output of one participant.

    Args:
        room: the first room.
    """

    def __init__(self, room: str) -> None:
        self.room = room[:MAX_ROOM]
        self.talk = Talk(self.show)

    def print(self, line: str) -> None:
        """Print a line above the prompt. Text typed so far is kept: Ctrl-R shows it again."""
        harmless = "".join(filter(str.isprintable, line))  # others must not be able to control this terminal
        # "\r\x1b[K" erases the current line, which has the prompt.
        print(f"\r\x1b[K{harmless}\n> ", end="", flush=True)

    def show(self, message: Message) -> None:
        """Show a message if it belongs to the current room."""
        if message.room == self.room:
            self.print(f"{message.author}: {message.text}")

    async def type(self, node: rpcnet.Node) -> None:
        """Execute the lines that are typed, until the input ends."""
        typed = b""  # the beginning of a line that is not complete yet
        while True:
            await trio.lowlevel.wait_readable(sys.stdin.fileno())
            read = os.read(sys.stdin.fileno(), 4096)
            *lines, typed = (typed + read).split(b"\n")
            for line in lines:
                if not await self.do(node, line.decode(errors="replace").strip()):
                    return
            if not read:
                return

    async def do(self, node: rpcnet.Node, line: str) -> bool:
        """Execute a line; return whether to continue."""
        match line.split():
            case ["/quit"]:
                return False
            case ["/join", room]:
                self.room = room[:MAX_ROOM]
                await node.update_tags({"room": self.room})
                self.print(f"* this is {self.room}")
                for message in self.talk.history:
                    self.show(message)
            case ["/who"]:
                people = [f"{peer.name} in {peer.tags.get('room')}" for peer in node.registry.alive()]
                self.print(f"* {', '.join(people)}")
            case ["/wave"]:
                await node.publish("wave", node.name.encode())  # an event without history, seen only by those present
            case [word, *_] if word.startswith("/"):
                self.print(f"* {HELP}")
            case [_, *_]:  # a message; its clock puts it after all messages that are known here
                clock = self.talk.history.clock + 1
                boot = node.membership.local.boot_id
                self.talk.hear(Message(clock, node.name, boot, self.room, line[:MAX_TEXT]))
            case _:
                self.print("")
        return True

    async def watch(self, node: rpcnet.Node) -> None:
        """Show who joins, leaves and waves, until cancelled."""
        async with node.events() as events:
            async for event in events:
                match event:
                    case rpcnet.NodeJoined(node=peer) | rpcnet.NodeRecovered(node=peer) if peer.id != node.id:
                        self.print(f"* {peer.name} is here, in {peer.tags.get('room')}")
                    case rpcnet.NodeUpdated(node=peer, previous=before) if peer.tags != before.tags:
                        self.print(f"* {peer.name} is in {peer.tags.get('room')} now")
                    case rpcnet.NodeLeft(node=peer):
                        self.print(f"* {peer.name} has left")
                    case rpcnet.NodeFailed(node=peer):
                        self.print(f"* {peer.name} is gone without a word")
                    case rpcnet.UserEvent(name="wave", payload=name):
                        self.print(f"* {name.decode()} waves to everybody")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"In the chat: {HELP}.")
    parser.add_argument("name", nargs="?", default=getpass.getuser(), help="who you are (%(default)s)")
    parser.add_argument("--room", default="lounge", help="where to begin (%(default)s)")
    parser.add_argument("--meeting", default=f"127.0.0.1:{PORT}", help="the address where all meet (%(default)s)")
    parser.add_argument("--bind", default="127.0.0.1:0", help="your own, if somebody has that one (%(default)s)")
    options = parser.parse_args()
    terminal = Terminal(options.room)

    def node_at(address: str) -> rpcnet.Node:
        return rpcnet.Node(
            options.name,
            bind=address,
            seeds=[options.meeting],
            tags={"room": terminal.room},
            services=[terminal.talk],
            config=rpcnet.NodeConfig.local(),
        )

    # Closing a terminal sends several signals, so they are handled until the node has left.
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with AsyncExitStack() as stack:
            # The first participant takes the meeting address. The others get another address, and join through it.
            try:
                node = await stack.enter_async_context(node_at(options.meeting))
            except rpcnet.ConfigError:  # the address is in use, or belongs to another machine
                node = await stack.enter_async_context(node_at(options.bind))
            terminal.print(f"* you are {node.name}, in {terminal.room}. {HELP}")
            async with trio.open_nursery() as nursery:

                async def leave_on_signal() -> None:
                    await anext(signals)
                    nursery.cancel_scope.cancel()

                nursery.start_soon(leave_on_signal)
                nursery.start_soon(terminal.watch, node)
                nursery.start_soon(terminal.talk.keep_linked, node)
                await terminal.type(node)
                nursery.cancel_scope.cancel()


if __name__ == "__main__":
    try:
        trio.run(main)
        print()  # end the line with the prompt
    except rpcnet.NameConflict as error:
        sys.exit(f"somebody else has this name: {error}")
