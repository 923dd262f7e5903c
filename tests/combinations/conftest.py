import os

import pytest

pytest.register_assert_rewrite("combinations.endings", "combinations.rules", "combinations.soak")


@pytest.fixture(scope="module")
def launcher():
    from .launcher import Launcher  # noqa: PLC0415 - after the line above

    if not hasattr(os, "fork"):
        pytest.skip("this system has no fork")
    launcher = Launcher()
    yield launcher
    launcher.close()
