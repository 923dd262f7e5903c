"""A service that echoes a seeded sample of the classes of a published package. Worker processes create it too."""

import functools
import random
import runpy
import types
from pathlib import Path

import pydantic

import rpcnet

HARNESS = types.SimpleNamespace(
    **runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/harness/published_classes.py"))
)


def _rows():
    import sqlmodel  # noqa: PLC0415 - each worker imports only its package
    from sqlalchemy.orm import registry  # noqa: PLC0415

    class HeroBase(sqlmodel.SQLModel, registry=registry()):
        name: str = sqlmodel.Field(max_length=9)
        age: int | None = None

    class Hero(HeroBase, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)

    return [(cls, data, cls(**data)) for cls, data in ((HeroBase, {"name": "a"}), (Hero, {"name": "b", "id": 1}))]


@functools.cache
def cases_of(package):
    """Return an annotation, JSON data and its object, by the name of their method."""
    if package == "sqlmodel":
        found = _rows()
    else:
        rng, found = random.Random(1), HARNESS.documents_of(package)
        for cls in HARNESS.classes_of(package, rng, 2)[:6]:
            found += [(cls, *example) for example in HARNESS.examples_of(cls, rng, 1) or ()]
    if package == "langchain-core":  # it gives each message without an id a random one
        found = [(cls, pydantic.TypeAdapter(cls).dump_python(value, mode="json"), value) for cls, _, value in found]
    return {f"echo{number}": case for number, case in enumerate(found)}


def _method(annotation):
    async def echo(self, value: annotation) -> annotation:
        return value

    return rpcnet.rpc(echo)


def service(package: str):
    return rpcnet.service(type("Echo", (), {name: _method(case[0]) for name, case in cases_of(package).items()}))()
