"""A program that forks while it has a connection and an open stream; the test steers it through standard input."""

import gc
import multiprocessing
import os
import queue
import signal
import socket
import sys
import warnings
from contextlib import suppress

from _shop import Shop

import rpcnet

warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
config = rpcnet.RpcConfig(connect_timeout=60, silence_timeout=120, idle_timeout=300)
connection = rpcnet.ext.sync.connect(sys.argv[1], name="one-name", config=config)
shop = connection.stub(Shop)


def double(number):
    return shop.double(number)


def udp_sockets():
    """Count the open UDP sockets."""
    count = 0
    for descriptor in range(3, 256):
        with suppress(OSError):
            opened = socket.socket(fileno=descriptor)
            count += opened.type == socket.SOCK_DGRAM
            opened.detach()
    return count


def child(numbers):
    """Use everything that was inherited, while the parent is stopped."""
    sys.stdin.readline()
    assert udp_sockets() == 0
    assert shop.double(2) == 4
    assert udp_sockets() == 1
    try:
        next(numbers)
    except RuntimeError as error:
        print(error, file=sys.stderr)


requests = queue.SimpleQueue()
with shop.doubled(iter(requests.get, None)) as numbers:
    requests.put(1)
    assert next(numbers) == 2
    pid = os.fork()
    if pid == 0:
        child(numbers)
    else:
        os.dup2(1, 2)  # now the test sees the end of standard error when the child has exited
        os.kill(os.getpid(), signal.SIGSTOP)
        assert os.waitpid(pid, 0)[1] == 0
        requests.put(3)
        assert next(numbers) == 6
        requests.put(None)
if pid == 0:
    del connection, shop, numbers
    gc.collect()
else:
    with multiprocessing.get_context("fork").Pool(2) as pool:
        assert pool.map(double, range(20)) == list(range(0, 40, 2))
    print(shop.double(21))
