"""The farm that makes previews: in virtual time, in a real asyncio program, and as real processes."""

from __future__ import annotations

import io
import re
import statistics
from pathlib import Path

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _stepping import run_program
from rpcnet.testing import SimulatedCluster, random_schedule, run

pytest.importorskip("PIL", reason="needs Pillow, from the extra 'media'")

from PIL import ExifTags, Image, ImageChops, ImageStat

from examples.media_pipeline.frontend import make_previews, read, save
from examples.media_pipeline.images import draw_photos, shrink
from examples.media_pipeline.worker import NewPreviews, Previews

LOCAL = rpcnet.NodeConfig.local()
SIZE = (120, 80)


@pytest.fixture
def photos(tmp_path: Path) -> list[Path]:
    """Forty small photos."""
    folder = tmp_path / "photos"
    folder.mkdir()
    draw_photos(folder, 40, SIZE)
    return sorted(folder.iterdir())


@pytest.fixture
def previews(tmp_path: Path) -> Path:
    """An empty folder."""
    folder = tmp_path / "previews"
    folder.mkdir()
    return folder


def check_previews(photos: list[Path], previews: Path) -> None:
    """Check that each photo has a preview with the same content."""
    assert {path.name for path in previews.iterdir()} == {f"{path.name}.webp" for path in photos}
    for path in photos:
        with Image.open(path) as photo, Image.open(previews / f"{path.name}.webp") as preview:
            assert (preview.format, preview.size) == ("WEBP", photo.size)
            assert difference(photo, preview) < 10


def difference(one: Image.Image, other: Image.Image) -> float:
    """Return how much two pictures of the same size differ on average, from 0 to 255."""
    return statistics.mean(ImageStat.Stat(ImageChops.difference(one, other.convert("RGB"))).mean)


@pytest.mark.slow
async def test_no_preview_is_lost_while_workers_are_killed_added_and_upgraded(
    simulated_cluster: SimulatedCluster, photos: list[Path], previews: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = simulated_cluster
    cluster.set_thread_time(1)  # a preview takes a second of virtual time
    n0, n1 = await cluster.start(2, services=lambda _: [Previews()], config=LOCAL)

    async def change_workers() -> None:
        await trio.sleep(2.5)
        await cluster.kill(n1)
        await trio.sleep(2.5)
        await cluster.start(1, services=lambda _: [Previews()], config=LOCAL)
        await trio.sleep(2.5)
        await cluster.stop(n0)
        await cluster.start(1, services=lambda _: [NewPreviews()], config=LOCAL)

    async with (
        rpcnet.connect_cluster([n0.address], security=cluster.security) as client,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(change_workers)
        make = client.stub(Previews, wait_for_worker=60).make
        async with rpcnet.scatter(make, read(photos), concurrency=4, ordered=False, return_errors=True) as results:
            assert await save(results, previews, len(photos)) == 0
    check_previews(photos, previews)
    last_line = capsys.readouterr().out.splitlines()[-1]
    assert re.fullmatch(r"40 of 40 photos: \d+ by n0, \d+ by n1, \d+ by n2, \d+ by n3 \(new\)", last_line)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_no_preview_is_lost_under_a_random_schedule(seed: int, tmp_path: Path) -> None:
    draw_photos(tmp_path, 40, SIZE)
    photos = sorted(tmp_path.iterdir())
    previews = tmp_path / "previews"
    previews.mkdir()

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_thread_time(2)  # so that the photos last as long as the faults
        first, *_ = await cluster.start(3, services=lambda _: [Previews()], config=LOCAL)
        retry = rpcnet.RetryPolicy(max_attempts=100)  # A dense schedule can crash three workers of the same photo.
        async with (
            rpcnet.connect_cluster([first.address], security=cluster.security, retry=retry) as client,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(cluster.play, random_schedule(seed, nodes=3, seconds=15))
            make = client.stub(Previews, wait_for_worker=60).make
            async with rpcnet.scatter(make, read(photos), ordered=False, return_errors=True) as results:
                assert await save(results, previews, len(photos)) == 0

    run(scenario, seed=seed)
    check_previews(photos, previews)


@pytest.mark.slow
async def test_old_and_new_workers_answer_together_and_only_new_ones_get_the_new_argument(
    simulated_cluster: SimulatedCluster, photos: list[Path]
) -> None:
    releases = {"n0": Previews, "n1": NewPreviews}
    n0, _ = await simulated_cluster.start(2, services=lambda name: [releases[name]()])
    await simulated_cluster.converged()
    (photo,) = read(photos[:1])
    for release in (Previews, NewPreviews):
        assert {(await n0.node.stub(release).make(photo)).worker for _ in range(20)} == {"n0", "n1 (new)"}
    for _ in range(20):
        preview = await n0.node.stub(NewPreviews).make(photo, width=60)
        assert preview.worker == "n1 (new)"
        assert Image.open(io.BytesIO(preview.data)).size == (60, 40)
    with pytest.raises(rpcnet.InvalidArgument, match="width = 0: must be from 16 to 4096"):
        await n0.node.stub(NewPreviews).make(photo, width=0)


@pytest.mark.slow
def test_the_front_end_reports_files_that_are_not_photos(
    photos: list[Path], previews: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text, half = tmp_path / "notes.txt", tmp_path / "half.jpg"
    text.write_text("buy a frame", encoding="utf-8")
    half.write_bytes(photos[0].read_bytes()[:1000])

    async def main() -> int:
        async with rpcnet.ext.asyncio.Node("w1", services=[Previews()], config=LOCAL) as worker:
            return await make_previews(worker.address, [text, *photos[:5], half, *photos[5:10]], previews)

    assert run_program(main()) == 2
    check_previews(photos[:10], previews)
    printed = capsys.readouterr().out.splitlines()
    assert printed[-1] == "12 of 12 photos: 10 by w1"
    for name in ("notes.txt", "half.jpg"):
        assert f"{name}: this is not a photo, or not all of it" in printed


def test_a_photo_that_was_taken_sideways_gets_an_upright_preview() -> None:
    sideways, exif = io.BytesIO(), Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    Image.new("RGB", SIZE, "teal").save(sideways, "JPEG", exif=exif)
    assert Image.open(io.BytesIO(shrink(sideways.getvalue(), 60))).size == (40, 60)
