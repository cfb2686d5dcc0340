"""A recovered server is cloned only if the cluster's image sorts text as the original did."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import HttpTransport
from drkit.sources.k3s.restore.stale_objects import CLUSTERS, PODS, SECRETS
from drkit.sources.objects.gate.cluster_pods import ClusterPods
from drkit.sources.objects.gate.model import Gate, GateStage
from drkit.sources.objects.gate.passes import PodVerdicts
from drkit.sources.postgres.restore.cnpg_clone import create_or_clone
from drkit.sources.postgres.restore.cnpg_spec import build_replacement
from drkit.sources.postgres.restore.database_steps import CreatedCluster, CreateRoles
from tests.support.builders import source
from tests.support.certificates import Authority
from tests.support.kube.api_server import LIST_VERBS, MemoryApi
from tests.support.kube.fake_pod import LocalPod
from tests.support.kube.stopped_clock import StoppedClock
from tests.support.postgres.dump_routes import start_server
from tests.support.restore.cnpg_objects import ID, cluster, secret
from tests.support.restore.cnpg_server import MAIN, memory_server, names, start_primary
from tests.support.restore.step_runner import StepRunner, make_plan

__all__ = ["memory_server"]

SERVICES = Resource("", "v1", "services", "Service", namespaced=True, verbs=LIST_VERBS)
POLICIES = Resource("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy", namespaced=True, verbs=LIST_VERBS)


class ClusterWithDonor(HttpApi):
    """An API whose pods start at once, if the gate lets them.

    A local server, which has the recovered files already, is the donor.
    """

    def __init__(self, server: MemoryApi, donor: LocalPod) -> None:
        clock = StoppedClock()
        super().__init__(HttpTransport(server.access, clock, clock.pause))
        self._server = server
        self._donor = donor

    def get(self, path: str) -> Object:
        if (
            "/clusters/" in path
            and self._server.objects[CLUSTERS.path]
            and "main-db-1" not in names(self._server, PODS)
        ):
            start_primary(self._server)
        found = super().get(path)
        if "/pods/" not in path:
            return found

        verdicts = PodVerdicts(Gate(stage=GateStage.REBUILDING), ClusterPods(self))
        assert verdicts.may_start(found), "the gate of a rebuild would hold the pod"
        return {**found, "status": {"phase": "Running"}}

    def execute(self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False) -> Any:
        is_upload = any("tar -x" in argument for argument in argv)
        return self._donor.execute(namespace, pod, container, ["true"] if is_upload else argv, stdin=stdin)


@pytest.mark.parametrize(("version", "bootstrap"), [("", "pg_basebackup"), (", version = '1'", "initdb")])
def test_another_collation_version_falls_back_to_dumps(
    memory_server: MemoryApi, lab_directory: Path, tmp_path: Path, version: str, bootstrap: str
) -> None:
    memory_server.objects.clear()
    memory_server.objects[CLUSTERS.path] = []
    memory_server.resources += [SERVICES, POLICIES]
    certificate = {"tls.crt": Authority("main-db", datetime.now(UTC) + timedelta(days=1)).pem.decode()}
    memory_server.add(SECRETS, *(secret(f"main-db-{name}", **certificate) for name in ("server", "ca", "replication")))

    (tmp_path / "base.tar").touch()
    physical = {"file": str(tmp_path / "base.tar"), "image": "postgresql", "architecture": "any"}
    roles = CreateRoles(source="globals", cluster=MAIN)
    runner = StepRunner(make_plan(), [source("globals", details={"physical": physical})])

    with start_server(lab_directory) as donor:
        donor.create(f"""create collation german (provider = icu, locale = 'de' {version});
            create table word (spelling text collate german primary key)""")
        api = ClusterWithDonor(memory_server, LocalPod(donor.postgres, donor.directory / "postgres"))
        replacement = build_replacement(cluster(), [], {}, ID)
        cloned = create_or_clone(api, runner.call(roles), MAIN, replacement)

    assert list(memory_server.objects[CLUSTERS.path][0]["spec"]["bootstrap"]) == [bootstrap]
    assert [names(memory_server, kind) for kind in (PODS, SERVICES, POLICIES)] == [["main-db-1"], [], []]
    assert ["another version of the collation german" in text for text in runner.texts("warning")] == (
        [True] if version else []
    )

    runner.results["postgres"] = CreatedCluster(cluster=MAIN, cloned=cloned)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CreateRoles, "run", lambda *_: None)
        assert runner.run(roles).skipped == (not version)
