"""A provider completes a step at its callback URL, and nothing else."""

from dataclasses import replace

import httpx2
from pydantic import SecretStr

from countermand import SagaState, Settings, callback_url
from countermand.servers.web.site import SiteContext
from tests.support.plans import PlannedStep
from tests.support.providers.slow_bank import SLOW_BANK, awaited
from tests.support.sagas.env import SagaEnv
from tests.support.servers.web_servers import serve

SERVED = SLOW_BANK


async def test_a_forged_or_malformed_callback_changes_nothing(site: SiteContext, saga_env: SagaEnv) -> None:
    order = await saga_env.start_plan(PlannedStep(tool="blind_transfer"))
    key = (await awaited(saga_env.client, order.id)).key
    async with serve(replace(site, callback_secret="s" * 32)) as base, httpx2.AsyncClient(timeout=60) as http:
        url, forged = (
            callback_url(key, Settings(callback_base_url=base, callback_secret=SecretStr(letter * 32)))
            for letter in "sx"
        )
        answers = [
            await http.post(forged, json={"status": "failed"}),
            await http.post(url, content=b"<xml/>"),
            await http.post(url, json={"status": "done"}),
            await http.post(url, json={"status": "done", "result": {"receipt": []}}),
            await http.post(f"{url}?hint", content=b"<xml/>"),
            await http.post(url, json={"status": "done", "result": {"receipt": 7}}),
        ]

    assert [answer.status_code for answer in answers] == [403, 422, 422, 409, 200, 200]
    assert (await order.result()).state is SagaState.COMMITTED
