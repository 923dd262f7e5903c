import pytest

from _postgresql import PostgreSQLServer


@pytest.fixture(scope="session")
def postgresql():
    """A server that tests share. A test that stops or pauses its server starts one of its own."""
    with PostgreSQLServer() as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.medium)])
def store(request, tmp_path):
    """The setting for an empty store, in each kind of database."""
    if request.param == "sqlite":
        return str(tmp_path / "state.db")
    return request.getfixturevalue("postgresql").new_database()
