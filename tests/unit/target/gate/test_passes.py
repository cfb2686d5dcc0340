"""Which pods the gate lets through in each stage."""

from __future__ import annotations

import pytest

from drkit.cluster.kube.api import Object
from drkit.common.values import Ref
from drkit.steps.plan_contents import DataLocation
from drkit.target.gate.model import AwaitedData, Gate, GateStage, MissingProof
from tests.support.kube.gate_objects import (
    ListedObjects,
    arguments,
    cluster_role,
    decide,
    held,
    mounts,
    pod_of,
    workload,
)
from tests.support.traffic.route_objects import TUNNEL_CREDENTIALS, TUNNEL_TOKEN

DATABASE = Ref("shop", "db")
FILES = AwaitedData(source="volumes/shop/files", location=DataLocation(claims=(Ref("shop", "files"),)))
ORDERS = AwaitedData(
    source="database/shop/db/orders",
    location=DataLocation(cluster=DATABASE, database="orders", other_databases=("staging",)),
)
DUMP = AwaitedData(
    source="command/shop/sql",
    location=DataLocation(claims=(Ref("shop", "tables"),), hosts=("shop/sql",), server=Ref("shop", "sql")),
)


def held_by(stage: GateStage, awaits: list[AwaitedData], *objects: Object, **state: object) -> set[str]:
    gate = Gate(stage=stage, awaits=tuple(awaits)).replace(**state)
    return held(decide(gate, *objects), ListedObjects(*objects))


def service(namespace: str, name: str, app: str) -> Object:
    return {"kind": "Service", "metadata": {"namespace": namespace, "name": name}, "spec": {"selector": {"app": app}}}


def test_no_operator_passes_before_the_isolation_is_proved() -> None:
    objects = [
        workload("kube-system/network", "DaemonSet", hostNetwork=True, tolerations=[{"operator": "Exists"}]),
        workload("edge/proxy", hostNetwork=True),
        workload("kube-system/disks", serviceAccountName="disks"),
        *cluster_role("kube-system/disks", "", "persistentvolumes", "create"),
    ]

    assert {proof: held_by(GateStage.REBUILDING, [], *objects, missing_proof=proof) for proof in MissingProof} == {
        MissingProof.ALL: {"network", "disks", "proxy"},
        MissingProof.POD_NETWORK: {"disks", "proxy"},
        MissingProof.NONE: {"proxy"},
    }


def test_first_claim_of_a_recreated_database_passes_before_it_exists() -> None:
    gate = Gate(stage=GateStage.REBUILDING, awaits=(ORDERS,))
    same_name = AwaitedData(source="volumes/shop/db-1", location=DataLocation(claims=(Ref("shop", "db-1"),)))

    assert decide(gate, workload("shop/web")).passes.claims == ("shop/db-1",)
    assert decide(gate.awaiting([same_name]), workload("shop/web")).passes.claims == ()


def test_rebuild_lets_through_only_what_it_needs_whatever_the_names_are() -> None:
    webhook = {"clientConfig": {"service": {"namespace": "certificates", "name": "hook"}}}
    not_ready = {"key": "node.kubernetes.io/not-ready", "operator": "Exists"}
    required = [
        workload("kube-system/network", "DaemonSet", hostNetwork=True, tolerations=[{"operator": "Exists"}]),
        workload("kube-system/network-operator", tolerations=[not_ready]),
        workload("kube-system/mounter", "DaemonSet", volumes=[{"name": "root", "hostPath": {"path": "/var/lib"}}]),
        workload("kube-system/names"),
        service("kube-system", "kube-dns", "names"),
        workload("certificates/backend"),
        workload("certificates/helper", serviceAccountName="helper"),
        *cluster_role("certificates/helper", "", "secrets", "create"),
        service("certificates", "hook", "backend"),
        {"kind": "ValidatingWebhookConfiguration", "metadata": {"name": "hook"}, "webhooks": [webhook]},
        workload("kube-system/disks", serviceAccountName="disks"),
        *cluster_role("kube-system/disks", "", "persistentvolumes", "create"),
        workload("databases/operator", serviceAccountName="operator"),
        *cluster_role("databases/operator", "postgresql.cnpg.io", "clusters/status", "patch"),
    ]
    others = [
        workload("shop/stateless", tolerations=[{**not_ready, "effect": "NoExecute"}]),
        workload("kube-system/tunnel"),
        workload("deploy/almighty", serviceAccountName="almighty"),
        *cluster_role("deploy/almighty", "*", "*", "*"),
        workload("certificates/client", **arguments("db-rw.shop")),
    ]

    assert held_by(GateStage.REBUILDING, [ORDERS], *required, *others) == {"stateless", "tunnel", "almighty", "client"}


def test_neighbors_of_a_webhook_wait_unless_they_are_installed_with_it() -> None:
    def installed_as(release: str, name: str, **pod: object) -> Object:
        deployment = workload(f"network/{name}", "Deployment", **pod)
        deployment["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/instance"] = release
        return deployment

    webhook = {"clientConfig": {"service": {"namespace": "network", "name": "hook"}}}
    objects = [
        {"kind": "ValidatingWebhookConfiguration", "metadata": {"name": "hook"}, "webhooks": [webhook]},
        service("network", "hook", "ingress"),
        installed_as("ingress", "ingress"),
        installed_as("ingress", "cache"),
        installed_as("tunnel", "tunnel", tolerations=[{"operator": "Exists"}]),
        installed_as("records", "records", serviceAccountName="records"),
        *cluster_role("network/records", "externaldns.k8s.io", "dnsendpoints/status", "*"),
        installed_as("vpn", "vpn", volumes=[{"name": "tun", "hostPath": {"path": "/dev/net/tun"}}]),
        workload("network/addresses", serviceAccountName="addresses"),
        *cluster_role("network/addresses", "coordination.k8s.io", "leases", "update"),
    ]

    assert held_by(GateStage.REBUILDING, [], *objects) == {"tunnel", "records", "vpn", "addresses"}


@pytest.mark.parametrize(
    "settings", [["--token", TUNNEL_TOKEN], [TUNNEL_CREDENTIALS], ["--source=ingress", "--provider=cloudflare"]]
)
def test_pod_that_takes_users_waits_for_the_fence_even_if_it_looks_required(settings: list[str]) -> None:
    node_files = [{"name": "authorities", "hostPath": {"path": "/etc/ssl"}}]
    pod = workload("kube-system/a", "DaemonSet", volumes=node_files, **arguments(*settings))

    assert held_by(GateStage.REBUILDING, [], pod) == {"a"}
    assert held_by(GateStage.LOADING, [FILES], pod) == set()


@pytest.mark.parametrize(
    ("kind", "rule"),
    [
        ("Job", ("*", "*", "*")),
        ("DaemonSet", ("", "pods/eviction", "create")),
        ("Deployment", ("kustomize.toolkit.fluxcd.io", "*", "*")),
        ("StatefulSet", ("argoproj.io", "applications", "patch")),
    ],
    ids=["upgrade", "reboot", "Flux", "Argo CD"],
)
@pytest.mark.parametrize("stage", [GateStage.REBUILDING, GateStage.LOADING])
def test_nothing_drains_nodes_or_applies_git_while_data_loads(
    stage: GateStage, kind: str, rule: tuple[str, str, str]
) -> None:
    like_a_network_plugin: Object = {"hostNetwork": True, "tolerations": [{"operator": "Exists"}]}
    controller = workload("system/unknown", kind, serviceAccountName="unknown", **like_a_network_plugin)

    assert held_by(stage, [FILES], controller, *cluster_role("system/unknown", *rule)) == {"unknown"}


def test_user_can_let_a_pod_through() -> None:
    registry = workload("images/registry")
    registry["spec"]["template"]["metadata"]["labels"]["drkit.dev/required"] = "true"
    assert held_by(GateStage.REBUILDING, [], registry) == set()


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        (ORDERS, {"web", "vague"}),
        (FILES, {"wiki", "nightly"}),
        (DUMP, {"sql", "admin"}),
    ],
    ids=lambda value: getattr(value, "source", ""),
)
def test_only_the_users_of_missing_data_keep_waiting(missing: AwaitedData, expected: set[str]) -> None:
    objects = [
        workload("shop/web", **arguments("postgres://app@db-rw/orders")),
        workload("shop/test", **arguments("postgres://orders:secret@db-rw.shop/staging")),
        workload("shop/vague", **arguments("--host=db-rw")),
        workload("shop/wiki", **mounts("files")),
        workload("shop/nightly", "CronJob", **mounts("files")),
        workload("blog/same-claim-name", **mounts("files")),
        workload("shop/sql"),
        workload("tools/admin", **arguments("mysql://sql.shop.svc:3306")),
        workload("blog/same-host-name", **arguments("mysql://sql:3306")),
    ]
    assert held_by(GateStage.WAITING, [missing], *objects) == expected


def test_pods_of_a_stateful_set_are_distinguished_by_their_claims() -> None:
    queue = workload("shop/queue", "StatefulSet")
    queue["spec"] |= {"replicas": 2, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}
    missing = AwaitedData(source="volumes/a", location=DataLocation(claims=(Ref("shop", "data-queue-0"),)))

    passes = decide(Gate(stage=GateStage.WAITING, awaits=(missing,)), queue).passes

    assert (passes.pods, passes.prefixes, passes.claims) == (("shop/queue-1",), (), ("shop/data-queue-1",))


def test_undo_keeps_what_runs_and_holds_what_is_new() -> None:
    running = workload("shop/cache")
    new = workload("shop/unknown")
    elsewhere = workload("blog/web")
    gate = decide(Gate(stage=GateStage.RESTORING, awaits=(FILES,)), pod_of(running, node="w1"), elsewhere)

    pending = [pod_of(running, "hjklm"), pod_of(new), pod_of(elsewhere)]
    gate = decide(gate, *pending)

    assert [gate.holds(pod) for pod in pending] == [False, True, False]


def test_replica_without_the_data_gives_no_pass_to_one_that_uses_it() -> None:
    old = pod_of(workload("shop/agent", "DaemonSet"), node="w1")
    new = pod_of(workload("shop/agent", "DaemonSet", **mounts("files")), "hjklm")

    gate = decide(Gate(stage=GateStage.RESTORING, awaits=(FILES,)), old, new)

    assert (gate.holds(old), gate.holds(new)) == (False, True)


def test_client_that_was_connected_is_held_without_any_sign_in_its_settings() -> None:
    location = DataLocation(cluster=DATABASE, database="orders", clients=(Ref("chat", "Deployment/server"),))
    objects = (workload("chat/server"), workload("chat/bridge"))
    assert held_by(GateStage.WAITING, [ORDERS.replace(location=location)], *objects) == {"server"}


@pytest.mark.parametrize("stage", [GateStage.REBUILDING, GateStage.RESTORING])
def test_server_of_a_dump_starts_only_for_its_load(stage: GateStage) -> None:
    server = workload("shop/sql", **mounts("tables"))
    assert held_by(stage, [DUMP], server) == {"sql"}
    assert held_by(stage, [DUMP], server, servers=(Ref("shop", "sql"),)) == set()


def test_restored_copy_does_not_release_the_original() -> None:
    copy = FILES.replace(location=DataLocation(claims=(Ref("shop-old", "files"),)))
    gate = Gate(stage=GateStage.WAITING, awaits=(FILES,))

    assert gate.awaiting([copy]).without([copy]) == gate


@pytest.mark.parametrize("stage", [GateStage.REBUILDING, GateStage.RESTORING])
@pytest.mark.parametrize(
    ("key", "value", "is_address"),
    [
        ("BROKER", "redis://:secret@cache/0", True),
        ("BROKER", "cache.shop.svc:6379", True),
        ("CACHE_HOST", "cache", True),
        ("DATABASE", "cache", False),
        ("URL", "mysql://cache:123@localhost/cache", False),
        ("URL", "redis://cache.blog:6379", False),
    ],
)
def test_server_of_a_dump_gets_the_pods_that_it_calls(stage: GateStage, key: str, value: str, is_address: bool) -> None:
    objects = [
        workload("shop/sql", containers=[{"env": [{"name": key, "value": value}]}]),
        workload("shop/cache"),
        service("shop", "cache", "cache"),
    ]

    assert held_by(stage, [DUMP], *objects) == {"sql", "cache"}
    assert held_by(stage, [DUMP], *objects, servers=(Ref("shop", "sql"),)) == (set() if is_address else {"cache"})


def test_only_pods_that_the_restore_needs_start_as_soon_as_their_volume_is_loaded() -> None:
    objects = [
        {"kind": "StorageClass", "metadata": {"name": "shared"}, "parameters": {"server": "exports.shop.svc"}},
        service("shop", "exports", "exports"),
        service("shop", "cache", "cache"),
        workload("shop/sql", **arguments("cache:6379")),
        *(workload(f"shop/{name}", **mounts("files")) for name in ("exports", "cache", "web")),
    ]
    gate = Gate(stage=GateStage.REBUILDING, awaits=(FILES, DUMP), servers=(Ref("shop", "sql"),))

    assert held(decide(gate, *objects), ListedObjects(*objects)) == {"exports", "cache", "web"}
    assert held(decide(gate, *objects, loaded=(FILES,)), ListedObjects(*objects)) == {"web"}


def test_helper_of_a_storage_driver_starts_as_soon_as_its_host_path_is_restored() -> None:
    state = AwaitedData(source="volumes/disks/hostpath_srv", location=DataLocation(host_path="/srv"))
    with_state: Object = {
        "volumes": [{"name": "state", "hostPath": {"path": "/srv"}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "state"}]}],
    }
    objects = [
        workload("disks/driver", serviceAccountName="driver"),
        *cluster_role("disks/driver", "", "persistentvolumes", "create"),
        workload("disks/server", **with_state),
        workload("shop/web", **with_state),
    ]
    gate = Gate(stage=GateStage.REBUILDING, awaits=(state,))

    assert held(decide(gate, *objects), ListedObjects(*objects)) == {"server", "web"}
    assert held(decide(gate, *objects, loaded=(state,)), ListedObjects(*objects)) == {"web"}


def test_storage_driver_runs_no_scheduled_backups_during_a_rebuild() -> None:
    objects = [
        workload("disks/driver", serviceAccountName="driver"),
        workload("disks/nightly", "CronJob", serviceAccountName="driver"),
        *cluster_role("disks/driver", "", "persistentvolumes", "create"),
    ]
    assert decide(Gate(stage=GateStage.REBUILDING), *objects).passes.cron_jobs == ()


def test_cron_job_has_no_pass_while_an_earlier_run_uses_missing_data() -> None:
    gate = Gate(stage=GateStage.WAITING, awaits=(FILES,))
    objects = [workload("shop/wiki", **mounts("files")), workload("shop/report", "CronJob")]
    earlier_run = pod_of(workload("shop/report-29982624", "Job", **mounts("files")))
    earlier_run["metadata"]["generateName"] = "report-29982624-"

    assert decide(gate, *objects).passes.cron_jobs == ("shop/report",)
    assert decide(gate, *objects, earlier_run).passes.cron_jobs == ()


def test_dns_network_and_ingress_are_no_clients_of_a_database_on_a_node() -> None:
    location = DataLocation(hosts=("10.0.0.2",), clients=(Ref("edge", "Deployment/proxy"),))
    node_address = arguments("10.0.0.2")
    objects = [
        workload("kube-system/names", **node_address),
        service("kube-system", "kube-dns", "names"),
        workload("kube-system/network", hostNetwork=True, tolerations=[{"operator": "Exists"}], **node_address),
        workload("edge/proxy", serviceAccountName="proxy"),
        *cluster_role("edge/proxy", "networking.k8s.io", "ingresses/status", "update"),
        workload("shop/web", hostNetwork=True, **node_address),
    ]
    assert held_by(GateStage.WAITING, [ORDERS.replace(location=location)], *objects) == {"web"}


def test_clients_are_found_through_an_alias_a_pod_name_or_a_default_database() -> None:
    objects = [
        {**service("blog", "store", ""), "spec": {"externalName": "db-rw.shop.svc.cluster.local"}},
        workload("blog/alias", **arguments("--host=store")),
        workload("blog/member", **arguments("mysql://sql-0.sql.shop.svc")),
        workload("shop/orders-api", **arguments("--host=db-rw", "--uploads=/srv/staging")),
        workload("shop/unrelated", **arguments("--host=store", "--file=schema.sql")),
    ]
    assert held_by(GateStage.WAITING, [ORDERS, DUMP], *objects) == {"alias", "member", "orders-api"}
