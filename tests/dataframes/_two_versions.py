"""Prints the address of its server, reads that of another, and sends it classes whose frames 0.4.0 leaves out."""

import dataclasses
import uuid
from typing import NotRequired

import numpy as np
import pandas as pd
import pydantic
import trio
from numpy.typing import NDArray
from typing_extensions import TypedDict

import rpcnet


@dataclasses.dataclass
class Job:
    id: uuid.UUID
    source: str | pd.DataFrame
    words: list[str] | NDArray[np.str_]
    options: dict[str, int] | pd.DataFrame
    day: str | pd.Timestamp = "today"
    share: float | np.float32 = 0.5
    size: str | np.int64 = "large"


@dataclasses.dataclass
class Part:
    frame: pd.DataFrame


class Options(TypedDict):
    frame: NotRequired[pd.DataFrame]
    series: pd.Series | None
    count: NotRequired[np.int64]


class Report(pydantic.BaseModel, arbitrary_types_allowed=True):
    job: Job
    options: Options
    part: Part | None = None
    frame: pd.DataFrame | None = None
    either: pd.DataFrame | pd.Series | None = None
    frames: list[pd.DataFrame] = []
    at: pd.Timestamp | None = None
    labels: NDArray[np.object_] | None = None


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, job: Job, report: Report) -> tuple[Job, Report]:
        return job, report


async def main():
    job = Job(uuid.UUID(int=1), "sales.csv", ["a"], {"b": 1})
    report = Report(job=job, options={"series": None}, part=None, frame=None, frames=[])
    async with rpcnet.Server([Echo()], bind="127.0.0.1:0") as server:
        print(server.address, flush=True)
        async with rpcnet.connect(await trio.to_thread.run_sync(input)) as connection:
            found = await connection.stub(Echo).echo(job, report)
        assert repr(found) == repr((job, report))
        print(rpcnet.__file__, flush=True)
        await trio.to_thread.run_sync(input)


trio.run(main)
