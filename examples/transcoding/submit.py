"""Transcode every file of a directory on the farm. Finished outputs are skipped."""

import argparse
import asyncio
import signal
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tqdm.asyncio import tqdm

import rpcnet
from rpcnet.ext.asyncio import connect_cluster, save_file, scatter

from .worker import Stage, Transcoder

RETRY = rpcnet.RetryPolicy(max_attempts=4, initial_backoff=0.5)


async def transcode_all(seeds: list[str], outputs: dict[Path, Path]) -> int:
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
                tqdm.write(f"failed: {results.item.name}: {type(error).__name__}: {error}")
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", action="append", help="the address of any worker (127.0.0.1:7946)")
    parser.add_argument("clips", type=Path, help="the directory with the clips")
    parser.add_argument("output", type=Path, help="another directory, for the results")
    options = parser.parse_args()
    if not options.clips.is_dir() or options.clips.resolve() == options.output.resolve():
        parser.error(f"{options.clips} must be a directory, and not that of the output")
    options.output.mkdir(parents=True, exist_ok=True)
    clips = sorted(path for path in options.clips.glob("[!.]*") if path.is_file())
    outputs = {clip: output for clip in clips if not (output := options.output / f"{clip.name}.mp4").exists()}
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # clean up as after Ctrl-C
    try:
        failures = asyncio.run(transcode_all(options.seed or ["127.0.0.1:7946"], outputs))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    print(f"{len(outputs) - failures} transcoded, {len(clips) - len(outputs)} skipped, {failures} failed")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
