from countermand import SagaState
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import EFFECTS, MAIL, ORDER_PLAN, active_kinds


async def test_a_mail_that_lands_after_its_timeout_commits_the_order(saga_env: DemoEnv) -> None:
    # The first attempt times out after 5 seconds; the retries find its key in use until none is left.
    await saga_env.world.fault("mail.send", "slow", delay_s=11, times=1)

    report = await saga_env.run_plan(*ORDER_PLAN)

    assert report.state is SagaState.COMMITTED
    assert report.residuals == ()
    assert await active_kinds(saga_env) == sorted(EFFECTS)
    assert report.steps[MAIL - 1].outcome == "done"
