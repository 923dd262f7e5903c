"""Seeded programs of file operations without races, which any executor can run.

A program has stages. Before each, the script edits its files. In a stage, each task changes only its own directory, and
reads those that nobody changes. The *family* of a program says what else happens beside writing.
"""

import contextlib
import mmap
import os
import shutil
import sqlite3
import subprocess
import time
import zlib
from concurrent.futures import as_completed
from pathlib import Path
from random import Random

WRITING = [
    "create",
    "overwrite",
    "append",
    "truncate",
    "replace",
    "keep time",
    "mkdir",
    "copy",
    "shell",
    "map",
    "swap",
    "scratch",
]
FAMILIES = {
    "write": [],
    "delete": ["unlink", "rename", "rewrite directory", "rename directory"],
    "retype": ["file to directory", "directory to file"],
    "meta": ["chmod", "chmod directory", "utime"],
    "link": ["symlink", "hard link"],
    "chain": [],  # Each finished task is followed by one that reads its directory.
    "early": [],  # The script reads the directory of each finished task.
    "feed": [],  # The script changes each directory just before it submits that directory's task.
    "resume": [],  # A task skips a directory that has the marker of an earlier one.
    "cleaned": [],  # Somebody cleans the caches of the hosts after each stage.
    "mixed": [],  # All of these, except for the markers.
    "absolute": [],  # Tasks get and return absolute paths, as strings or as objects.
    "open": [],  # Tasks close nothing, and the script reads their files with each result.
}
FAMILIES["mixed"] = [kind for kinds in FAMILIES.values() for kind in kinds]
NAMES = ["a", "B", "b", ".dot", "é ü", "-x", "k=1", "new\nline", "q[1]*", os.fsdecode(b"\xff")]
LONG_AGO = 1_500_000_000


def snapshot(top):
    """Return the names, contents and modes below a directory, and the times that were set explicitly."""
    found = {}
    for path in top.iterdir():
        status = path.lstat()
        if path.is_symlink():
            found[str(path)] = str(path.readlink())
        elif path.is_dir():
            found |= {str(path): oct(status.st_mode), **snapshot(path)}
        else:
            found[str(path)] = zlib.crc32(path.read_bytes()), oct(status.st_mode), min(status.st_mtime, LONG_AGO)
    return found


def operate(top, rng, kinds):
    paths = [path for path in map(Path, sorted(snapshot(top))) if not path.is_symlink()]
    files = list(filter(Path.is_file, paths))
    directories = list(filter(Path.is_dir, paths))
    kind = rng.choice(kinds)
    data = rng.randbytes(rng.choice([0, 8, 8, 8, 300, 70_000]))
    new = rng.choice([top, *directories]) / f"{rng.choice(NAMES)}{rng.randrange(4)}"
    if os.path.lexists(new):
        return
    if kind == "create" or not files:
        new.write_bytes(data)
        new.chmod(rng.choice([0o644, 0o755, 0o600, 0o666]))
    elif kind in WRITING:
        write(kind, rng.choice(files), rng.choice(files), new, data)
    elif directories:
        rearrange(kind, rng.choice(files), rng.choice(directories), new, data)
    else:
        new.mkdir()


def write(kind, file, other, new, data):
    status = file.stat()
    match kind:
        case "overwrite":
            file.write_bytes(data)
        case "append":
            with file.open("ab") as stream:
                stream.write(data)
        case "truncate":
            os.truncate(file, status.st_size // 2)
        case "replace":
            new.write_bytes(data)
            new.replace(file)
        case "keep time":
            file.write_bytes(file.read_bytes()[::-1])
            os.utime(file, ns=(0, status.st_mtime_ns))
        case "mkdir":
            new.mkdir()
        case "copy":
            shutil.copy2(file, new)
        case "shell":
            subprocess.run(["sh", "-c", 'cat >"$0"', file], input=data, check=True)
        case "map" if status.st_size:
            with file.open("r+b") as stream, mmap.mmap(stream.fileno(), 0) as mapped:
                mapped[0] ^= 1
        case "swap" if file != other:
            file.rename(new)
            other.rename(file)
            new.rename(other)
        case "scratch":
            new.mkdir()
            (new / "x").write_bytes(data)
            time.sleep(0.02)
            shutil.rmtree(new)


def rearrange(kind, file, directory, new, data):
    match kind:
        case "unlink":
            file.unlink()
        case "rename":
            file.rename(new)
        case "rewrite directory":
            shutil.rmtree(directory)
            directory.mkdir()
            (directory / new.name).write_bytes(data)
        case "rename directory" if directory not in new.parents:
            directory.rename(new)
        case "file to directory":
            file.unlink()
            file.mkdir()
            (file / "part").write_bytes(data)
        case "directory to file":
            shutil.rmtree(directory)
            directory.write_bytes(data)
        case "chmod":
            file.chmod(file.stat().st_mode ^ 0o100)
        case "chmod directory":
            directory.chmod(directory.stat().st_mode ^ 0o020)
        case "utime":
            os.utime(file, (0, LONG_AGO - 1 - len(data)))
        case "symlink":
            new.symlink_to(os.path.relpath(file if data else directory, new.parent))
        case "hard link":
            new.hardlink_to(file)
            file.unlink()


def task(own, others, seed, kinds):
    rng = Random(seed)
    seen = [snapshot(each) for each in (own, *others)]
    for _ in range(rng.randint(1, 5)):
        time.sleep(rng.uniform(0, 0.02))  # The transfers of other tasks see the states in between.
        operate(own, rng, kinds)
    return seen


def task_unless_done(own, *args):
    if (own / "_SUCCESS").exists():
        return snapshot(own)
    seen = task(own, *args)
    (own / "_SUCCESS").touch()
    return seen


def task_with_absolute_paths(own, others, *args):
    seen = task(Path(os.path.relpath(own)), [Path(os.path.relpath(other)) for other in others], *args)
    return seen, type(own)(Path(os.path.relpath(own)).absolute())


OPEN_KINDS = ["log", "map", "delete", "wal"]
open_files = {}


def open_output(kind, path):
    if kind == "log":
        return path.open("ab", buffering=0)
    if kind == "map":
        path.write_bytes(bytes(256))
        with path.open("r+b") as file:
            return mmap.mmap(file.fileno(), 0)
    database = sqlite3.connect(path, check_same_thread=False)
    database.executescript(f"pragma journal_mode = {kind}; pragma synchronous = off; create table rows(x)")
    return database


def task_that_closes_nothing(stem, kind, number):
    """Record a number in a file that belongs to this task or to its worker."""
    path = Path(f"{stem}-{os.getpid()}.{kind}")
    if path not in open_files:
        open_files[path] = open_output(kind, path)
    output = open_files[path]
    if kind == "log":
        output.write(bytes([number]))
    elif kind == "map":
        output[number] = number
    else:
        with output:
            output.execute("insert into rows values (?)", [number])
    time.sleep(0.01)
    return path


def numbers_in(path):
    if path.suffix in (".log", ".map"):
        return path.read_bytes()
    with contextlib.closing(sqlite3.connect(path)) as database:
        return [number for (number,) in database.execute("select x from rows")]


def stage_with_open_files(pool, top, seed):
    rng = Random(seed)
    top.mkdir(parents=True)
    futures = {}
    for number in range(1, 17):
        stem = top / f"{zlib.crc32(seed.encode())}-{rng.choice(['worker', number])}"
        futures[pool.submit(task_that_closes_nothing, stem, rng.choice(OPEN_KINDS), number)] = number
    seen = {futures[future]: futures[future] in numbers_in(future.result()) for future in as_completed(futures)}
    shutil.rmtree(top)
    return seen


def stage(pool, top, family, seed):
    """Run a stage, and return all that its tasks and the script have seen."""
    if family == "open":
        return stage_with_open_files(pool, top, seed)
    rng = Random(seed)
    kinds = WRITING + 3 * FAMILIES[family]
    directories = [top / str(number) for number in range(8)]
    if rng.random() < 0.15:
        shutil.rmtree(rng.choice([top, *directories]), ignore_errors=True)
    for directory in directories:
        directory.mkdir(parents=True, exist_ok=True)
        for _ in range(rng.randrange(5)):
            operate(directory, rng, WRITING + FAMILIES["mixed"])
    rng.shuffle(directories)
    function = task_unless_done if family == "resume" else task
    futures = {}
    for own in directories[2:]:
        if family in ("feed", "mixed"):
            time.sleep(0.01)
            operate(own, rng, kinds)
        if family == "absolute":
            paths = [rng.choice([str, Path])(path.absolute()) for path in (own, *directories[:2])]
            futures[pool.submit(task_with_absolute_paths, paths[0], paths[1:], rng.random(), kinds)] = own
        else:
            futures[pool.submit(function, own, directories[:2], rng.random(), kinds)] = own
    seen = {}
    followers = {}
    for future in as_completed(futures):
        own = futures[future]
        seen[f"task of {own}"] = future.result()
        if family == "absolute":
            seen[f"task of {own}"] = future.result()[0], os.path.relpath(future.result()[1])
        if family in ("early", "mixed"):
            seen[f"script after {own}"] = snapshot(own)
        if family == "mixed":
            operate(own, Random(f"{seed} script {own}"), kinds)
        if family in ("chain", "mixed"):
            followers[f"follower of {own}"] = pool.submit(task, own, [], f"{seed} {own}", kinds)
    seen |= {name: future.result() for name, future in followers.items()}
    return seen | {"end": snapshot(top)}


def play(make_pool, seeds, runs, clean=bool):
    """Yield what each family and seed sees, in two stages for each of some executors."""
    for run in range(runs):
        with make_pool() as pool:
            for key in [(family, seed, run, number) for family in FAMILIES for seed in seeds for number in range(2)]:
                yield key, stage(pool, Path(f"data/{key[0]}-{key[1]}"), key[0], repr(key))
                if key[0] in ("cleaned", "mixed"):
                    clean()
        yield run, {"after the shutdown": snapshot(Path("data"))}
