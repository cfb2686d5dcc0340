"""Run the runbooks for audit findings, alerts and drills on a cluster with the sample workload.

A closing ``drkit audit`` may report unrelated findings in a lab, so its exit code 23 is accepted.
"""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from drkit.cli.audit import FINDINGS
from drkit.lab import machines
from drkit.lab.files import HCLOUD_TOKEN, files_of
from drkit.lab.hcloud.seed import serving_lab
from drkit.observe.progress import PlainReporter
from tests.lab.labs import COLD_SECONDS, ssh
from tests.lab.scene import Scene, finish
from tests.lab.waiting import until
from tests.runbooks import ALERTS, AUDIT, pages

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient

    from tests.lab.labs import LabUser

pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_SECONDS)]

PAGES = pages(AUDIT) | pages(ALERTS)
NAMES = {
    "k3s-mgr": "server-1",
    "<lost-node>": "agent-2",
    "k3s-w1": "agent-1",
    "cnpg-controller-manager": "cnpg-stand-in-controller-manager",
}
"""Runbook names mapped to lab names. The lost node is an agent, so that it can rejoin."""
PATCHED = """
patches:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {namespace: docfast, name: docfast}
  take_over: true
  spec: {template: {spec: {terminationGracePeriodSeconds: 6}}}
"""
SCENARIO = """
title: nobody may notice anything
probes: [{kind: http, window: 1s}]
faults: [{fault: power-off, on: {node: worker}, lasts: 30s}]
"""
"""A window that no cluster can meet."""
INVALID = 22
"""The exit code of a drill on a machine that is too busy to measure."""
CERTIFICATES = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: @PLURAL@.@GROUP@}
spec:
  group: @GROUP@
  scope: Namespaced
  names: {kind: @KIND@, plural: @PLURAL@, singular: @SINGULAR@}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
"""A minimal template for the definitions of cert-manager, which the lab does not run."""


@pytest.fixture(scope="module")
def scene(lab_user: LabUser, docker_engine: DockerClient) -> Iterator[Scene]:
    """Start one server and two agents with the sample workload, and back them up once."""
    name = f"{lab_user.prefix}-audit"
    lab = lab_user.run("up", "--workload", "--json", name=name).json()
    files = lab_user.home / "state/drkit/labs" / name
    token = (files / HCLOUD_TOKEN).read_text().strip()
    with (
        pytest.MonkeyPatch.context() as patch,
        serving_lab(docker_engine, name, token, PlainReporter()) as api,
    ):
        patch.setenv("XDG_STATE_HOME", str(lab_user.home / "state"))
        assert files_of(name).directory == files
        runbook_lab = Scene(lab_user, lab, machines.lab_of(docker_engine, name), docker_engine, api, files)
        runbook_lab.equip()
        runbook_lab.backup()
        yield runbook_lab
    lab_user.run("down", name=name)


def follow(scene: Scene, page: str) -> list[str]:
    """Run all commands of a runbook and return the output of each block."""
    outputs = []
    for block in PAGES[page].blocks:
        text = re.sub("|".join(NAMES), lambda match: NAMES[match[0]], block.text)
        result = finish(scene.shell(text))
        ends_with_audit = text.splitlines()[-1].startswith("drkit audit")
        assert result.status in ({0, FINDINGS} if ends_with_audit else {block.status}), f"{text}{result.status}\n{result.out}{result.err}"
        outputs.append(result.out)
    return outputs


def test_backups_are_made_and_read_back(scene: Scene) -> None:
    *_, checked = follow(scene, "backups")
    assert "backup-unverified" not in checked
    assert "backup-unproven" not in checked


def test_a_budget_is_made_and_taken_away(scene: Scene) -> None:
    follow(scene, "budgets")
    assert "docfast" not in scene.kubectl("get", "poddisruptionbudgets", "--namespace", "docfast", "--output", "name")


def test_a_certificate_is_asked_for(scene: Scene) -> None:
    for kind, plural, group in (
        ("Certificate", "certificates", "cert-manager.io"),
        ("Challenge", "challenges", "acme.cert-manager.io"),
    ):
        text = CERTIFICATES.replace("@KIND@", kind).replace("@PLURAL@", plural).replace("@GROUP@", group)
        scene.kubectl("apply", "-f", "-", stdin=text.replace("@SINGULAR@", kind.lower()))
        scene.kubectl("wait", "--for=condition=Established", f"crd/{plural}.{group}")
    metadata = {"name": "certificate", "namespace": "docfast"}
    certificate = {"apiVersion": "cert-manager.io/v1", "kind": "Certificate", "metadata": metadata}
    scene.kubectl("apply", "-f", "-", stdin=json.dumps(certificate))
    _, output, _ = follow(scene, "certificates")
    assert "certificate" in output


@pytest.mark.parametrize("page", ["etcd", "load-balancer", "network", "timing"])
def test_what_is_asked_and_tuned(scene: Scene, page: str) -> None:
    output = follow(scene, page)
    assert all(output)
    if page in {"load-balancer", "timing"}:
        assert "BEFORE" in output[0]


def test_a_lost_patch_is_applied_and_taken_back(scene: Scene) -> None:
    before = scene.config.read_text()
    scene.config.write_text(before + PATCHED)
    path = ["get", "deployment", "docfast", "--namespace", "docfast", "--output"]
    path += ["jsonpath={.spec.template.spec.terminationGracePeriodSeconds}"]
    try:
        plan, _, _, _ = follow(scene, "patches")
    finally:
        scene.config.write_text(before)
    assert "terminationGracePeriodSeconds: 5 -> 6" in plan
    assert scene.kubectl(*path) == "5"


def test_pods_are_placed_anew(scene: Scene) -> None:
    # Remove the taint that the runbook sets. A temporary one keeps pods off the server, which has no images for them.
    scene.kubectl("taint", "node", "server-1", "empty:NoSchedule", "node-role.kubernetes.io/control-plane:NoSchedule-")
    follow(scene, "placement")
    scene.kubectl("taint", "node", "server-1", "empty:NoSchedule-")
    audit = json.loads((scene.directory / "audit.json").read_text())
    assert any(finding["fix"]["patch"] for finding in audit["findings"])


def test_a_database_gets_another_instance(scene: Scene) -> None:
    follow(scene, "postgres")
    name = ["cluster.postgresql.cnpg.io", "main-db", "--namespace", "postgres"]
    assert scene.kubectl("get", *name, "--output", "jsonpath={.spec.instances}") == "3"
    # A third instance does not fit on two agents.
    scene.kubectl("patch", *name, "--type", "merge", "--patch", '{"spec":{"instances":2}}')


def test_there_are_two_of_everything(scene: Scene) -> None:
    follow(scene, "replicas")
    jsonpath = "jsonpath={.spec.replicas}"
    assert scene.kubectl("get", "deployment", "coredns", "--namespace", "kube-system", "--output", jsonpath) == "3"


def test_a_key_becomes_a_secret(scene: Scene) -> None:
    # kubectl runs on the server, with / as its working directory.
    assert ssh(scene.lab, "server-1", "echo of the test >/key").status == 0
    follow(scene, "secrets")
    assert scene.kubectl("get", "secret", "docfast-api", "--namespace", "docfast", "--output", "jsonpath={.data.key}")


def test_what_was_not_checked_is_told(scene: Scene) -> None:
    live, _ = scene.follow("audit-incomplete")
    assert "NOT CHECKED" in live.out


def test_a_volume_is_looked_at(scene: Scene) -> None:
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "uploads", "namespace": "docfast"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    }
    scene.kubectl("apply", "-f", "-", stdin=json.dumps(claim))
    output, *_ = follow(scene, "volumes")
    assert "StorageClass" in output


def test_a_point_tells_of_the_certificates_that_it_would_bring_back(scene: Scene) -> None:
    result = finish(scene.shell("drkit audit --point latest --json --fail-on never"))
    assert result.status == 0, result.err
    audit = result.json()
    unchecked = {rule["id"] for rule in audit["unchecked"]}
    ending = {finding["id"] for finding in audit["findings"]}
    family = {"k3s-certificate-ends", "etcd-certificate-ends", "authority-ends", "ingress-certificate-ends"}
    assert (family & unchecked, family & ending) == (set(), set())
    assert [note.split(" are ")[0] for note in audit["untold"]] == ["certificates of kubelets and kube-proxies"]


def test_a_drill_that_was_killed_is_undone(scene: Scene) -> None:
    undo, check = scene.blocks("drill-interrupted")

    def is_healthy() -> bool:
        result = finish(scene.shell(check.text))
        return result.status == 0 and "refused, unhealthy" not in result.out

    until(is_healthy, 300, every=5)
    drills = scene.user.home / "state/drkit/drills"
    earlier_records = set(drills.glob("*.jsonl"))
    child = scene.shell("drkit drill run worker-down")

    def is_off() -> bool:
        return any('"phase":"confirmed"' in path.read_text() for path in set(drills.glob("*.jsonl")) - earlier_records)

    until(lambda: is_off() or child.poll() is not None, 300, every=0.2)
    assert child.poll() is None, finish(child)
    os.killpg(child.pid, signal.SIGKILL)
    child.communicate()
    first = finish(scene.shell(undo.text))
    assert "is powered on again" in first.out, first
    # A booting node is not reachable yet, and the runbook says to repeat the command.
    until(lambda: finish(scene.shell(undo.text)).status == undo.status, 120, every=5)

    until(is_healthy, 300, every=5)
    scene.follow("drill-refused-or-invalid")


@pytest.mark.parametrize("page", ["backup-is-late", "jobs-not-running", "no-second-copy", "not-verified", "vault-down"])
def test_an_alert_is_answered(scene: Scene, page: str) -> None:
    assert "main-db" in follow(scene, page)[-1]


def test_a_drill_was_not_kept(scene: Scene) -> None:
    (scene.directory / "chaos").mkdir(exist_ok=True)
    (scene.directory / "chaos/unbearable.yaml").write_text(SCENARIO, encoding="utf-8")
    exceeded, _, repeat, undo = PAGES["drill-failed"].blocks
    status = finish(scene.shell("drkit drill run unbearable")).status
    assert status in {exceeded.status, INVALID}
    assert finish(scene.shell(exceeded.text)).status == status
    assert finish(scene.shell(repeat.text)).status in {0, exceeded.status, INVALID}
    assert finish(scene.shell(undo.text)).status == undo.status


def test_a_node_is_given_up_and_joins_again(scene: Scene) -> None:
    follow(scene, "control-plane")
    assert ssh(scene.lab, "agent-2", "systemctl restart k3s-agent").status == 0
    until(lambda: "agent-2" in scene.kubectl("get", "nodes", "--output", "name"), 180, every=1)


def test_every_page_is_followed() -> None:
    files = (Path(__file__), Path(__file__).parents[1] / "security/test_shrinkage.py")
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    assert {page for page in PAGES if f'"{page}"' not in source} == set()
