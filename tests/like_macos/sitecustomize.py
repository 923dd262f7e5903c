"""Makes Linux look like macOS to rpcnet and its tests, in every process that has this directory in ``PYTHONPATH``.

``.ci/macos`` uses it to run the code that rpcnet has for other systems, and to find code that needs Linux by mistake.
The kernel is still Linux, so this proves nothing about kqueue, or about the sockets and the file systems of a Mac.

The rules of this file:

* ``sys.platform`` is ``"darwin"``, and the names in ``LINUX_ONLY`` are missing, but only for the code of the project.
  Libraries see the real system, because Trio and asyncio could not run on Linux without epoll.
* For all code, ``/proc``, ``/sys`` and ``/dev/shm`` cannot be opened or listed.
* For all code, ``bind`` refuses the addresses that macOS refuses.
"""

from __future__ import annotations

import copyreg
import errno
import fnmatch
import importlib
import os
import sys
from types import ModuleType

LINUX_ONLY = {
    "fcntl": "F_?ETPIPE_SZ F_*SEAL* F_?ETLEASE",
    "os": """
        eventfd* EFD_* memfd_create MFD_* pidfd_open P_PIDFD sched_?etaffinity pipe2 splice copy_file_range
        posix_fallocate posix_fadvise fdatasync O_PATH O_TMPFILE O_DIRECT O_NOATIME *xattr getrandom unshare setns
        getresuid
    """,
    "resource": "prlimit RUSAGE_THREAD",
    "select": "epoll EPOLL*",
    "signal": "sigtimedwait sigwaitinfo pidfd_send_signal SIGRTMIN SIGRTMAX SIGPWR",
    "socket": """
        AF_NETLINK SOCK_CLOEXEC SOCK_NONBLOCK MSG_CMSG_CLOEXEC MSG_ERRQUEUE MSG_MORE SO_BINDTODEVICE SO_DOMAIN
        SO_PASSCRED SO_PEERCRED SO_PROTOCOL TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT
    """,
}
"""For each module, patterns of the names that macOS lacks."""

LINUX_DIRECTORIES = ("/proc/", "/sys/", "/dev/shm/")
MAX_SOCKET_PATH_BYTES = 103
TESTS = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep  # noqa: PTH100, PTH120 - imports less


def is_read_by_project() -> bool:
    """Return whether the code that reads an attribute belongs to rpcnet or its tests. For ``__get__`` to call."""
    reader = sys._getframe(2).f_globals
    package = str(reader.get("__name__")).partition(".")[0]
    return package == "rpcnet" or str(reader.get("__file__")).startswith(TESTS)


class Hidden:
    """An attribute of a module that the project cannot read. Its value stays in the module's dictionary."""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, module: ModuleType, owner: type) -> object:
        if is_read_by_project() or self.name not in vars(module):
            raise AttributeError(self.name)
        return vars(module)[self.name]

    def __set__(self, module: ModuleType, value: object) -> None:
        vars(module)[self.name] = value

    def __delete__(self, module: ModuleType) -> None:
        del vars(module)[self.name]


class Platform(Hidden):
    """``sys.platform``. If a test has set another system, that system is kept."""

    def __get__(self, module: ModuleType, owner: type) -> object:
        platform = vars(module)[self.name]
        if platform == "linux" and is_read_by_project():
            return "darwin"
        return platform


class DisguisedModule(ModuleType):
    """The base of the classes that hold the descriptors of one module."""

    def __new__(cls, *args: object) -> ModuleType:
        return ModuleType(*args)  # importlib creates new modules with `type(sys)(name)`.

    def __getattr__(self, name: str) -> object:
        # Without this method, Python speeds up code that runs often by reading the module's dictionary directly.
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


def disguise(module: ModuleType, descriptors: dict[str, Hidden]) -> None:
    """Let descriptors decide what some attributes of a module are."""
    module.__class__ = type("module", (DisguisedModule,), descriptors)
    # cloudpickle only pickles a module by its name if it has the usual class.
    copyreg.pickle(type(module), lambda pickled: (importlib.import_module, (pickled.__name__,)))


def hide_linux_names() -> None:
    for module_name, patterns in LINUX_ONLY.items():
        module = importlib.import_module(module_name)
        names = [name for pattern in patterns.split() for name in fnmatch.filter(vars(module), pattern)]
        disguise(module, {name: Hidden() for name in names})
    disguise(sys, {"platform": Platform()})


def check_path(path: object) -> None:
    if isinstance(path, (str, bytes, os.PathLike)) and f"{os.fsdecode(path)}/".startswith(LINUX_DIRECTORIES):
        raise FileNotFoundError(errno.ENOENT, "macOS has no such file or directory", path)


def check_address(address: object) -> None:
    if isinstance(address, tuple):
        host = str(address[0])
        if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, "on macOS, the only loopback address of IPv4 is 127.0.0.1")
    elif isinstance(address, (str, bytes)):
        path = os.fsencode(address)
        if path.startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, "macOS has no abstract sockets")
        if len(path) > MAX_SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long for macOS")


def refuse_linux_resources(event: str, arguments: tuple[object, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        check_path(arguments[0])
    elif event == "socket.bind":
        check_address(arguments[1])


hide_linux_names()
sys.addaudithook(refuse_linux_resources)
