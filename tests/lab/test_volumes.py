"""Restore of a volume's files after losing all nodes and one of two vaults."""

from __future__ import annotations

import json
import shutil
import subprocess
from typing import TYPE_CHECKING, Any

import pytest

from drkit.lab import containers, running_lab
from drkit.lab.k3s.standin.agent import PAUSE_IMAGE
from tests.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.lab.lost_cluster import SPARES, LostCluster, render_config, spare_machines, wait_for_command
from tests.lab.site import PASSPHRASE, Site
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient

    from drkit.lab.postgres import LabPostgres
    from tests.lab.lab_commands import LabUser


pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_START_SECONDS)]

NAMESPACE, NAME = "files", "uploads"
_WRITE = r"""
cd "$1" && printf 'of a user' >"$(printf 'two\nlines')" && ln two* 'hard link' && chown 1234:5678 'hard link'
chmod 0640 'hard link' && truncate -s 1G holes && printf end >>holes && mkdir -m 1777 deep && ln -s /nowhere deep/link
"""
_READ = r"""
cd "$1" && cat two* && stat -c ' %u:%g %a %h' 'hard link' && stat -c '%s' holes && readlink deep/link && du -k holes
"""


def run_script(container: str, script: str, *arguments: str) -> str:
    """Run a shell script in a container and return its output."""
    argv = ["docker", "exec", container, "sh", "-c", script, "sh", *arguments]
    return subprocess.run(argv, capture_output=True, text=True, timeout=60, check=True).stdout


def volume_path(volume: dict[str, Any]) -> str:
    """Return the volume's directory. local-path creates both ``local`` and ``hostPath`` volumes."""
    spec = volume["spec"]
    path: str = (spec.get("local") or spec["hostPath"])["path"]
    return path


def workload() -> list[dict[str, Any]]:
    """Return a claim and a Deployment that mounts it."""
    labels = {"app": "media"}
    pod = {
        "containers": [
            {
                "name": "media",
                "image": PAUSE_IMAGE,
                "imagePullPolicy": "Never",
                "volumeMounts": [{"name": "files", "mountPath": "/files"}],
            }
        ],
        "volumes": [{"name": "files", "persistentVolumeClaim": {"claimName": NAME}}],
        "terminationGracePeriodSeconds": 0,
    }
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"backup": "files"}},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local-path",
                "resources": {"requests": {"storage": "10Mi"}},
            },
        },
        {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "media", "namespace": NAMESPACE},
            "spec": {
                "replicas": 1,
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": pod},
            },
        },
    ]


def with_second_vault(text: str) -> str:
    """Add a second vault and the volume source to a configuration."""
    vault = "{url: offsite, passphrase: {file: passphrase}, lock_wait: 2}"
    text = text.replace("  name: lab\n", "  name: lab\n  vaults: [cluster, offsite]\n")
    text = text.replace("vaults:\n  databases", f"vaults:\n  offsite: {vault}\n  databases")
    selector = f"{{namespace: {NAMESPACE}, labels: {{backup: files}}, vaults: [cluster, offsite]}}"
    return f"{text}volumes: [{selector}]\n"


@pytest.fixture(scope="module")
def lost_cluster(
    lab_user: LabUser, docker_engine: DockerClient, postgres: LabPostgres, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LostCluster]:
    """Back up a cluster with a volume to two vaults, then destroy its nodes and the first vault."""
    name = f"{lab_user.prefix}-volumes"
    lab: dict[str, Any] = lab_user.run("up", "--servers", "1", "--agents", "1", "--json", name=name).json()
    site = Site(tmp_path_factory.mktemp("volumes"), postgres)
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    site.config.write_text(with_second_vault(render_config(lab, [])))
    populate_volume(lab)
    backup = wait_for_command(site.start("backup", "--json"))
    assert backup.status == 0, f"{backup.out}\n{backup.err}"
    sealed = backup.json()["point"]
    assert sealed["volumes"] == []
    copies = [source for source in sealed["sources"] if source["kind"] == "volumes"]
    assert [copy["vault"] for copy in copies] == ["cluster", "offsite"]
    assert len({copy["details"]["digest"] for copy in copies}) == 1
    topology = running_lab.require_lab(docker_engine, lab["name"])
    for node in topology.nodes:
        container = containers.find_container(docker_engine, node.name)
        assert container is not None
        container.remove(force=True, v=True)
    shutil.rmtree(site.path / "other")
    yield LostCluster(lab, site, docker_engine, topology, {})
    lab_user.run("down", name=name)


def populate_volume(lab: dict[str, Any]) -> None:
    for obj in workload():
        result = kubectl(lab, "apply", "-f", "-", stdin=json.dumps(obj))
        assert result.status == 0, result.err
    ready = kubectl(lab, "-n", NAMESPACE, "rollout", "status", "deployment", "media", "--timeout=110s")
    assert ready.status == 0, ready.err
    (volume,) = kubectl(lab, "get", "pv", "-o", "json").json()["items"]
    (pod,) = kubectl(lab, "get", "pods", "-n", NAMESPACE, "-o", "json").json()["items"]
    container = next(node["container"] for node in lab["nodes"] if node["name"] == pod["spec"]["nodeName"])
    run_script(container, _WRITE, volume_path(volume))


@pytest.mark.parametrize("mode", ["etcd", "manifests"])
def test_volume_is_restored_and_verified_before_its_workload_resumes(lost_cluster: LostCluster, mode: str) -> None:
    known_hosts = lost_cluster.site.path / "spare_hosts"
    with spare_machines(
        lost_cluster.engine, lost_cluster.topology, lost_cluster.lab, known_hosts, workload=False
    ) as addresses:
        lost_cluster.site.config.write_text(with_second_vault(render_config(lost_cluster.lab, addresses)))
        report = lost_cluster.restore("--mode", mode, "--old-is-dead")
        assert {step["status"] for step in report["steps"]} == {"done"}
        order = [step["id"] for step in report["steps"]]
        assert order.index(f"load-volume {NAMESPACE}/{NAME}") < order.index(f"verify-volume {NAMESPACE}/{NAME}")
        assert order.index(f"verify-volume {NAMESPACE}/{NAME}") < order.index("resume-workloads")
        assert not [warning for warning in report["warnings"] if "will be empty" in str(warning)]
        (volume,) = lost_cluster.items("persistentvolumes")
        (host,) = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"]
        assert host in SPARES
        container = running_lab.find_member(lost_cluster.engine, lost_cluster.topology, host)
        assert container is not None
        output = run_script(str(container.name), _READ, volume_path(volume)).split()
        assert output[:7] == ["of", "a", "user", "1234:5678", "640", "2", str((1 << 30) + 3)]
        assert output[7] == "/nowhere"
        assert int(output[8]) < 1000
        until(
            lambda: (
                [
                    obj["status"].get("readyReplicas")
                    for obj in lost_cluster.items("deployments")
                    if obj["metadata"]["name"] == "media"
                ]
                == [1]
            ),
            240,
            1,
        )
