"""Runs the handlers of services: dispatch, threads, asyncio and load shedding."""
