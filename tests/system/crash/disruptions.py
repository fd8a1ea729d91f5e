"""The disruptions that are injected while orders are held. Each checks that it took effect."""

from collections.abc import Awaitable, Callable

from temporalio.client import WorkflowExecutionStatus

from countermand.testing.servers import until
from tests.support.sagas.resetting import reset, reset_points
from tests.support.servers.tcp_proxy import TcpProxy
from tests.system.crash.cases import Disruption
from tests.system.crash.holding import Held, NotHeld, described
from tests.system.crash.testbed import CrashTestbed, elapse


async def disrupt_all(testbed: CrashTestbed, disruption: Disruption, seconds: float) -> None:
    """Disrupt the servers that all orders share, and restore them; ``seconds`` is how long a cut or a stop lasts.

    Raises:
        NotHeld: There was no connection to cut, as when the worker still avoids Redis after the last cut.
    """
    match disruption:
        case Disruption.KILL_WORKER:
            await testbed.kill(testbed.worker)
            await testbed.start(testbed.worker)
        case Disruption.STOP_WORKER:
            # Longer than the heartbeat timeout, so that Temporal retries its calls.
            await testbed.stop_worker(3 + seconds)
        case Disruption.KILL_ALL:
            await testbed.kill(testbed.worker, testbed.temporal, testbed.world_server)
            await testbed.start(testbed.temporal, testbed.world_server)
            await testbed.start(testbed.worker)
        case Disruption.RESTART_TEMPORAL:
            await testbed.kill(testbed.temporal)
            await testbed.start(testbed.temporal)
        case Disruption.CUT_TEMPORAL:
            await _cut(testbed.to_temporal, seconds)
        case Disruption.CUT_WORLD:
            await _cut(testbed.to_world, seconds)
        case Disruption.CUT_REDIS:
            await _cut(testbed.to_redis, seconds)
        case _:
            raise AssertionError(f"{disruption} disrupts a single order")


async def _cut(proxy: TcpProxy, seconds: float) -> None:
    connections = proxy.cut()
    await elapse(seconds)
    proxy.heal()
    if not connections:
        raise NotHeld


async def disrupt_one(testbed: CrashTestbed, held: Held) -> None:
    """Disrupt one order.

    Raises:
        NotHeld: The order ended before it was disrupted.
    """
    disrupt: dict[Disruption, Callable[[CrashTestbed, Held], Awaitable[None]]] = {
        Disruption.CANCEL: _cancel,
        Disruption.TERMINATE: _terminate,
        Disruption.RESET: _reset,
        Disruption.TIME_OUT: _time_out,
    }
    await disrupt[held.case.disruption](testbed, held)


async def _cancel(testbed: CrashTestbed, held: Held) -> None:
    await testbed.client.get_workflow_handle(held.workflow_id).cancel()


async def _terminate(testbed: CrashTestbed, held: Held) -> None:
    await testbed.client.get_workflow_handle(held.workflow_id).terminate("crash test")


async def _time_out(testbed: CrashTestbed, held: Held) -> None:
    async def closed() -> bool:
        now = await described(testbed, held.workflow_id)
        return now is not None and now.status is not WorkflowExecutionStatus.RUNNING

    await until(closed)
    now = await described(testbed, held.workflow_id)
    if now is None or now.status is not WorkflowExecutionStatus.TIMED_OUT:
        raise NotHeld(f"{held.case.name}: it ended before its timeout")


async def _reset(testbed: CrashTestbed, held: Held) -> None:
    """Reset the held workflow to a random one of its workflow tasks."""
    points, run = await reset_points(testbed.client, held.workflow_id)
    new = await reset(testbed.client, held.workflow_id, run, held.draw.choice(points))
    assert new != run
