"""Blocking calls: they work inside a running event loop, and never leave their coroutine or thread behind."""

import asyncio
import threading

import pytest

from hansa.deployment.blocking import BlockingCall, run_blocking


async def double(value: int) -> int:
    await asyncio.sleep(0)
    return 2 * value


def test_call_inside_running_loop() -> None:
    async def cell() -> int:
        return run_blocking(double(2))

    assert asyncio.run(cell()) == 4
    assert "hansa client" not in [thread.name for thread in threading.enumerate()]


def test_callbacks_run_in_order_on_calling_thread_and_may_call_again() -> None:
    call, seen = BlockingCall(), []
    report = call.relay(lambda value: seen.append((run_blocking(double(value)), threading.current_thread())))

    async def count() -> None:
        for value in range(3):
            report(value)
        raise ValueError("after the callbacks")

    with pytest.raises(ValueError, match="after the callbacks"):
        call.run(count())
    assert seen == [(value, threading.current_thread()) for value in (0, 2, 4)]


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_interrupt_and_timeout_cancel_coroutine(error: type[BaseException]) -> None:
    call, cancelled = BlockingCall(), []

    def interrupt(_: None) -> None:
        if error is KeyboardInterrupt:
            raise KeyboardInterrupt

    async def wait() -> None:
        try:
            call.relay(interrupt)(None)
            await asyncio.Event().wait()
        finally:
            cancelled.append(True)

    with pytest.raises(error):
        call.run(wait(), 0.3 if error is TimeoutError else None)
    assert cancelled
