"""The state machine for revocation, with an application that is killed at its provider's reads and writes."""

import multiprocessing
import uuid
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from multiprocessing.managers import BaseManager
from pathlib import Path
from typing import Any, cast

import pytest
from temporalio.client import Client

from countermand import Countermand
from countermand.saga.revocation.client import RevocationReport
from countermand.settings import Settings
from tests.integration.saga.revocation.application import Application
from tests.integration.saga.revocation.machine import run_histories
from tests.integration.saga.revocation.stores import Fault, MemoryStore, Store
from tests.support.own_graphs import settings_for

_SPAWN = multiprocessing.get_context("spawn")


class Provider(BaseManager):
    """A process that keeps the store, and outlives the application."""


Provider.register("store", MemoryStore)

_application: list[Application] = []
"""In a process of the application, its one instance."""


def _start(name: str, settings: Settings, store: Store) -> None:
    _application.append(Application(Countermand(settings=settings, name=name), store))


def _call(method: str, *args: object) -> object:
    return getattr(_application[0], method)(*args)


class RestartedApplication:
    """An ``Application`` in a process of its own, which is replaced when it dies."""

    def __init__(self, settings: Settings, store: Store) -> None:
        self.kills = 0
        arguments = (uuid.uuid4().hex, settings, store)
        self._new_process = partial(ProcessPoolExecutor, 1, _SPAWN, initializer=_start, initargs=arguments)
        self._process = self._new_process()

    def __getattr__(self, method: str) -> Any:
        return lambda *args: self._process.submit(_call, method, *args).result()

    def confirm(self, job_id: str, tenant: str, fault: Fault | None) -> RevocationReport:
        """After a kill, confirm the job again, as an operator would."""
        try:
            return cast("RevocationReport", self._process.submit(_call, "confirm", job_id, tenant, fault).result())
        except BrokenProcessPool:
            self.kills += 1
            self._process = self._new_process()
            return self.confirm(job_id, tenant, None)

    def close(self) -> None:
        self._process.shutdown()


@pytest.mark.timeout(3600)
def test_a_store_equals_its_twin_although_jobs_are_killed(
    temporal_local: Client, tmp_path: Path, *, full: bool
) -> None:
    with Provider(ctx=_SPAWN) as provider:
        store: Store = cast("Any", provider).store()
        application = RestartedApplication(settings_for(temporal_local, tmp_path), store)
        try:
            # A few short histories may all end before the request at which they would be killed.
            for part in range(10):
                run_histories(
                    cast("Application", application), store, histories=30 if full else 3, part=part, faults=["kill"]
                )
                if application.kills:
                    break
        finally:
            application.close()

    print(f"{application.kills} kills")  # noqa: T201 - the figures of a run
    assert application.kills
