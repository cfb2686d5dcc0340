"""Tests for the objects and reconciliation decisions of the CloudNativePG stand-in."""

from __future__ import annotations

from typing import Any

from cryptography import x509

from drkit_lab.cnpg.standin import cluster_objects, cluster_spec, instance, pooler
from drkit_lab.cnpg.standin.cluster_spec import owner_reference
from drkit_lab.cnpg.standin.next_actions import (
    UNRECOVERABLE,
    LabelWaits,
    LeaseWaits,
    ObservedInstances,
    ReconcileActions,
    build_status,
    forced_successor,
    plan_actions,
)
from tests.support.kube.kubernetes_schemas import violations
from tests.support.lab.cnpg_specs import IMAGE, OPERATOR, cluster


def pod(role: str | None, *, ready: bool = True, image: str = IMAGE, leaving: bool = False) -> dict[str, Any]:
    labels = {} if role is None else {"cnpg.io/instanceRole": role, "role": role}
    annotations = {cluster_spec.PLACEMENT_ANNOTATION: cluster().placement}
    return {
        "metadata": {"labels": labels, "annotations": annotations, **({"deletionTimestamp": "now"} if leaving else {})},
        "spec": {"initContainers": [{"image": OPERATOR}], "containers": [{"image": image}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]},
    }


CLAIM: dict[str, Any] = {"metadata": {}}
BOTH = {"main-db-1": CLAIM, "main-db-2": CLAIM}


def next_actions(state: ObservedInstances, **extra: Any) -> ReconcileActions:
    return plan_actions(cluster(**extra), state, OPERATOR)


def test_new_cluster_starts_with_one_instance() -> None:
    assert next_actions(ObservedInstances()).new_pods == (1,)
    waiting = ObservedInstances({"main-db-1": pod(None)}, {"main-db-1": CLAIM}, None, 1)
    assert next_actions(waiting) == ReconcileActions()


def test_cluster_that_lost_its_claims_gets_no_empty_instance() -> None:
    lost = ObservedInstances({}, {}, "main-db-1", 2)
    assert next_actions(lost) == ReconcileActions()
    assert build_status(cluster(), lost, {"currentPrimary": "main-db-1"})["phase"] == UNRECOVERABLE


def test_encoding_and_locale_follow_initdb() -> None:
    """CloudNativePG's defaults are UTF8 and C."""
    bootstrap = {"initdb": {"encoding": "LATIN1", "localeCollate": "POSIX"}}
    for spec, expected in ((cluster(), "UTF8 C C C"), (cluster(bootstrap=bootstrap), "LATIN1 C POSIX C")):
        options = cluster_spec.patroni_config(spec)["bootstrap"]["initdb"]
        assert " ".join(value for option in options for value in option.values()) == expected


def test_replica_joins_when_the_primary_is_ready() -> None:
    state = ObservedInstances({"main-db-1": pod("primary")}, {"main-db-1": CLAIM}, "main-db-1", 1)
    assert next_actions(state).new_claims == next_actions(state).new_pods == (2,)


def test_missing_pod_is_recreated_on_its_claim() -> None:
    state = ObservedInstances({"main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_actions(state) == ReconcileActions(new_pods=(1,))


def test_primary_pod_is_recreated_after_failover() -> None:
    """Without a ready replica, the pod is recreated at once."""
    running = ObservedInstances({"main-db-2": pod("replica")}, BOTH, "main-db-1", 2)
    assert next_actions(running) == ReconcileActions()
    assert next_actions(ObservedInstances({}, BOTH, "main-db-1", 2)).new_pods == (1, 2)
    succeeded = ObservedInstances({"main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_actions(succeeded) == ReconcileActions(new_pods=(1,))


def test_replica_is_promoted_although_it_is_not_synchronous_yet() -> None:
    state = ObservedInstances({"main-db-2": pod("replica")}, BOTH, "main-db-1", 2)
    synchronous = cluster(postgresql={"synchronous": {"method": "any", "number": 1}})

    assert forced_successor(synchronous, state, []) == "main-db-2"
    assert forced_successor(synchronous, state, ["main-db-2"]) is None
    assert forced_successor(cluster(), state, []) is None


def test_pod_on_a_lost_node_is_relabeled_and_not_replaced() -> None:
    state = ObservedInstances(
        {"main-db-1": pod("primary", leaving=True), "main-db-2": pod("primary")}, BOTH, "main-db-2", 2
    )
    assert next_actions(state) == ReconcileActions(new_roles={"main-db-1": "replica"})


def test_instance_numbers_are_not_reused() -> None:
    """The data of the old instance may reappear."""
    state = ObservedInstances({"main-db-2": pod("primary")}, {"main-db-2": CLAIM}, "main-db-2", 2)
    assert next_actions(state).new_claims == (3,)


def test_primary_is_removed_or_replaced_last() -> None:
    state = ObservedInstances({"main-db-1": pod("replica"), "main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_actions(state, instances=1).to_remove == ("main-db-1",)
    assert next_actions(state, imageName="lab/postgresql:17-y").to_replace == ("main-db-1",)


def test_status_keeps_the_old_primary_during_failover() -> None:
    state = ObservedInstances({"main-db-1": pod("primary", ready=False), "main-db-2": pod("replica")}, BOTH, None, 2)
    status = build_status(cluster(), state, {"currentPrimary": "main-db-1"})
    assert (status["currentPrimary"], status["phase"], status["readyInstances"]) == ("main-db-1", "Failing over", 1)


def test_healthy_phase_matches_cloudnativepg() -> None:
    state = ObservedInstances({"main-db-1": pod("primary"), "main-db-2": pod("replica")}, BOTH, "main-db-1", 2)
    assert build_status(cluster(), state, {})["phase"] == "Cluster in healthy state"


def test_data_durability_maps_to_patroni_synchronous_mode() -> None:
    for durability, strict in (("preferred", False), ("required", True)):
        spec = cluster(postgresql={"synchronous": {"method": "any", "number": 1, "dataDurability": durability}})
        dcs = cluster_spec.patroni_config(spec)["bootstrap"]["dcs"]
        assert (dcs["synchronous_mode"], dcs["synchronous_mode_strict"]) == (True, strict)
    assert cluster_spec.patroni_config(cluster())["bootstrap"]["dcs"]["synchronous_mode"] is False


def test_pods_follow_the_affinity_settings() -> None:
    tolerations = [{"key": "a", "tolerationSeconds": 10}]
    affinity = {"tolerations": tolerations, "podAntiAffinityType": "required"}
    spec = cluster_objects.build_pod(cluster(affinity=affinity), 1, OPERATOR)["spec"]
    assert spec["tolerations"] == tolerations
    assert "requiredDuringSchedulingIgnoredDuringExecution" in spec["affinity"]["podAntiAffinity"]
    assert (
        "affinity"
        not in cluster_objects.build_pod(cluster(affinity={"enablePodAntiAffinity": False}), 1, OPERATOR)["spec"]
    )


def test_pooler_keeps_the_users_template() -> None:
    resource = {
        "metadata": {"name": "p", "namespace": "n", "uid": "u"},
        "spec": {
            "cluster": {"name": "main-db"},
            "pgbouncer": {"poolMode": "transaction", "parameters": {"default_pool_size": "7"}},
            "template": {"spec": {"tolerations": [1], "containers": [{"name": "pgbouncer", "image": "mine"}]}},
        },
    }

    created = pooler.build_pooler_objects(resource, OPERATOR, {})
    template = created["/apis/apps/v1/namespaces/n/deployments/p"]["spec"]["template"]["spec"]
    assert template["tolerations"] == [1]
    assert [container["image"] for container in template["containers"]] == ["mine"]

    config = pooler.render_pgbouncer_config(resource)
    assert "pool_mode = transaction" in config
    assert "default_pool_size = 7" in config
    assert "* = host=main-db-rw port=5432" in config


def test_password_is_checked_against_its_scram_verifier() -> None:
    verifier = (
        "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$"
        "WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="
    )
    # RFC 7677's own example: the password "pencil".
    assert instance.verifier_matches(verifier, "pencil")
    assert not instance.verifier_matches(verifier, "pen")
    assert not instance.verifier_matches("md5abc", "pencil")


def test_client_certificate_names_the_role_and_is_signed_by_the_ca() -> None:
    """PostgreSQL's ``cert`` authentication takes the common name as the role."""
    ca = cluster_objects.generate_ca_secret(cluster())
    secret = cluster_objects.generate_tls_secret(cluster(), "main-db-replication", ca, "streaming_replica")
    leaf = x509.load_pem_x509_certificate(cluster_objects.decode_secret(secret)["tls.crt"].encode())
    leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(cluster_objects.decode_secret(ca)["ca.crt"].encode()))
    assert leaf.subject.rfc4514_string() == "CN=streaming_replica"
    assert not leaf.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_pooler_is_integrated_only_if_its_secret_is_missing_or_the_clusters() -> None:
    """Any other Secret of that name is the user's."""
    poolers = [{"spec": {"cluster": {"name": "main-db"}}}]
    reference = owner_reference(cluster())
    assert pooler.is_integrated("main-db", poolers, None)
    assert not pooler.is_integrated("other", poolers, None)
    assert pooler.is_integrated("main-db", poolers, {"metadata": {"ownerReferences": [reference]}})
    for references in ([], [{**reference, "controller": False}], [{**reference, "name": "other"}]):
        assert not pooler.is_integrated("main-db", poolers, {"metadata": {"ownerReferences": references}})


def test_primary_lease_follows_patronis_lock() -> None:
    """As in CloudNativePG 1.30: named after the Cluster, owned by it, held by the primary's pod, empty if released."""
    lock = {"leader": "main-db-2", "renewTime": "2026-03-01T12:00:00+01:00", "ttl": "20", "transitions": "1"}
    held = cluster_objects.build_primary_lease(cluster(), lock)
    released = cluster_objects.build_primary_lease(cluster(), {})
    assert violations(held) == violations(released) == []
    assert (held["metadata"]["name"], held["metadata"]["ownerReferences"]) == ("main-db", [owner_reference(cluster())])
    assert held["spec"] == {
        "holderIdentity": "main-db-2",
        "leaseDurationSeconds": 15,
        "leaseTransitions": 1,
        "renewTime": "2026-03-01T11:00:00.000000Z",
    }
    assert released["spec"]["holderIdentity"] == ""


def test_lease_is_awaited_from_the_moment_the_primary_is_not_ready() -> None:
    waits = LeaseWaits()
    replica = {"main-db-2": pod("replica")}
    healthy = ObservedInstances({"main-db-1": pod("primary"), **replica}, BOTH, "main-db-1", 2)
    killed = ObservedInstances(replica, BOTH, "main-db-1", 2)
    assert waits.remaining(cluster(), healthy, "renewed", 0) is None
    assert [waits.remaining(cluster(), killed, "renewed", now) for now in (57, 72)] == [15, 0]
    assert waits.remaining(cluster(primaryLease={"leaseDurationSeconds": 3}), killed, "renewed again", 80) == 3
    assert waits.remaining(cluster(), ObservedInstances({}, BOTH, "main-db-1", 2), "renewed again", 99) is None


def _after_loss_of_the_primary(*, evicted: bool) -> ObservedInstances:
    lost = pod("primary", ready=False, leaving=evicted)
    lost["status"]["conditions"].append({"type": "ContainersReady", "status": "True"})

    return ObservedInstances({"main-db-1": lost, "main-db-2": pod("replica")}, BOTH, "main-db-1", 2)


def test_pod_on_a_lost_node_delays_the_failover_and_the_service_until_it_is_evicted() -> None:
    silent = _after_loss_of_the_primary(evicted=False)
    evicted = _after_loss_of_the_primary(evicted=True)
    label_waits = LabelWaits()

    assert LeaseWaits().remaining(cluster(), evicted, "renewed", 0) == 13
    assert LeaseWaits().remaining(cluster(), silent, "renewed", 0) == 15

    assert label_waits.is_over(cluster(), evicted, 0)
    assert [label_waits.is_over(cluster(), silent, now) for now in (10, 13.9, 14)] == [False, False, True]


def test_primary_leaves_a_cordoned_node_by_switchover() -> None:
    pods = {"main-db-1": pod("primary"), "main-db-2": pod("replica")}
    pods["main-db-1"]["spec"]["nodeName"] = "w1"
    pods["main-db-2"]["spec"]["nodeName"] = "w2"

    def candidate(*cordoned: str) -> str | None:
        return next_actions(ObservedInstances(pods, BOTH, "main-db-1", 2, frozenset(cordoned))).switch_to

    assert candidate("w1") == "main-db-2"
    assert candidate("w2") is None
    assert candidate("w1", "w2") is None


def test_new_tolerations_replace_the_replica_and_then_switch_over() -> None:
    changed: dict[str, Any] = {"affinity": {"tolerations": [{"key": "a"}]}, "primaryUpdateMethod": "switchover"}
    replica = pod("replica")
    state = ObservedInstances({"main-db-1": pod("primary"), "main-db-2": replica}, BOTH, "main-db-1", 2)
    assert next_actions(state, **changed) == ReconcileActions(to_replace=("main-db-2",))

    replica["metadata"]["annotations"][cluster_spec.PLACEMENT_ANNOTATION] = cluster(**changed).placement
    assert next_actions(state, **changed) == ReconcileActions(switch_to="main-db-2")
