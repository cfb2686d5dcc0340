"""Tests for applying objects when the API returns transient or permanent errors."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from datetime import datetime

import pytest

from drkit.cluster.kube import api_errors
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import BULK_LIMITS, HttpTransport
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed, StatusCause, VerificationFailed
from drkit.sources.objects.restore.apply import ApplySummary, ObjectsRefused, apply
from drkit.sources.objects.restore.selection import spool_objects
from tests.support.builders import NOON
from tests.support.kube.api_server import CONFIG_MAPS, DEPLOYMENTS, NAMESPACES, MemoryApi, memory_api, resource

SERVICES = resource("services", "Service")


class _FrozenClock:
    def now(self) -> datetime:
        return NOON

    def monotonic(self) -> float:
        return 0.0


@pytest.fixture
def api() -> Iterator[MemoryApi]:
    """Yield an API server with one namespace."""
    with memory_api() as server:
        server.resources = [CONFIG_MAPS, NAMESPACES, DEPLOYMENTS, SERVICES]
        server.add(NAMESPACES, {"metadata": {"name": "one"}})
        yield server


def config_map(name: str, **data: str) -> tuple[Resource, Object]:
    metadata = {"name": name, "namespace": "one"}
    return CONFIG_MAPS, {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}


def run_apply(api: MemoryApi, *items: tuple[Resource, Object], timeout: float = 30.0) -> ApplySummary:
    client = HttpApi(HttpTransport(api.access, _FrozenClock(), lambda _: None, BULK_LIMITS))
    with spool_objects(items) as objects:
        return apply(client, objects, stall_seconds=timeout)


def test_objects_are_applied_once_and_a_second_run_only_lists(api: MemoryApi) -> None:
    objects = [config_map(f"map-{number}", a=str(number)) for number in range(300)]
    assert run_apply(api, *objects).applied == 300
    assert len(api.objects[CONFIG_MAPS.path]) == 300
    api.requests.clear()
    assert run_apply(api, *objects).equal == 300
    assert [request for request in api.requests if not request.startswith("GET")] == []
    assert len(api.requests) < 20


@pytest.mark.parametrize(
    ("status", "message", "times"),
    [
        (500, "failed calling webhook a.b: connection refused", 3),
        (404, "namespaces one not found", 3),
        (409, "the object has been modified", 3),
        (403, "status unknown for quota: q", 3),
        (429, "slow down", 8),
        (503, "not ready", 8),
    ],
)
def test_transient_errors_are_retried(api: MemoryApi, status: int, message: str, times: int) -> None:
    fault = api.fail("configmaps/late[?]", times=times, status=status, body=f'{{"message": "{message}"}}'.encode())
    assert run_apply(api, config_map("early"), config_map("late")).applied == 2
    assert fault.seen == times


def test_objects_are_fetched_individually_if_listing_fails(api: MemoryApi) -> None:
    """A conversion webhook that is not running yet causes this."""
    objects = [config_map(f"map-{number}") for number in range(20)]
    run_apply(api, *objects[:10])
    api.fail("v1/configmaps[?]", times=100, status=500, body=b'{"message": "conversion webhook failed"}')
    result = run_apply(api, *objects)
    assert (result.applied, result.equal) == (10, 10)
    assert len(api.objects[CONFIG_MAPS.path]) == 20


def test_retries_stop_after_the_timeout_and_other_objects_are_applied(api: MemoryApi) -> None:
    api.fail("configmaps/late[?]", times=100_000, status=500, body=b'{"message": "failed calling webhook"}')
    with pytest.raises(ObjectsRefused, match="ConfigMap one/late: failed calling webhook") as caught:
        run_apply(api, config_map("early"), config_map("late"), timeout=0.5)
    assert caught.value.summary.applied == 1
    assert [obj["metadata"]["name"] for obj in api.objects[CONFIG_MAPS.path]] == ["early"]


def test_permanent_error_is_not_retried(api: MemoryApi) -> None:
    fault = api.fail("configmaps/bad[?]", times=100, status=422, body=b'{"message": "invalid"}')
    with pytest.raises(RestoreFailed, match="ConfigMap one/bad: invalid"):
        run_apply(api, config_map("bad"))
    assert fault.seen == 1


def test_unreachable_server_aborts_the_run(api: MemoryApi) -> None:
    down = threading.Event()

    def disconnect(path: str) -> None:
        if "configmaps/map-50?" in path and not down.is_set():
            down.set()
            api.fail(".", times=100_000, cut_after=0)

    api.on_request = disconnect
    with pytest.raises(KubeUnreachable):
        run_apply(api, *(config_map(f"map-{number}") for number in range(100)), timeout=0.5)
    assert len(api.requests) < 1000


def test_objects_with_a_missing_namespace_or_kind_are_not_sent(api: MemoryApi) -> None:
    unknown = resource("things", "Thing", "example.com")
    without_kind = [(unknown, {"metadata": {"name": f"t{number}", "namespace": "one"}}) for number in range(50)]
    without_namespace = [
        (CONFIG_MAPS, {"metadata": {"name": f"c{number}", "namespace": "two"}}) for number in range(50)
    ]
    with pytest.raises(RestoreFailed, match="100 of 101 objects") as caught:
        run_apply(api, config_map("a"), *without_kind, *without_namespace)
    assert "namespace two not found" in caught.value.message
    assert len(caught.value.message.splitlines()) == 3
    assert not [
        request for request in api.requests if "example.com/v1/namespaces" in request or "namespaces/two/" in request
    ]


def test_unavailable_aggregated_api_is_reported(api: MemoryApi) -> None:
    api.stale["metrics.example.com/v1"] = "no endpoints available"
    kind = resource("things", "Thing", "metrics.example.com")
    with pytest.raises(RestoreFailed, match=r"cannot serve metrics.example.com/v1 now: .*no endpoints available"):
        run_apply(api, (kind, {"metadata": {"name": "a", "namespace": "one"}}))


def test_services_with_explicit_node_ports_are_applied_first(api: MemoryApi) -> None:
    ports = {"any": [{"port": 80}], "asked": [{"port": 80, "nodePort": 31000}]}
    applied = "kubectl.kubernetes.io/last-applied-configuration"
    services = [
        (
            SERVICES,
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": name, "namespace": "one", "annotations": {applied: json.dumps(service_ports)}},
                "spec": {"ports": service_ports},
            },
        )
        for name, service_ports in ports.items()
    ]

    run_apply(api, *services)

    patches = [request for request in api.requests if request.startswith("PATCH")]
    assert "services/asked" in patches[0]


def test_only_webhooks_with_a_refused_backend_are_withheld(api: MemoryApi) -> None:
    kind = resource(
        "validatingwebhookconfigurations",
        "ValidatingWebhookConfiguration",
        "admissionregistration.k8s.io",
        namespaced=False,
    )
    api.resources.append(kind)
    api.fail("deployments/backend[?]", status=422)
    hook = {"name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    hooks = [
        (
            kind,
            {
                "metadata": {"name": name},
                "webhooks": [{**hook, "clientConfig": {"service": {"namespace": name, "name": "a"}}}],
            },
        )
        for name in ("one", "two")
    ]

    with pytest.raises(ObjectsRefused, match="Configuration one: its backend may need Deployment one/backend"):
        run_apply(api, (DEPLOYMENTS, {"metadata": {"name": "backend", "namespace": "one"}}), *hooks)

    assert [obj["metadata"]["name"] for obj in api.objects[kind.path]] == ["two"]


def test_nothing_is_applied_from_a_corrupt_archive(api: MemoryApi) -> None:

    def damaged() -> Iterator[tuple[Resource, Object]]:
        yield config_map("a")
        raise VerificationFailed("not what was sealed")

    with pytest.raises(VerificationFailed):
        run_apply(api, *damaged())
    with pytest.raises(VerificationFailed), spool_objects(damaged()):
        pass
    assert not [request for request in api.requests if request.startswith("PATCH")]


@pytest.mark.parametrize(
    "obj", [{}, {"metadata": None}, {"metadata": {"name": 3}}, {"metadata": {"name": "a", "namespace": 7}}]
)
def test_unnamed_objects_are_rejected(obj: Object) -> None:
    with pytest.raises(VerificationFailed), spool_objects([(CONFIG_MAPS, obj)]):
        pass


def refused(field: str, message: str, status: int = 422) -> KubeRefused:
    """Return an API error with one cause."""
    return KubeRefused(status, "the API answered", "", "said", (StatusCause("FieldValueInvalid", field, message),))


def test_immutable_field_error_is_narrowed_to_the_differing_fields() -> None:
    live = {"spec": {"a": 1, "b": {"c": "x"}, "extra": 1}, "metadata": {"name": "a"}}
    desired = {"spec": {"a": 1, "b": {"c": "y"}}, "metadata": {"name": "a", "labels": {"x": "y"}}}
    error = refused("spec", "Forbidden: updates to a set for fields other than 'x' are forbidden")
    assert api_errors.changed_immutable_fields(error, DEPLOYMENTS, live, desired) == ("spec.b.c",)
    unlisted_field_error = refused("spec.attachedRequired", "Invalid value: true: field is immutable")
    assert api_errors.changed_immutable_fields(unlisted_field_error, DEPLOYMENTS, live, desired) == (
        "spec.attachedRequired",
    )
    assert not api_errors.is_immutable_error(refused("spec", "Invalid value: 1: provided port is already allocated"))
