"""``make test-kubernetes``: the histories of the state machine for revocation, on a real API server."""

import asyncio
import ssl
import uuid
from http import HTTPStatus
from pathlib import Path
from typing import Any

import httpx
import pytest

from countermand import Countermand
from tests.integration.saga.revocation.application import Application
from tests.integration.saga.revocation.machine import run_histories
from tests.integration.saga.revocation.stores import Fields, ObjectKey
from tests.kubernetes.cluster import Cluster
from tests.support.own_graphs import simulated_settings

_GROUPS = {"deployments": "apis/apps/v1", "resourcequotas": "api/v1"}

_PODS = {
    "selector": {"matchLabels": {"app": "any"}},
    "template": {"metadata": {"labels": {"app": "any"}}, "spec": {"containers": [{"name": "any", "image": "any"}]}},
}


class KubernetesStore:
    """The replicas of deployments, the CPU of quotas, and the labels of both."""

    def __init__(self, http: httpx.Client) -> None:
        self._http = http

    def add_namespace(self, namespace: str) -> None:
        self._http.post("api/v1/namespaces", json={"metadata": {"name": namespace}}).raise_for_status()

    def get(self, key: ObjectKey) -> Fields | None:
        response = self._http.get(f"{_collection(key)}/{key.name}")
        if response.status_code == HTTPStatus.NOT_FOUND:
            return None
        found = response.raise_for_status().json()
        fields = {"replicas": found["spec"]["replicas"]} if key.kind == "deployments" else found["spec"]["hard"]
        if "labels" in found["metadata"]:
            fields["labels"] = found["metadata"]["labels"]
        return fields

    def create(self, key: ObjectKey, fields: Fields) -> None:
        manifest = _manifest(key, fields)
        if key.kind == "deployments":
            manifest["spec"] |= _PODS
        self._http.post(_collection(key), json=manifest).raise_for_status()

    def patch(self, key: ObjectKey, fields: Fields) -> None:
        headers = {"content-type": "application/merge-patch+json"}
        self._http.patch(
            f"{_collection(key)}/{key.name}", json=_manifest(key, fields), headers=headers
        ).raise_for_status()

    def delete(self, key: ObjectKey) -> None:
        self._http.delete(f"{_collection(key)}/{key.name}").raise_for_status()


def _collection(key: ObjectKey) -> str:
    return f"{_GROUPS[key.kind]}/namespaces/{key.namespace}/{key.kind}"


def _manifest(key: ObjectKey, fields: Fields) -> dict[str, Any]:
    metadata: Fields = {"name": key.name}
    size = dict(fields)
    if "labels" in size:
        metadata["labels"] = size.pop("labels")
    return {"metadata": metadata, "spec": size if key.kind == "deployments" else {"hard": size}}


@pytest.mark.timeout(1800)
async def test_a_cluster_equals_its_twin_that_never_saw_the_revoked_sagas(cluster: Cluster, tmp_path: Path) -> None:
    http = httpx.Client(
        base_url=f"https://127.0.0.1:{cluster.port}",
        headers={"authorization": f"Bearer {cluster.token}"},
        verify=ssl.create_default_context(cafile=cluster.folder / "apiserver.crt"),
        trust_env=False,
    )
    with http, Countermand(settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:
        store = KubernetesStore(http)
        figures = await asyncio.to_thread(run_histories, Application(sagas, store), store, histories=100)

    assert figures["compensated"]
