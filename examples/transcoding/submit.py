"""Transcode every video below a directory on the farm. Finished outputs are skipped."""

import argparse
import asyncio
import hashlib
import os
import signal
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tqdm.asyncio import tqdm

import rpcnet
from rpcnet.ext.asyncio import connect_cluster, save_file, scatter

from .worker import Stage, Transcoder

RETRY = rpcnet.RetryPolicy(max_attempts=4, initial_backoff=0.5)
SUFFIXES = ".3gp .asf .avi .flv .gif .m2ts .m4v .mkv .mov .mp4 .mpeg .mpg .mts .ogg .ogv .ts .vob .webm .wmv"
MAX_NAME_BYTES = 255


async def transcode_all(seeds: list[str], root: Path, outputs: dict[Path, Path]) -> int:
    """Make the output of each clip, and return the number of failures."""

    async def run(stage: Stage, source: Path, target: Path) -> None:
        workers = cluster.stub(Transcoder, where=stage, wait_for_worker=600)
        async with workers.transcode(stage, rpcnet.read_file(source)) as blocks:
            await save_file(target, blocks)

    async def job(clip: Path) -> None:
        with TemporaryDirectory(prefix=".partial-", dir=outputs[clip].parent) as directory:  # glue
            scaled, encoded = Path(directory, "scaled"), Path(directory, "encoded")  # glue
            await run("scale", clip, scaled)
            await run("encode", scaled, encoded)
            await asyncio.to_thread(encoded.replace, outputs[clip])  # glue

    failures = 0
    async with (
        connect_cluster(seeds) as cluster,
        scatter(job, outputs, retry=RETRY, ordered=False, return_errors=True) as results,
    ):
        async for error in tqdm(results, unit="clip"):
            if error is not None:
                failures += 1
                tqdm.write(f"failed: {shown(results.item.relative_to(root))}: {type(error).__name__}: {error}")
    return failures


def shown(path: Path) -> str:
    """Return a path as printable text, even if it is not UTF-8."""
    return os.fsencode(path).decode(errors="backslashreplace")


def find_clips(root: Path, results: Path) -> dict[Path, Path]:
    """Return the path of the output for each video below ``root``. Print the names of the other files."""
    outputs = {}
    earlier_results = results.resolve()
    for path in sorted(root.rglob("*")):
        relative = path.relative_to(root)
        name = f"{path.name}.mp4"
        is_result = any(root.resolve() / parent == earlier_results for parent in relative.parents)
        if is_result or (path.is_dir() and not path.is_symlink()):
            continue
        if not path.is_file() or path.suffix.lower() not in SUFFIXES.split() or name.startswith("._"):  # macOS metadata
            print(f"not a video: {shown(relative)}")
            continue
        if len(os.fsencode(name)) > MAX_NAME_BYTES:  # shorten the name; the hash keeps it unique
            name = f"{name[:50]}-{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}.mp4"
        outputs[path] = results / relative.with_name(name)
    return outputs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", action="append", help="the address of any worker (127.0.0.1:7946)")
    parser.add_argument("clips", type=Path, help="the directory with the clips")
    parser.add_argument("output", type=Path, help="another directory, for the results")
    options = parser.parse_args()
    if not options.clips.is_dir() or options.clips.resolve() == options.output.resolve():
        parser.error(f"{options.clips} must be a directory, and not that of the output")
    clips = find_clips(options.clips, options.output)
    outputs = {clip: output for clip, output in clips.items() if not output.exists()}
    for output in outputs.values():
        output.parent.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # clean up as after Ctrl-C
    try:
        failures = asyncio.run(transcode_all(options.seed or ["127.0.0.1:7946"], options.clips, outputs))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    print(f"{len(outputs) - failures} transcoded, {len(clips) - len(outputs)} skipped, {failures} failed")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
