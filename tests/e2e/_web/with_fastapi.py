"""A FastAPI application that calls a cluster: for odd numbers from a thread, for even ones from asyncio."""

import os
from contextlib import asynccontextmanager

import doubling
import fastapi
from fastapi.concurrency import run_in_threadpool

import rpcnet

doubler = doubling.connect()


@asynccontextmanager
async def lifespan(app):
    async with rpcnet.ext.asyncio.connect_cluster([os.environ["SEED"]], balancing=rpcnet.RoundRobin()) as cluster:
        app.state.doubler = cluster.stub(doubling.Doubler)
        yield


app = fastapi.FastAPI(lifespan=lifespan)


@app.get("/double/{number}")
async def double(number: int):
    result = run_in_threadpool(doubler.double, number) if number % 2 else app.state.doubler.double(number)
    return {"result": await result}
