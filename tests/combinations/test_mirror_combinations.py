"""With every form of a batch and every option of the executor, tasks and results have their files."""

import asyncio
import os
import sys
import time
from pathlib import Path

import cloudpickle
import joblib
import pytest

from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.sync import Host

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes"),
    pytest.mark.slow,
    pytest.mark.untraced,
]
COUNT = 5


def initialize(path):
    os.environ["UNIT"] = path.read_text()


def work(target):
    assert ".rpcnet-mirrors" in target.parts
    inputs = list(target.parent.glob(f"{int(target.stem) - 1}.*"))
    target.write_text(f"{len(inputs)} {os.environ['UNIT']}")
    return target


def by_asyncio(pool, items):
    async def main():
        return await asyncio.gather(*(asyncio.get_running_loop().run_in_executor(pool, work, each) for each in items))

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(main())


FORMS = {
    "submit": lambda pool, items: [future.result() for future in [pool.submit(work, each) for each in items]],
    "map": lambda pool, items: pool.map(work, items),
    "chunks": lambda pool, items: pool.map(work, items, chunksize=2),
    "buffer": lambda pool, items: pool.map(work, items, buffersize=2),
    "joblib": lambda pool, items: joblib.Parallel(-1, pool.joblib_backend())(map(joblib.delayed(work), items)),
    "asyncio": by_asyncio,
}
ALL_OPTIONS = {"idempotent": True, "keep_globals": True, "max_tasks_per_child": 20, "translate_text": True}


@pytest.fixture(scope="module", params=[{}, pytest.param(ALL_OPTIONS, marks=pytest.mark.release)], ids=["plain", "all"])
def mirrored(request, tmp_path_factory):
    project, far = tmp_path_factory.mktemp("project").resolve(), tmp_path_factory.mktemp("far")
    (project / "unit").write_text("kg")
    options = {"initializer": initialize, "initargs": [project / "unit"], **request.param}
    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    request.addfinalizer(lambda: cloudpickle.unregister_pickle_by_value(sys.modules[__name__]))  # noqa: PT021
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(project)
        patch.setenv("XDG_CACHE_HOME", str(far))
        hosts = [Host(name, command=["env"], directory=far) for name in "ab"]
        pool = ClusterExecutor(1, hosts=hosts, mirror=[Path()], **options)
        pool.submit(int).result()  # The directory must not change before the first task.
    with pool:
        yield pool, project


@pytest.mark.parametrize("form", FORMS)
def test_the_second_stage_sees_the_files_of_the_first(mirrored, form):
    pool, project = mirrored
    (project / form).mkdir()
    for stage in range(2):
        targets = [project / form / f"{stage}.{number}" for number in range(COUNT)]
        assert list(FORMS[form](pool, targets)) == targets
        assert [each.read_text() for each in targets] == [f"{stage * COUNT} kg"] * COUNT


@pytest.mark.parametrize("form", FORMS)
def test_a_locked_file_fails_a_stage_until_it_is_closed(mirrored, form):
    pool, project = mirrored
    (directory := project / f"locked-{form}").mkdir()
    target = directory / "1.0"
    with (directory / "0.0").open("w+") as file:
        os.lockf(file.fileno(), os.F_LOCK, 0)
        with pytest.raises(OSError, match="the script has locked it"):
            list(FORMS[form](pool, [target]))
    assert [each.read_text() for each in FORMS[form](pool, [target])] == ["1 kg"]


def wait_for(path):
    while not path.exists():
        time.sleep(0.01)


@pytest.mark.parametrize("form", FORMS)
def test_files_travel_with_each_task_and_result_while_another_task_runs(mirrored, form, tmp_path):
    def targets():
        for number in range(COUNT):
            (directory / f"{10 * number}.in").touch()
            yield directory / f"{10 * number + 1}.out"

    pool, project = mirrored
    (directory := project / f"busy-{form}").mkdir()
    busy = pool.submit(wait_for, tmp_path / "end")
    try:
        assert [each.read_text() for each in FORMS[form](pool, targets())] == ["1 kg"] * COUNT
    finally:
        (tmp_path / "end").touch()
        busy.result()
