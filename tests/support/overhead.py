"""Removes work that hundreds of tests would repeat without proving anything."""

import gc
import os

from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner
from temporalio.workflow import _Definition


def reduce() -> None:
    """Trade memory for processor time, here and in Temporal's server, and validate each workflow once."""
    gc.set_threshold(50_000)
    os.environ.setdefault("GOGC", "400")
    os.environ.setdefault("GODEBUG", "gcshrinkstackoff=1")
    _validate_workflows_once()


def _validate_workflows_once() -> None:
    """Every worker and replayer loads each workflow into a trial sandbox. Each run still gets a sandbox of its own."""
    validate = SandboxedWorkflowRunner.prepare_workflow
    validated: set[tuple[type, frozenset[str]]] = set()

    def prepare_workflow(self: SandboxedWorkflowRunner, defn: _Definition) -> None:
        key = (defn.cls, frozenset(self.restrictions.passthrough_modules))
        if key not in validated:
            validate(self, defn)
            validated.add(key)

    SandboxedWorkflowRunner.prepare_workflow = prepare_workflow
