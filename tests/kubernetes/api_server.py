"""``make test-kubernetes``: a real API server accepts the manifests. It has no nodes, so no pod runs."""

from tests.kubernetes.cluster import Cluster


def test_the_pods_of_all_deployments_are_admitted(cluster: Cluster) -> None:
    refusals = {name: cluster.why_refused(pod) for name, pod in cluster.pods().items()}

    assert refusals == {"mcp": "", "web": "", "worker": ""}


def test_the_namespace_enforces_restricted_pod_security(cluster: Cluster) -> None:
    pod = cluster.pods()["worker"]
    del pod["securityContext"]["runAsNonRoot"]

    assert 'violates PodSecurity "restricted' in cluster.why_refused(pod)
