from __future__ import annotations

from threading import get_ident
from types import SimpleNamespace

import pytest
import trio
from trio.lowlevel import current_task

from rpcnet._util.threads import task_and_deadline

pytestmark = pytest.mark.quick


async def test_the_effective_deadline_is_the_one_that_trio_reports() -> None:
    now = trio.current_time()
    assert task_and_deadline(get_ident())[1] == trio.current_effective_deadline()
    with trio.CancelScope(deadline=now + 10) as outer, trio.CancelScope(deadline=now + 20) as inner:
        assert task_and_deadline(get_ident())[1] == trio.current_effective_deadline() == now + 10
        inner.deadline = now + 5
        assert task_and_deadline(get_ident())[1] == trio.current_effective_deadline() == now + 5
        inner.deadline, inner.shield = now + 20, True
        assert task_and_deadline(get_ident())[1] == trio.current_effective_deadline() == now + 20
        inner.shield = False
        outer.cancel()
        assert task_and_deadline(get_ident())[1] == trio.current_effective_deadline() == -float("inf")
        with pytest.raises(trio.Cancelled):
            await trio.lowlevel.checkpoint()


async def test_the_effective_deadline_does_not_depend_on_private_attributes(monkeypatch: pytest.MonkeyPatch) -> None:
    with trio.CancelScope(deadline=trio.current_time() + 10) as scope:
        monkeypatch.setattr(trio.lowlevel, "current_task", SimpleNamespace)
        assert task_and_deadline(get_ident())[1] == scope.deadline
        await trio.lowlevel.checkpoint()


async def test_the_current_task_comes_with_its_deadline() -> None:
    assert task_and_deadline(get_ident()) == (current_task(), float("inf"))
    with pytest.raises(RuntimeError, match="another thread"):
        task_and_deadline(get_ident() + 1)


def test_a_call_outside_of_trio_is_rejected() -> None:
    with pytest.raises(RuntimeError, match="async context"):
        task_and_deadline(get_ident())
