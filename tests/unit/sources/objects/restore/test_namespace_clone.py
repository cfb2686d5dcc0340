"""What a copy of a namespace gets beside its original."""

from __future__ import annotations

import base64
import copy
from typing import Any

import pytest

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource
from drkit.sources.objects.restore.delay_start import IsolatedClone
from drkit.sources.objects.restore.namespace_clone import CloneDecision, CloneFilter, decide_clone
from tests.support.kube.api_server import resource

NAMES = {"shop": "copy"}
CNPG = "postgresql.cnpg.io/v1"
RBAC = "rbac.authorization.k8s.io/v1"


def make(api_version: str, kind: str, spec: Object | None = None, **metadata: Any) -> Object:
    metadata = {"name": "it", "namespace": "shop", **metadata}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec or {}}


def workload(container: Object, **pod: Any) -> Object:
    return make("apps/v1", "Deployment", {"template": {"spec": {"containers": [container], **pod}}})


def kind_of(obj: Object) -> Resource:
    return resource(f"{obj['kind'].lower()}s", obj["kind"], fields.api_group(obj))


def decide(obj: Object) -> CloneDecision:
    before = copy.deepcopy(obj)
    decision = decide_clone(kind_of(obj), obj, NAMES)
    assert obj == before
    return decision


SUBJECTS = [{"kind": "ServiceAccount", "namespace": "shop", "name": "web"}]
HOST_PATH = [{"name": "data", "hostPath": {"path": "/srv"}}]


@pytest.mark.parametrize(
    ("obj", "reason"),
    [
        (make("helm.toolkit.fluxcd.io/v2", "HelmRelease"), "not known"),
        (make("kustomize.toolkit.fluxcd.io/v1", "Kustomization"), "not known"),
        (make("helm.cattle.io/v1", "HelmChart"), "not known"),
        (make("serving.knative.dev/v1", "Service"), "not known"),
        (make("cluster.x-k8s.io/v1", "Cluster"), "not known"),
        (make("traefik.io/v1alpha1", "IngressRoute"), "not known"),
        (make("gateway.networking.k8s.io/v1", "HTTPRoute"), "not known"),
        (make("networking.k8s.io/v1", "Ingress"), "traffic"),
        (make(CNPG, "ScheduledBackup"), "backups"),
        (make(CNPG, "Subscription"), "slot"),
        ({**make("v1", "Secret"), "type": "helm.sh/release.v1"}, "Helm"),
        (make("v1", "ConfigMap", labels={"owner": "helm"}), "Helm"),
        ({**make(RBAC, "ClusterRoleBinding", namespace=""), "subjects": SUBJECTS}, "outside the namespace"),
        ({**make(RBAC, "RoleBinding", namespace="other"), "subjects": SUBJECTS}, "outside the namespace"),
        (make("v1", "PersistentVolume", {"claimRef": {"namespace": "shop"}}, namespace=""), "outside the namespace"),
        (workload({"ports": [{"hostPort": 25}]}), "ports"),
        (workload({}, hostNetwork=True), "ports"),
        (workload({"volumeMounts": [{"name": "data"}]}, volumes=HOST_PATH), "storage"),
        ({**make("v1", "Endpoints"), "subsets": [{"addresses": [{"targetRef": {"kind": "Pod"}}]}]}, "original's pods"),
    ],
)
def test_object_that_could_act_on_the_original_is_left_out(obj: Object, reason: str) -> None:
    decision = decide(obj)
    assert decision.obj is None
    assert reason in decision.reasons[0]


@pytest.mark.parametrize(
    "obj",
    [
        make("v1", "Secret", annotations={"meta.helm.sh/release-name": "web", "note": "a"}),
        make("v1", "Service", {"type": "ClusterIP", "clusterIP": "None"}),
        make("v1", "Pod", labels={"app.kubernetes.io/instance": "web"}),
        {**make(RBAC, "RoleBinding"), "subjects": SUBJECTS},
        make(CNPG, "Cluster", {"bootstrap": {"initdb": {"database": "shop"}}}),
        make("example.com/v1", "Widget", namespace="other"),
        workload({"volumeMounts": [{"name": "data", "readOnly": True}]}, volumes=HOST_PATH),
    ],
)
def test_harmless_object_is_unchanged(obj: Object) -> None:
    assert decide(obj) == CloneDecision(obj)


@pytest.mark.parametrize(
    "exposure",
    [
        {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": 30080}]},
        {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]},
        {"externalIPs": ["192.0.2.1"]},
    ],
)
def test_service_shares_no_outside_address_with_the_original(exposure: Object) -> None:
    internal = {"type": "ClusterIP", "selector": {"app": "it"}, "ports": [{"port": 80}]}
    decision = decide(make("v1", "Service", {**internal, **exposure}))
    assert decision.obj == make("v1", "Service", internal)
    assert len(decision.reasons) == 1


@pytest.mark.parametrize(
    ("original", "copied"),
    [
        ("postgres://shop@db-rw.shop:5432/shop", "postgres://shop@db-rw.copy:5432/shop"),
        ("$(POD).queue.shop.svc.cluster.local", "$(POD).queue.copy.svc.cluster.local"),
        ("shop.blog.svc:80", "shop.blog.svc:80"),
        ("https://example.shop/ mail.example.shop:25", "https://example.shop/ mail.example.shop:25"),
    ],
)
def test_copy_calls_its_own_services(original: str, copied: str) -> None:
    def objects_with(text: str) -> list[Object]:
        return [
            workload({"image": "registry.shop:5000/web", "args": [text]}),
            {**make("v1", "ConfigMap"), "data": {"url": text}},
            {**make("v1", "Secret"), "data": {"url": base64.b64encode(text.encode()).decode(), "binary": "/w=="}},
        ]

    assert [decide(obj).obj for obj in objects_with(original)] == objects_with(copied)


def test_marks_for_other_controllers_are_removed_and_named() -> None:
    replicate = "replicator.v1.mittwald.de/replicate-to"
    tracking = "kustomize.toolkit.fluxcd.io/name"
    decision = decide(make("v1", "Secret", annotations={replicate: "blog"}, labels={tracking: "apps", "app": "it"}))
    assert decision.obj == make("v1", "Secret", annotations={}, labels={"app": "it"})
    assert replicate in decision.reasons[0]
    assert tracking in decision.reasons[1]


def test_database_contacts_nothing_of_the_original() -> None:
    spec = {
        "instances": 2,
        "backup": {"barmanObjectStore": {}},
        "plugins": [{"name": "barman-cloud.cloudnative-pg.io"}],
        "replica": {"enabled": True, "source": "origin"},
        "externalClusters": [{"name": "origin"}],
        "bootstrap": {"pg_basebackup": {"source": "origin", "database": "shop"}},
        "managed": {"services": {"additional": [{"selectorType": "rw"}]}},
    }
    detached = {"instances": 2, "bootstrap": {"initdb": {"database": "shop"}}, "managed": {"services": {}}}
    assert decide(make(CNPG, "Cluster", spec)).obj == make(CNPG, "Cluster", detached)
    assert decide(make(CNPG, "Pooler", {"serviceTemplate": {}})).obj == make(CNPG, "Pooler")


def test_pod_of_an_operator_that_is_left_out_does_not_become_a_bare_pod() -> None:
    owner = {"apiVersion": "example.com/v1", "kind": "Widget", "name": "it", "controller": True}
    pod = make("v1", "Pod", ownerReferences=[owner])
    clone_filter = CloneFilter(NAMES)
    [(kind, copied)] = clone_filter([(kind_of(pod), pod)])
    assert restorable.skip_reason(copied, kind) == restorable.SkipRule.OWNER_GENERATED
    assert clone_filter.warnings() == []


def test_policy_of_the_original_is_not_copied() -> None:
    policy = make("networking.k8s.io/v1", "NetworkPolicy", {"podSelector": {}, "egress": [{}]})

    assert decide(policy).obj is None


def test_even_init_containers_wait_for_the_policy_and_only_in_the_copy() -> None:
    original = workload({"name": "web"}, initContainers=[{"name": "migrate"}], terminationGracePeriodSeconds=1)
    isolated = IsolatedClone(namespaces=("shop",), pause_image="pause:1")

    delayed = isolated.delay_start(original)

    pod = delayed["spec"]["template"]["spec"]
    _, waiting, last = pod["initContainers"]
    assert waiting["lifecycle"]["postStart"]["sleep"]["seconds"] == pod["terminationGracePeriodSeconds"] > 1
    assert last == {"name": "migrate"}
    assert isolated.delay_start(delayed) == delayed
    assert isolated.replace(namespaces=("other",)).delay_start(original) == original
