"""Tests for the objects and reconciliation decisions of the CloudNativePG stand-in."""

from __future__ import annotations

from typing import Any

from cryptography import x509

from drkit.lab.cnpg.standin import certificates, instance, objects, observed, patroni, pooler
from drkit.lab.cnpg.standin.observed import Observed
from drkit.lab.cnpg.standin.spec import ClusterSpec, owner, parse

OPERATOR = "lab/cnpg-stand-in:1"
IMAGE = "lab/postgresql:17-x"


def cluster(**more: Any) -> ClusterSpec:
    """Return a cluster with two instances by default."""
    spec = {"instances": 2, "imageName": IMAGE, "storage": {"size": "1Gi"}, **more}
    return parse({"metadata": {"name": "main-db", "namespace": "postgres", "uid": "u1"}, "spec": spec})


def pod(role: str | None, *, ready: bool = True, image: str = IMAGE, leaving: bool = False) -> dict[str, Any]:
    labels = {} if role is None else {"cnpg.io/instanceRole": role}
    return {
        "metadata": {"labels": labels, **({"deletionTimestamp": "now"} if leaving else {})},
        "spec": {"initContainers": [{"image": OPERATOR}], "containers": [{"image": image}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]},
    }


CLAIM: dict[str, Any] = {"metadata": {}}
BOTH = {"main-db-1": CLAIM, "main-db-2": CLAIM}


def next_of(seen: Observed, **more: Any) -> observed.Actions:
    return observed.actions(cluster(**more), seen, OPERATOR)


def test_a_new_cluster_begins_with_one_instance() -> None:
    assert next_of(Observed()).new_pods == (1,)
    waiting = Observed({"main-db-1": pod(None)}, {"main-db-1": CLAIM}, None, 1)
    assert next_of(waiting) == observed.Actions()


def test_a_cluster_that_lost_its_claims_gets_no_empty_instance() -> None:
    lost = Observed({}, {}, "main-db-1", 2)
    assert next_of(lost) == observed.Actions()
    assert observed.status(cluster(), lost, {"currentPrimary": "main-db-1"})["phase"] == observed.UNRECOVERABLE


def test_a_new_cluster_is_encoded_as_it_is_asked_for() -> None:
    """CloudNativePG's defaults are UTF8 and C."""
    bootstrap = {"initdb": {"encoding": "LATIN1", "localeCollate": "POSIX"}}
    for spec, expected in ((cluster(), "UTF8 C C C"), (cluster(bootstrap=bootstrap), "LATIN1 C POSIX C")):
        options = patroni.configuration(spec)["bootstrap"]["initdb"]
        assert " ".join(value for option in options for value in option.values()) == expected


def test_a_replica_joins_when_the_primary_is_ready() -> None:
    state = Observed({"main-db-1": pod("primary")}, {"main-db-1": CLAIM}, "main-db-1", 1)
    assert next_of(state).new_claims == next_of(state).new_pods == (2,)


def test_a_pod_that_is_gone_is_made_again_on_its_claim() -> None:
    state = Observed({"main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_of(state) == observed.Actions(new_pods=(1,))


def test_a_primarys_pod_is_made_again_when_it_has_been_succeeded() -> None:
    """Without a ready replica, the pod is recreated at once."""
    running = Observed({"main-db-2": pod("replica")}, BOTH, "main-db-1", 2)
    assert next_of(running) == observed.Actions()
    assert next_of(Observed({}, BOTH, "main-db-1", 2)).new_pods == (1, 2)
    succeeded = Observed({"main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_of(succeeded) == observed.Actions(new_pods=(1,))


def test_a_lost_nodes_pod_is_waited_for() -> None:
    state = Observed({"main-db-1": pod("primary", leaving=True), "main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_of(state) == observed.Actions(relabelled=("main-db-1",))


def test_an_instance_without_a_claim_gets_the_next_number() -> None:
    """The data of the old instance may reappear."""
    state = Observed({"main-db-2": pod("primary")}, {"main-db-2": CLAIM}, "main-db-2", 2)
    assert next_of(state).new_claims == (3,)


def test_the_primary_is_the_last_one_to_be_removed_or_replaced() -> None:
    state = Observed({"main-db-1": pod("replica"), "main-db-2": pod("primary")}, BOTH, "main-db-2", 2)
    assert next_of(state, instances=1).removed == ("main-db-1",)
    assert next_of(state, imageName="lab/postgresql:17-y").replaced == ("main-db-1",)


def test_the_status_remembers_the_primary_while_there_is_none() -> None:
    state = Observed({"main-db-1": pod("primary", ready=False), "main-db-2": pod("replica")}, BOTH, None, 2)
    status = observed.status(cluster(), state, {"currentPrimary": "main-db-1"})
    assert (status["currentPrimary"], status["phase"], status["readyInstances"]) == ("main-db-1", "Failing over", 1)


def test_a_healthy_cluster_is_called_so_in_cloudnativepgs_words() -> None:
    state = Observed({"main-db-1": pod("primary"), "main-db-2": pod("replica")}, BOTH, "main-db-1", 2)
    assert observed.status(cluster(), state, {})["phase"] == "Cluster in healthy state"


def test_synchronous_replication_is_patronis() -> None:
    for durability, strict in (("preferred", False), ("required", True)):
        spec = cluster(postgresql={"synchronous": {"method": "any", "number": 1, "dataDurability": durability}})
        dcs = patroni.configuration(spec)["bootstrap"]["dcs"]
        assert (dcs["synchronous_mode"], dcs["synchronous_mode_strict"]) == (True, strict)
    assert patroni.configuration(cluster())["bootstrap"]["dcs"]["synchronous_mode"] is False


def test_pods_are_placed_as_the_affinity_says() -> None:
    tolerations = [{"key": "a", "tolerationSeconds": 10}]
    affinity = {"tolerations": tolerations, "podAntiAffinityType": "required"}
    spec = objects.pod(cluster(affinity=affinity), 1, OPERATOR)["spec"]
    assert spec["tolerations"] == tolerations
    assert "requiredDuringSchedulingIgnoredDuringExecution" in spec["affinity"]["podAntiAffinity"]
    assert "affinity" not in objects.pod(cluster(affinity={"enablePodAntiAffinity": False}), 1, OPERATOR)["spec"]


def test_the_users_pooler_template_is_kept() -> None:
    resource = {
        "metadata": {"name": "p", "namespace": "n", "uid": "u"},
        "spec": {
            "cluster": {"name": "main-db"},
            "pgbouncer": {"poolMode": "transaction", "parameters": {"default_pool_size": "7"}},
            "template": {"spec": {"tolerations": [1], "containers": [{"name": "pgbouncer", "image": "mine"}]}},
        },
    }
    created = pooler.objects(resource, OPERATOR, {})
    template = created["/apis/apps/v1/namespaces/n/deployments/p"]["spec"]["template"]["spec"]
    assert template["tolerations"] == [1]
    assert [container["image"] for container in template["containers"]] == ["mine"]
    config = pooler.configuration(resource)
    assert "pool_mode = transaction" in config
    assert "default_pool_size = 7" in config
    assert "* = host=main-db-rw port=5432" in config


def test_a_password_is_compared_with_its_verifier() -> None:
    verifier = (
        "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$"
        "WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="
    )
    # RFC 7677's own example: the password "pencil".
    assert instance.matches(verifier, "pencil")
    assert not instance.matches(verifier, "pen")
    assert not instance.matches("md5abc", "pencil")


def test_client_certificate_names_the_role_and_is_signed_by_the_ca() -> None:
    """PostgreSQL's ``cert`` authentication takes the common name as the role."""
    ca = certificates.authority(cluster())
    secret = certificates.leaf(cluster(), "main-db-replication", ca, "streaming_replica")
    leaf = x509.load_pem_x509_certificate(certificates.files(secret)["tls.crt"].encode())
    leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(certificates.files(ca)["ca.crt"].encode()))
    assert leaf.subject.rfc4514_string() == "CN=streaming_replica"
    assert not leaf.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_pooler_is_integrated_only_if_its_secret_is_missing_or_the_clusters() -> None:
    """Any other Secret of that name is the user's."""
    poolers, reference = [{"spec": {"cluster": {"name": "main-db"}}}], owner(cluster())
    assert pooler.is_integrated("main-db", poolers, None)
    assert not pooler.is_integrated("other", poolers, None)
    assert pooler.is_integrated("main-db", poolers, {"metadata": {"ownerReferences": [reference]}})
    for references in ([], [{**reference, "controller": False}], [{**reference, "name": "other"}]):
        assert not pooler.is_integrated("main-db", poolers, {"metadata": {"ownerReferences": references}})
