"""The CloudNativePG behavior that drkit relies on, tested on the stand-in or the real operator.

Set ``DRKIT_LAB_CNPG_MANIFEST`` and ``DRKIT_LAB_CNPG_IMAGE`` to use the real operator.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from typing import Any

import pytest

from drkit_lab import releases
from tests.support.lab.cluster_queries import (
    CLUSTERS,
    apply,
    cluster_status,
    get_object,
    is_healthy,
    is_replica_in_sync,
    list_objects,
    psql,
    try_psql,
)
from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.stages import not_applicable
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

NAMESPACE = "test-cnpg"
APP_PASSWORD = "kept-password"
SELECTOR = "cnpg.io/cluster=pair,cnpg.io/podRole=instance"


def cluster(image: str) -> dict[str, Any]:
    return {
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Cluster",
        "metadata": {"name": "pair", "namespace": NAMESPACE},
        "spec": {
            "instances": 2,
            "imageName": image,
            "imagePullPolicy": "Never",
            "enableSuperuserAccess": True,
            "storage": {"size": "1Gi", "storageClass": "local-path"},
            "bootstrap": {
                "initdb": {
                    "database": "shop",
                    "owner": "keeper",
                    "secret": {"name": "pair-app"},
                    "postInitSQL": ["create role auditor nologin"],
                }
            },
            "affinity": {"podAntiAffinityType": "required"},
        },
    }


def pooler(image: str) -> dict[str, Any]:
    bouncer = {"name": "pgbouncer", "image": image, "imagePullPolicy": "Never"}
    return {
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Pooler",
        "metadata": {"name": "pair-pooler", "namespace": NAMESPACE},
        "spec": {
            "cluster": {"name": "pair"},
            "instances": 1,
            "type": "rw",
            "pgbouncer": {"poolMode": "transaction"},
            "template": {"metadata": {"labels": {"app": "pair-pooler"}}, "spec": {"containers": [bouncer]}},
        },
    }


SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "type": "kubernetes.io/basic-auth",
    "metadata": {"name": "pair-app", "namespace": NAMESPACE},
    "stringData": {"username": "keeper", "password": APP_PASSWORD},
}


@pytest.fixture(scope="module")
def image(workload: Lab) -> str:
    """Return the PostgreSQL image that the lab's nodes have."""
    main_db = get_object(workload, CLUSTERS, "main-db", "postgres")
    assert main_db is not None
    return str(main_db["spec"]["imageName"])


@pytest.fixture(scope="module")
def cnpg_lab(workload: Lab, image: str) -> Iterator[Lab]:
    """Yield the lab with a healthy two-instance cluster and a pooler in a temporary namespace."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
    apply(workload, namespace, SECRET, cluster(image), pooler(image))
    until(lambda: is_healthy(workload, "pair", NAMESPACE), 180, 0.5)
    yield workload
    kubectl(workload, "delete", "namespace", NAMESPACE, "--wait=true")


def query_service(lab: Lab, host: str, statement: str, database: str = "shop", password: str = APP_PASSWORD) -> str:
    """Run a statement as the database owner through a service and return its output."""
    address = f"postgresql://keeper:{password}@{host}:5432/{database}?connect_timeout=5"
    pod = list_objects(lab, "pods", NAMESPACE, SELECTOR)[0]["metadata"]["name"]
    command = ["psql", "-XqtA", address, "-c", statement]
    return kubectl(lab, "exec", "-n", NAMESPACE, pod, "-c", "postgres", "--", *command).out.strip()


def test_instances_are_numbered_and_labeled_with_their_role(cnpg_lab: Lab) -> None:
    pods = {
        pod["metadata"]["name"]: pod["metadata"]["labels"]
        for pod in list_objects(cnpg_lab, "pods", NAMESPACE, SELECTOR)
    }
    assert set(pods) == {"pair-1", "pair-2"}
    assert all(labels["cnpg.io/instanceName"] == name for name, labels in pods.items())
    assert sorted(labels["cnpg.io/instanceRole"] for labels in pods.values()) == ["primary", "replica"]
    assert all(labels["role"] == labels["cnpg.io/instanceRole"] for labels in pods.values())
    claims = list_objects(cnpg_lab, "persistentvolumeclaims", NAMESPACE, "cnpg.io/cluster=pair")
    assert {claim["metadata"]["name"] for claim in claims} == {"pair-1", "pair-2"}


def test_status_names_the_pod_labeled_as_primary(cnpg_lab: Lab) -> None:
    status = cluster_status(cnpg_lab, "pair", NAMESPACE)
    primaries = list_objects(cnpg_lab, "pods", NAMESPACE, "cnpg.io/cluster=pair,cnpg.io/instanceRole=primary")
    names = [pod["metadata"]["name"] for pod in primaries]
    assert names == [status["currentPrimary"]] == [status["targetPrimary"]]
    assert (status["instances"], status["readyInstances"]) == (2, 2)


def test_pg_dump_works_over_the_socket_in_the_primary_container(cnpg_lab: Lab) -> None:
    primary = cluster_status(cnpg_lab, "pair", NAMESPACE)["currentPrimary"]
    assert psql(cnpg_lab, primary, NAMESPACE, "postgres", "select current_user, pg_is_in_recovery()") == "postgres|f"
    dump = ["pg_dump", "-h", "/controller/run", "-U", "postgres", "-d", "shop"]
    result = kubectl(cnpg_lab, "exec", "-n", NAMESPACE, primary, "-c", "postgres", "--", *dump)
    assert "PostgreSQL database dump complete" in result.out, result.err


def test_initdb_sets_the_owner_and_runs_post_init_sql(cnpg_lab: Lab) -> None:
    primary = cluster_status(cnpg_lab, "pair", NAMESPACE)["currentPrimary"]
    owner = "select pg_get_userbyid(datdba) from pg_database where datname = 'shop'"
    assert psql(cnpg_lab, primary, NAMESPACE, "postgres", owner) == "keeper"
    assert psql(cnpg_lab, primary, NAMESPACE, "postgres", "select 1 from pg_roles where rolname = 'auditor'") == "1"


def test_services_route_to_the_right_instances(cnpg_lab: Lab) -> None:
    assert query_service(cnpg_lab, "pair-rw", "select pg_is_in_recovery()") == "f"
    assert query_service(cnpg_lab, "pair-ro", "select pg_is_in_recovery()") == "t"
    assert query_service(cnpg_lab, "pair-r", "select current_user") == "keeper"
    assert query_service(cnpg_lab, "pair-rw", "select 1", password="wrong") == ""


def test_owner_reaches_the_primary_through_the_pooler(cnpg_lab: Lab) -> None:
    until(lambda: query_service(cnpg_lab, "pair-pooler", "select pg_is_in_recovery()") == "f", 60, 0.5)


def test_replicas_and_poolers_log_in_with_client_certificates(cnpg_lab: Lab) -> None:
    until(lambda: is_replica_in_sync(cnpg_lab, "pair", NAMESPACE), 60, 0.5)
    primary = cluster_status(cnpg_lab, "pair", NAMESPACE)["currentPrimary"]
    clients = "select distinct client_dn from pg_stat_replication join pg_stat_ssl using (pid)"
    assert psql(cnpg_lab, primary, NAMESPACE, "postgres", clients) == "/CN=streaming_replica"
    passwords = "select rolname from pg_authid where rolpassword is not null and not rolsuper"
    assert psql(cnpg_lab, primary, NAMESPACE, "postgres", passwords) == "keeper"
    for name in ("pair-replication", "pair-pooler"):
        secret = get_object(cnpg_lab, "secret", name, NAMESPACE) or {}
        assert (secret["type"], set(secret["data"])) == ("kubernetes.io/tls", {"tls.crt", "tls.key"})


def test_pooler_is_integrated_only_while_the_cluster_owns_its_secret(cnpg_lab: Lab) -> None:
    """A restore that drops the owner reference leaves PgBouncer without its login."""

    def integrated() -> bool:
        status = cluster_status(cnpg_lab, "pair", NAMESPACE).get("poolerIntegrations", {})
        return bool(status.get("pgBouncerIntegration", {}).get("secrets"))

    def set_owners(references: list[Any]) -> None:
        patch = json.dumps({"metadata": {"ownerReferences": references}})
        kubectl(cnpg_lab, "patch", "secret", "pair-pooler", "-n", NAMESPACE, "--type=merge", "-p", patch)
        # The real operator reconciles when the Pooler changes, as it does when a restore releases it.
        kubectl(
            cnpg_lab, "annotate", "pooler", "pair-pooler", "-n", NAMESPACE, "--overwrite", f"owners={len(references)}"
        )

    until(integrated, 30, 0.5)
    references = (get_object(cnpg_lab, "secret", "pair-pooler", NAMESPACE) or {})["metadata"]["ownerReferences"]
    try:
        set_owners([])
        until(lambda: not integrated(), 30, 0.5)
    finally:
        set_owners(references)
    until(integrated, 30, 0.5)


def test_existing_app_secret_is_kept_and_superuser_secret_is_generated(cnpg_lab: Lab) -> None:
    existing = get_object(cnpg_lab, "secret", "pair-app", NAMESPACE)
    assert existing is not None
    assert "ownerReferences" not in existing["metadata"]
    assert base64.b64decode(existing["data"]["password"]).decode() == APP_PASSWORD
    generated = get_object(cnpg_lab, "secret", "pair-superuser", NAMESPACE)
    assert generated is not None
    assert generated["metadata"]["ownerReferences"][0]["kind"] == "Cluster"


def test_deleted_replica_is_recreated_on_its_volume(cnpg_lab: Lab) -> None:
    primary = cluster_status(cnpg_lab, "pair", NAMESPACE)["currentPrimary"]
    replica = ({"pair-1", "pair-2"} - {primary}).pop()
    claim = get_object(cnpg_lab, "pvc", replica, NAMESPACE)
    pod = get_object(cnpg_lab, "pod", replica, NAMESPACE)
    assert claim is not None
    assert pod is not None
    psql(cnpg_lab, primary, NAMESPACE, "shop", "create table if not exists before_deletion ()")
    kubectl(cnpg_lab, "delete", "pod", "-n", NAMESPACE, replica)

    def is_recreated() -> bool:
        current = get_object(cnpg_lab, "pod", replica, NAMESPACE)
        return current is not None and current["metadata"]["uid"] != pod["metadata"]["uid"]

    until(is_recreated, 60, 0.5)
    until(lambda: is_healthy(cnpg_lab, "pair", NAMESPACE), 90, 0.5)
    claim_after = get_object(cnpg_lab, "pvc", replica, NAMESPACE)
    assert claim_after is not None
    assert claim_after["metadata"]["uid"] == claim["metadata"]["uid"]
    assert psql(cnpg_lab, replica, NAMESPACE, "shop", "select to_regclass('before_deletion')") == "before_deletion"


def test_deleted_primary_fails_over_and_rejoins_as_a_replica(cnpg_lab: Lab) -> None:
    until(lambda: is_replica_in_sync(cnpg_lab, "pair", NAMESPACE), 60, 0.5)
    before = cluster_status(cnpg_lab, "pair", NAMESPACE)["currentPrimary"]
    kubectl(cnpg_lab, "delete", "pod", "-n", NAMESPACE, before, "--wait=false")
    until(lambda: cluster_status(cnpg_lab, "pair", NAMESPACE).get("currentPrimary") not in {None, before}, 90, 0.5)
    until(lambda: is_healthy(cnpg_lab, "pair", NAMESPACE), 120, 0.5)
    assert try_psql(cnpg_lab, before, NAMESPACE, "postgres", "select pg_is_in_recovery()").out.strip() == "t"
    until(lambda: query_service(cnpg_lab, "pair-rw", "select pg_is_in_recovery()") == "f", 30, 0.5)
    until(lambda: is_replica_in_sync(cnpg_lab, "pair", NAMESPACE), 60, 0.5)


def test_primary_holds_the_lease_of_its_cluster(cnpg_lab: Lab) -> None:
    """Since 1.30. A restore may delete the Lease, because the operator creates it again."""
    if get_object(cnpg_lab, "deployment", releases.STAND_IN_DEPLOYMENT, "cnpg-system") is None:
        crd = kubectl(cnpg_lab, "get", "crd", CLUSTERS, "-o", "json")
        if "primaryLease" not in crd.out:
            not_applicable("this operator is older than 1.30")

    def held_lease() -> dict[str, Any] | None:
        lease = get_object(cnpg_lab, "lease", "pair", NAMESPACE) or {}
        primary = cluster_status(cnpg_lab, "pair", NAMESPACE)["currentPrimary"]
        return lease if lease.get("spec", {}).get("holderIdentity") == primary else None

    until(lambda: held_lease() is not None, 60, 0.5)
    kubectl(cnpg_lab, "delete", "lease", "pair", "-n", NAMESPACE)
    until(lambda: held_lease() is not None, 60, 0.5)
    (owner,) = (held_lease() or {})["metadata"]["ownerReferences"]
    assert (owner["kind"], owner["name"], owner["controller"]) == ("Cluster", "pair", True)


def test_recreated_cluster_is_empty_and_keeps_the_app_password(cnpg_lab: Lab, image: str) -> None:
    kubectl(cnpg_lab, "delete", CLUSTERS, "-n", NAMESPACE, "pair")
    until(lambda: not list_objects(cnpg_lab, "pods", NAMESPACE, SELECTOR), 120, 0.5)
    until(lambda: not list_objects(cnpg_lab, "pvc", NAMESPACE, "cnpg.io/cluster=pair"), 60, 0.5)
    assert get_object(cnpg_lab, "secret", "pair-superuser", NAMESPACE) is None

    # The stand-in's Patroni can write its state again while its pod is being deleted.
    stale_state = {
        "name": "pair-config",
        "namespace": NAMESPACE,
        "labels": {"cnpg.io/cluster": "pair", "cnpg.io/podRole": "instance"},
        "annotations": {"initialize": "1"},
    }
    apply(cnpg_lab, {"apiVersion": "v1", "kind": "ConfigMap", "metadata": stale_state})

    apply(cnpg_lab, cluster(image))
    until(lambda: is_healthy(cnpg_lab, "pair", NAMESPACE), 180, 0.5)
    assert query_service(cnpg_lab, "pair-rw", "select count(*) from pg_tables where schemaname = 'public'") == "0"


def test_cluster_with_lost_volumes_is_not_reinitialized(cnpg_lab: Lab, image: str) -> None:
    """An empty cluster would look healthy."""
    lost, fresh = ({**cluster(image), "metadata": {"name": name, "namespace": NAMESPACE}} for name in ("lost", "fresh"))
    for obj in (lost, fresh):
        obj["spec"] = {**obj["spec"], "instances": 1, "bootstrap": {"initdb": {"database": "shop"}}}
    apply(cnpg_lab, lost)
    until(lambda: is_healthy(cnpg_lab, "lost", NAMESPACE, 1), 180, 0.5)

    before = {
        deployment["metadata"]["name"]: deployment["spec"]["replicas"]
        for deployment in list_objects(cnpg_lab, "deployments", "cnpg-system")
    }
    kubectl(cnpg_lab, "scale", "deployment", "-n", "cnpg-system", "--replicas=0", *before)
    try:
        until(lambda: not list_objects(cnpg_lab, "pods", "cnpg-system"), 90, 0.5)
        kubectl(cnpg_lab, "delete", "pvc,pods", "-n", NAMESPACE, "-l", "cnpg.io/cluster=lost", "--wait=true")
    finally:
        for name, replicas in before.items():
            kubectl(cnpg_lab, "scale", "deployment", "-n", "cnpg-system", f"--replicas={replicas}", name)

    object_list = json.dumps({"apiVersion": "v1", "kind": "List", "items": [fresh]})
    until(lambda: kubectl(cnpg_lab, "apply", "--server-side", "-f", "-", stdin=object_list).status == 0, 90, 0.5)
    until(lambda: is_healthy(cnpg_lab, "fresh", NAMESPACE, 1), 180, 0.5)
    assert not list_objects(cnpg_lab, "pvc", NAMESPACE, "cnpg.io/cluster=lost")
    assert not list_objects(cnpg_lab, "pods", NAMESPACE, "cnpg.io/cluster=lost")

    kubectl(cnpg_lab, "delete", CLUSTERS, "-n", NAMESPACE, "lost", "fresh")


@pytest.mark.usefixtures("operator_stand_in")
def test_stand_in_identifies_itself_in_its_name_and_log(workload: Lab) -> None:
    deployments = list_objects(workload, "deployments", "cnpg-system")
    assert [deployment["metadata"]["name"] for deployment in deployments] == ["cnpg-stand-in-controller-manager"]
    pods = list_objects(workload, "pods", "cnpg-system")
    log = kubectl(workload, "logs", "-n", "cnpg-system", pods[0]["metadata"]["name"]).out
    assert "drkit's stand-in for the CloudNativePG operator: not the real one" in log
