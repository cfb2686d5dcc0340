"""Tests for exporting manifests from an API server with injected faults, and for reading exports."""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
import yaml

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import ATTEMPTS, HttpTransport
from drkit.common.errors import SourceFailed, TargetNotEmpty, VerificationFailed
from drkit.common.tar import EntryType, TarEntry, TarWriter
from drkit.sources.objects import read_export
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.export import LIST_ATTEMPTS
from drkit.sources.objects.read_export import extract_export
from drkit.sources.objects.source import ManifestsSource
from drkit.sources.objects.spool import Spool
from tests.support import builders
from tests.support.builders import NOON
from tests.support.kube import manifest_export
from tests.support.kube.api_server import CONFIG_MAPS, LIST_VERBS, NAMESPACES, MemoryApi, memory_api, resource
from tests.support.kube.manifest_export import Exported

pytestmark = pytest.mark.slow

SECRETS = resource("secrets", "Secret")
ROLES = resource("clusterroles", "ClusterRole", "rbac.authorization.k8s.io", namespaced=False)


class _FrozenClock:
    def now(self) -> datetime:
        return NOON

    def monotonic(self) -> float:
        return 0.0


def export(api: MemoryApi) -> Exported:
    """Export all objects without retry delays."""
    return manifest_export.export(HttpApi(HttpTransport(api.access, _FrozenClock(), lambda _: None)))


@pytest.fixture
def api() -> Iterator[MemoryApi]:
    with memory_api() as server:
        server.resources = [CONFIG_MAPS, NAMESPACES, SECRETS, ROLES, resource("deployments", "Deployment", "apps")]
        yield server


def config_map(name: str, namespace: str = "one", **data: str) -> Object:
    """Return a ConfigMap as a list item, without kind and version."""
    return {"metadata": {"name": name, "namespace": namespace, "uid": "u", "resourceVersion": "9"}, "data": data}


def _add_config_maps(api: MemoryApi, count: int) -> list[Object]:
    config_maps = [config_map(f"map-{number:05}", data=f"text {number}") for number in range(count)]
    api.add(CONFIG_MAPS, *config_maps)
    return config_maps


def test_objects_are_exported_both_stripped_and_raw(api: MemoryApi) -> None:
    api.add(CONFIG_MAPS, config_map("a", text="ä\nb\n"), config_map("kube-root-ca.crt"))
    api.add(ROLES, {"metadata": {"name": "system:Node"}, "rules": [{"verbs": ["get"]}]})

    result = export(api)

    assert list(result.files) == [
        "objects/namespaces/one/core/configmaps/a.yaml",
        "objects/cluster/rbac.authorization.k8s.io/clusterroles/system%3a%4eode.yaml",
        "raw/core/configmaps.jsonl",
        "raw/rbac.authorization.k8s.io/clusterroles.jsonl",
        "index.json",
    ]
    assert yaml.safe_load(result.files["objects/namespaces/one/core/configmaps/a.yaml"]) == {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "a", "namespace": "one"},
        "data": {"text": "ä\nb\n"},
    }

    lines = result.files["raw/core/configmaps.jsonl"].splitlines()
    assert [json.loads(line) for line in lines] == [
        {"apiVersion": "v1", "kind": "ConfigMap", **obj} for obj in api.objects[CONFIG_MAPS.path]
    ]

    kind = result.details["kinds"]["core/configmaps"]
    assert (kind["listed"], kind["objects"], kind["resource_version"]) == (2, 1, "1000")
    assert result.details["versions"] == {"kubernetes": "v1.34.4+memory"}
    assert result.details["unreadable"] == {}
    assert json.loads(result.files["index.json"]) == result.details


def test_stripped_files_match_the_objects_derived_from_raw_data(api: MemoryApi) -> None:
    _add_config_maps(api, 3)
    result = export(api)
    files = [yaml.safe_load(content) for path, content in result.files.items() if path.startswith("objects/")]
    assert [obj for _, obj in result.manifests] == files


def test_export_is_reproducible(api: MemoryApi) -> None:
    _add_config_maps(api, 1200)
    first = export(api)
    api.resources.reverse()
    second = export(api)
    assert first.archive == second.archive
    assert first.details == second.details


def test_expired_list_is_restarted(api: MemoryApi) -> None:
    _add_config_maps(api, 1200)
    fault = api.fail("continue=1000", status=410)

    def change(path: str) -> None:
        if "continue=1000" in path and fault.seen == 0:
            api.objects[CONFIG_MAPS.path][0]["data"] = {"data": "changed"}
            api.resource_version = 2000

    api.on_request = change
    result = export(api)
    assert len(result.raw) == 1200
    assert result.raw[0]["data"] == {"data": "changed"}
    assert result.details["kinds"]["core/configmaps"]["resource_version"] == "2000"


def test_list_with_mixed_resource_versions_is_rejected(api: MemoryApi) -> None:
    _add_config_maps(api, 1200)

    def change(path: str) -> None:
        if "continue=" in path:
            api.resource_version += 1

    api.on_request = change
    result = export(api)
    assert "different resource versions" in result.details["unreadable"]["v1/configmaps"]
    assert "core/configmaps" not in result.details["kinds"]


def test_list_restarts_are_bounded(api: MemoryApi) -> None:
    _add_config_maps(api, 1200)
    api.add(SECRETS, {"metadata": {"name": "s", "namespace": "one"}})
    fault = api.fail("continue=500", status=410, times=1000)
    result = export(api)
    assert fault.seen == LIST_ATTEMPTS
    assert list(result.details["unreadable"]) == ["v1/configmaps"]
    assert [obj["metadata"]["name"] for obj in result.raw] == ["s"]


@pytest.mark.parametrize(("status", "message"), [(403, "injected failure"), (500, "500"), (429, "429")])
def test_failing_kind_is_reported_and_the_others_exported(api: MemoryApi, status: int, message: str) -> None:
    _add_config_maps(api, 3)
    api.fail("/secrets", status=status, times=1000)
    result = export(api)
    assert message in result.details["unreadable"]["v1/secrets"]
    assert len(result.raw) == 3


def test_unavailable_aggregated_api_is_reported(api: MemoryApi) -> None:
    api.stale["metrics.example.com/v1"] = "no endpoints available"
    assert "no endpoints" in export(api).details["unreadable"]["metrics.example.com/v1"]


def test_metrics_apis_are_ignored(api: MemoryApi) -> None:
    api.stale["metrics.k8s.io/v1beta1"] = api.stale["custom.metrics.k8s.io/v1beta2"] = "no endpoints available"
    api.add(CONFIG_MAPS, config_map("a"))
    first = export(api)
    assert first.details["unreadable"] == {}
    api.stale.clear()
    usage = resource("pods", "PodMetrics", "metrics.k8s.io", "v1beta1")
    api.resources.append(usage)
    api.add(usage, {"metadata": {"name": "a", "namespace": "one"}})
    assert export(api).details["kinds"].keys() == first.details["kinds"].keys()


def test_restarting_server_is_awaited(api: MemoryApi) -> None:
    _add_config_maps(api, 3)
    api.add(SECRETS, {"metadata": {"name": "s", "namespace": "one"}})
    down = api.fail("/secrets|/version", cut_after=0, times=0)
    api.on_request = lambda path: setattr(down, "times", 3 * ATTEMPTS) if "/secrets" in path else None
    result = export(api)
    assert down.seen == 3 * ATTEMPTS
    assert result.details["unreadable"] == {}
    assert len(result.raw) == 4


def test_remaining_kinds_are_skipped_once_the_server_is_unreachable(
    api: MemoryApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.sources.objects.export._RESTART_SECONDS", 0.0)
    for number in range(50):
        api.resources.append(resource(f"kinds{number}", f"Kind{number}", f"g{number}.example.com"))
    _add_config_maps(api, 3)
    api.fail("/apis/(g|apps)|/secrets|/namespaces", cut_after=0, times=10_000)
    requests_before = len(api.requests)
    versions = api.fail("/version", cut_after=0, times=0)
    api.on_request = lambda path: setattr(versions, "times", 10_000) if "/apis/g" in path else None
    result = export(api)
    assert len(result.raw) == 3
    assert len(result.details["unreadable"]) == 54
    assert len(api.requests) - requests_before < 120


def test_export_fails_if_no_kind_is_readable(api: MemoryApi) -> None:
    api.fail("/api/v1/|/apis/.+/", status=403, times=1000)
    with pytest.raises(SourceFailed, match="no kind of object could be read"):
        export(api)


def test_large_objects_are_not_truncated(api: MemoryApi) -> None:
    api.add(CONFIG_MAPS, *(config_map(f"map-{number}", data=f"{number}\n" * 500_000) for number in range(12)))
    assert [len(obj["data"]["data"]) for obj in export(api).raw] == [1_000_000] * 10 + [1_500_000] * 2


@pytest.mark.parametrize(
    "name",
    ["system:a:B", "a.b-c", "x" * 253, "../../etc/passwd", "a\nb", "/", ".", "..", "%2e", "\ud800", "a b", "ä😀", "A"],
)
def test_any_object_name_round_trips(api: MemoryApi, name: str) -> None:
    for role in (name, "a"):
        api.add(ROLES, {"metadata": {"name": role}})
    result = export(api)
    assert sorted(obj["metadata"]["name"] for obj in result.raw) == sorted([name, "a"])
    files = [content for path, content in result.files.items() if path.startswith("objects/")]
    assert sorted(yaml.safe_load(content)["metadata"]["name"] for content in files) == sorted([name, "a"])


@pytest.mark.parametrize(
    "item",
    [{}, {"metadata": {}}, {"metadata": None}, {"metadata": {"name": 3}}, {"metadata": {"name": "a", "namespace": 3}}],
)
def test_list_with_an_unnamed_object_is_rejected(api: MemoryApi, item: Object) -> None:
    _add_config_maps(api, 1)
    api.add(ROLES, item)
    result = export(api)
    assert list(result.details["unreadable"]) == ["rbac.authorization.k8s.io/v1/clusterroles"]


def test_list_with_a_duplicate_object_is_rejected(api: MemoryApi) -> None:
    _add_config_maps(api, 1)
    api.add(ROLES, {"metadata": {"name": "a"}}, {"metadata": {"name": "a"}})
    assert "twice" in export(api).details["unreadable"]["rbac.authorization.k8s.io/v1/clusterroles"]


def test_kind_served_by_two_groups_is_exported_once(api: MemoryApi) -> None:
    api.resources = [resource("events", "Event"), resource("events", "Event", "events.k8s.io")]
    api.add(api.resources[0], {"metadata": {"name": "e", "namespace": "one"}})
    assert list(export(api).details["kinds"]) == ["core/events"]


def test_kind_without_list_verb_is_skipped(api: MemoryApi) -> None:
    api.resources.append(replace(resource("reviews", "Review"), verbs=LIST_VERBS - {"list"}))
    assert "core/reviews" not in export(api).details["kinds"]


def test_closing_the_stream_early_stops_the_export(api: MemoryApi) -> None:
    _add_config_maps(api, 3000)
    client = HttpApi(HttpTransport(api.access, _FrozenClock(), lambda _: None))
    with ManifestsSource(client).open() as stream:
        assert os.read(stream.fileno(), 10)


def test_spool_spills_to_disk_encrypted() -> None:
    with Spool() as buffer:
        noise = [os.urandom(1024 * 1024) for _ in range(20)]
        records = [buffer.put(item + b"secret text") for item in noise]
        assert [buffer.get(item) for item in records] == [item + b"secret text" for item in noise]
        assert buffer._file._rolled  # type: ignore[attr-defined]  # there is no public attribute for this
        buffer._file.seek(0)
        assert b"secret text" not in buffer._file.read()


def test_export_is_extracted_to_private_files_without_overwriting(api: MemoryApi, tmp_path: Path) -> None:
    _add_config_maps(api, 3)
    result = export(api)
    count = extract_export(
        io.BytesIO(result.archive).read, ExportDetails.model_validate(result.details), tmp_path / "out"
    )
    found = {str(file.relative_to(tmp_path / "out")): file for file in (tmp_path / "out").rglob("*") if file.is_file()}
    assert {path: file.read_bytes() for path, file in found.items()} == result.files
    assert count == len(result.files)
    assert {file.stat().st_mode & 0o777 for file in found.values()} == {0o600}
    with pytest.raises(TargetNotEmpty):
        extract_export(io.BytesIO(result.archive).read, ExportDetails.model_validate(result.details), tmp_path / "out")


@pytest.mark.parametrize(
    "use", [extract_export, lambda archive, details, _: list(read_export.read_raw_objects(archive, details))]
)
def test_archive_that_differs_from_its_details_is_rejected(
    api: MemoryApi, tmp_path: Path, use: Callable[..., object]
) -> None:
    _add_config_maps(api, 3)
    result = export(api)

    api.objects[CONFIG_MAPS.path][1]["data"] = {"data": "text X"}
    other = export(api)
    del api.objects[CONFIG_MAPS.path][1]
    fewer = export(api)

    intact = result.files
    added = dict(
        sorted(
            {**intact, "objects/cluster/apps/deployments/x.yaml": b""}.items(), key=lambda item: item[0] == "index.json"
        )
    )
    stray = {"objects/x": b"", **intact}

    for archive in (
        other.archive,
        fewer.archive,
        _packed(added),
        _packed(stray),
        _packed({**intact, "raw/a.jsonl": b""}),
    ):
        with pytest.raises(VerificationFailed):
            use(io.BytesIO(archive).read, ExportDetails.model_validate(result.details), tmp_path / "out")
    assert list(tmp_path.iterdir()) == []


def _packed(files: dict[str, bytes]) -> bytes:
    out: list[bytes] = []
    archive = TarWriter(out.append)
    for path, content in files.items():
        archive.add(TarEntry(path), content)
    archive.close()
    return b"".join(out)


@pytest.mark.parametrize("details", [{}, {"format": 1}, {"format": 1, "kinds": {"a": {}}}])
def test_malformed_details_are_rejected(details: dict[str, Any]) -> None:
    with pytest.raises(VerificationFailed):
        list(
            read_export.read_raw_objects(
                io.BytesIO(_packed({})).read, ExportDetails.of(builders.source("manifests", details=details))
            )
        )


@pytest.mark.parametrize(
    "entry",
    [
        TarEntry("objects/cluster/core/namespaces/x.yaml", EntryType.SYMLINK, target="/etc/passwd"),
        TarEntry("objects", EntryType.DIRECTORY),
        TarEntry(f"objects/cluster/core/namespaces/{'x' * 300}.yaml"),
        TarEntry("objects/cluster/core/namespaces/ä.yaml"),
        TarEntry("objects/namespaces/core/namespaces/x.yaml"),
        TarEntry("raw/core/secrets"),
        TarEntry("x"),
    ],
)
def test_unexpected_archive_entry_is_rejected(api: MemoryApi, entry: TarEntry) -> None:
    result = export(api)
    out: list[bytes] = []
    archive = TarWriter(out.append)
    archive.add(entry)
    archive.close()
    with pytest.raises(VerificationFailed, match="unexpected entry"):
        list(read_export.read_raw_objects(io.BytesIO(b"".join(out)).read, ExportDetails.model_validate(result.details)))


def test_oversized_line_is_rejected(api: MemoryApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_export, "MAX_OBJECT_BYTES", 1_000_000)
    _add_config_maps(api, 1)
    result = export(api)
    packed = _packed({"raw/core/configmaps.jsonl": b"x" * 3_000_000})
    with pytest.raises(VerificationFailed, match="a line of more than"):
        list(read_export.read_raw_objects(io.BytesIO(packed).read, ExportDetails.model_validate(result.details)))
