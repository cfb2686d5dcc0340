"""Partial sources are stored and reported, but restored only if the user accepts them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.backup.verify.verify_run import VerifyRun
from drkit.cluster.manifests import read_export
from drkit.common.clock import SystemClock
from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.common.progress import PlainReporter
from drkit.points.archive_reader import ChecksumReader
from drkit.points.descriptor import PARTIAL
from drkit.points.retention import points_to_keep
from drkit.points.selection import select_newest, select_point
from drkit.points.signing import load_verifier
from tests.contract.api_server import CONFIG_MAPS, resource
from tests.contract.cluster_site import ClusterSite, cluster_site

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve a cluster with ConfigMaps and Secrets."""
    with cluster_site(tmp_path, monkeypatch) as cluster:
        cluster.api.resources = [CONFIG_MAPS, resource("secrets", "Secret")]
        cluster.api.add(CONFIG_MAPS, {"metadata": {"name": "a", "namespace": "one"}, "data": {"a": "b"}})
        yield cluster


def test_partial_source_is_stored_reported_and_restorable_on_request(site: ClusterSite) -> None:
    site.api.fail("/secrets", status=403, times=1000)
    sealed = site.backup()
    (source,) = sealed.sources
    assert (source.status, sealed.complete) == (PARTIAL, False)
    assert "v1/secrets: " in source.error
    (point,) = site.points().points
    assert not point.complete
    with pytest.raises(PreflightFailed, match="manifests is partial"):
        select_point(point, accept_incomplete=False)
    (chosen,) = select_point(point, accept_incomplete=True).chosen
    with site.vault.open(chosen.source.archive) as archive:
        stream = ChecksumReader(archive, chosen.source)
        names = [
            obj["metadata"]["name"] for _, obj in read_export.read_raw_objects(stream.read, sealed.sources[0].details)
        ]
    assert names == ["a"]


def test_selection_skips_partial_sources_with_a_warning(site: ClusterSite) -> None:
    fault = site.api.fail("/secrets", status=403, times=1000)
    site.backup()
    with pytest.raises(NoSuchPoint):
        select_newest(site.points().points)
    fault.times = 0
    complete = site.backup()
    fault.times = 1000
    site.backup()
    selection = select_newest(site.points().points)
    assert [choice.point.id for choice in selection.chosen] == [complete.id]
    assert "has no complete backup of it" in selection.warnings[0]


def test_identical_errors_are_reported_once(site: ClusterSite) -> None:
    site.api.resources += [resource(f"kinds{number}", "Kind", "example.com") for number in range(30)]
    site.api.fail("/kinds|/secrets", status=403, body=b'{"message": "no", "code": 403}', times=1000)
    (source,) = site.backup().sources
    assert len(source.error) < 1500
    assert len(source.details["lacking"]) == 31


def test_partial_archive_is_retained_and_verified(site: ClusterSite) -> None:
    site.api.fail("/secrets", status=403, times=1000)
    first, second = site.backup(), site.backup()
    listed = site.points()
    assert second.id in points_to_keep(listed.points, site.config.vaults["cluster"].keep, "cluster")
    verify = VerifyRun(site.config, {"cluster": site.vault}, load_verifier(site.config), SystemClock(), PlainReporter())
    verify.verify_checksums(listed.find(first.id))
    assert verify.findings.problems == []
    assert [item.subject for item in verify.findings.items] == [f"point {first.id}", "manifests"]
    site.vault.delete([first.sources[0].archive])
    assert site.points().find(first.id).missing_sources == ("manifests",)
