"""What a backup records of a host, and what a rebuild plans and does with that."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from drkit.common.errors import ConfigurationError, DrkitError, PreflightFailed, RestoreFailed, SourceFailed
from drkit.config.sections import SshConfig
from drkit.restore.rebuild import host_steps
from drkit.restore.rebuild.host_steps import SETUP_LOG, CreateDisk, CreateMountPoint, RunHostSetup, SetUpHost
from drkit.restore.rebuild.node_replacement import OldNode
from drkit.restore.rebuild.node_setups import NodeSetups
from drkit.sources.k3s.host.record import inspect_host
from drkit.steps.base import RestorePlan
from drkit.steps.plan_findings import PlanCode, with_code
from drkit.target.machines import NewNode
from tests.support.builders import NOON, source
from tests.support.k3s import hosts
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.restore.planning import REFERENCE, make_backup, reference_sources, resolve_restore
from tests.support.restore.step_runner import ETCD, MACHINE, StepRunner, make_config, make_plan

K3S = {"/etc/rancher/k3s/config.yaml": "node-name: k3s-w1\n"}
CEPH = "rook-ceph.rbd.csi.ceph.com"
SPARE = {"provider": "ssh", "load_balancer": None}

Planner = Callable[..., RestorePlan]


def back_up(directory: Path, files: hosts.Files, **topology: Any) -> Planner:
    """Back up a node as k3s-w1 of the reference cluster. Return a function that plans with a target's settings."""
    node = DirectoryNode(directory / "k3s-w1", K3S | files)
    _, details = node.back_up()

    backup = make_backup([*reference_sources(), source("server-files/k3s-w1", details=details)])
    facts = {"k3s-w1": {"host": inspect_host(node, SshConfig())}}
    backup = replace(backup, topology={**backup.topology, "hosts": facts, **topology})
    assert hosts.USER_DATA_SECRET not in json.dumps([details, facts])

    return lambda **target: resolve_restore(backup, target=REFERENCE | target)


@pytest.mark.parametrize(
    ("files", "features"),
    [
        ({}, []),
        (hosts.hetzner_k3s(), [("kernel settings",)]),
        (hosts.kube_hetzner(), [("SELinux policy", "reboot settings", "iSCSI", "NFS client")]),
        (hosts.nfs_server(), [("NFS client", "NFS server")]),
        (hosts.ceph_disk(), []),
    ],
)
def test_common_hosts_need_no_manual_step(tmp_path: Path, files: hosts.Files, features: list[tuple[str, ...]]) -> None:
    plan = back_up(tmp_path, files)()

    assert [step.features for step in plan.steps_of(SetUpHost)] == features
    assert not plan.steps_of(CreateDisk)
    assert not with_code(plan.findings, PlanCode.MANUAL, PlanCode.REFUSAL)


def test_extra_disk_is_there_before_k3s(tmp_path: Path) -> None:
    plan = back_up(tmp_path, hosts.extra_disks("/var/longhorn"))

    (disk,) = plan().steps_of(CreateDisk)
    assert (disk.path, disk.gibibytes) == ("/var/longhorn", 100)
    assert next(step for step in plan().steps if step.id == "k3s k3s-w1").needs == (disk.id,)

    assert [step.path for step in plan(**SPARE).steps_of(CreateMountPoint)] == ["/var/longhorn"]
    assert not plan(host_handled=["/var/longhorn"]).steps_of(CreateDisk)


def test_network_mount_and_unknown_host_are_manual_steps(tmp_path: Path) -> None:
    fstab = f"//nas/media /mnt/my\\040media cifs password={hosts.USER_DATA_SECRET} 0 0\n"
    plan = back_up(tmp_path, {"/etc/fstab": fstab}, missing={"k3s-w2": "ss: not found"})

    mount, unknown = plan().manual_steps
    assert mount.message == "set up the network mount /mnt/my media as on k3s-w1"
    assert "could not inspect" in unknown.message
    assert not plan(host_handled=["/mnt/my media", "k3s-w2"]).manual_steps


@pytest.mark.parametrize(("enabled", "steps"), [("yes", ["set up the firewall ufw as on k3s-w1"]), ("no", [])])
def test_firewall_of_the_node_is_a_manual_step(tmp_path: Path, enabled: str, steps: list[str]) -> None:
    plan = back_up(tmp_path, {"/etc/ufw/ufw.conf": f"ENABLED={enabled}\n"})

    assert [step.message for step in plan().manual_steps] == steps


def test_firewall_without_the_ssh_port_is_no_manual_step(tmp_path: Path) -> None:
    server = {"id": 1, "name": "k3s-w1", "public_net": {"ipv4": {"ip": "192.0.2.1"}}}
    rule = {"direction": "in", "protocol": "tcp", "port": "2220", "source_ips": ["0.0.0.0/0"]}
    firewall = {"name": "nodes", "rules": [rule], "applied_to": [{"type": "server", "server": {"id": 1}}]}
    plan = partial(back_up(tmp_path, {}, hetzner={"servers": [server], "firewalls": [firewall]}), dns=[])

    assert not plan().manual_steps
    assert "ssh-firewall" in {step.id for step in plan().steps}


def test_class_on_raw_disks_is_refused_with_an_offer(tmp_path: Path) -> None:
    drivers = {"ceph": CEPH, "ceph-fast": CEPH, "hcloud": "csi.hetzner.cloud", "longhorn": "driver.longhorn.io"}
    classes = {name: {"provisioner": driver} for name, driver in drivers.items()}
    volumes = [
        {"name": name, "claim": f"shop/{name}", "driver": drivers[name], "storage_class": name}
        for name in ("ceph", "longhorn")
    ]
    plan = back_up(tmp_path, hosts.ceph_disk(), volumes=volumes, storage_classes=classes)

    (at_hetzner,) = with_code(plan().findings, PlanCode.REFUSAL)
    (elsewhere,) = with_code(plan(**SPARE).findings, PlanCode.REFUSAL)
    assert at_hetzner.hint.startswith("to use hcloud (or longhorn) instead")
    assert elsewhere.hint.startswith("to use longhorn instead")

    assert not with_code(plan(storage_classes={"ceph": "longhorn"}).findings, PlanCode.REFUSAL)
    with pytest.raises(ConfigurationError, match="ceph-fast is no class of the backup that works"):
        plan(storage_classes={"ceph": "ceph-fast"})


def test_malformed_answer_costs_only_that_node(tmp_path: Path) -> None:
    node = DirectoryNode(tmp_path / "node", {f"{hosts.BIN}/lsblk": "#!/bin/sh\necho '[]'\n"})

    with pytest.raises(SourceFailed, match="cannot parse"):
        inspect_host(node, SshConfig())


def runner_on(node: DirectoryNode, *sources: Any, setup: str = "", **request: Any) -> StepRunner:
    file = node.root.with_name("setup")
    file.write_text(setup)
    config = make_config(targets={"new": {"host_setup": {"file": file}} if setup else {}})

    runner = StepRunner(make_plan(mode=ETCD, **request), sources, config=config)
    runner.add_machine(MACHINE, NewNode("s1", "server", ("10.0.0.9",)), node)
    return runner


def test_script_runs_and_its_output_stays_on_the_node(tmp_path: Path) -> None:
    node = DirectoryNode(tmp_path / "new", {"/etc/drkit/restore.json": "", "/var/log/other": ""})
    script = "#!/bin/sh\necho $DRKIT_NODE $DRKIT_ROLE $DRKIT_REHEARSAL hunter2 >&2\n"

    with pytest.raises(RestoreFailed, match="exited with status 7") as failure:
        runner_on(node, setup=f"{script}exit 7").run(RunHostSetup(machine=MACHINE))
    runner_on(node, setup=script, expires=NOON).run(RunHostSetup(machine=MACHINE))

    assert "hunter2" not in failure.value.message
    assert node.path(SETUP_LOG).read_text() == "s1 server false hunter2\ns1 server true hunter2\n"
    assert node.path(SETUP_LOG).stat().st_mode & 0o077 == 0
    assert not node.path("/etc/drkit/host-setup").exists()


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        ("#!/bin/sh\ncurl -sfL https://get.k3s.io | sh -\n", "installs or starts k3s"),
        ("#!/bin/sh\n/opt/join\n", "unchanged user data of old"),
        ("#cloud-config\npackages: [redis]\n", "only a new Hetzner server"),
        ("apt install redis\n", "expected a first line"),
    ],
)
def test_unsafe_setup_is_refused(tmp_path: Path, setup: str, reason: str) -> None:
    node = DirectoryNode(tmp_path / "old", K3S | {hosts.USER_DATA: "#!/bin/sh\n/opt/join\n"})
    _, details = node.back_up()
    runner = runner_on(node, source("server-files/old", details=details), setup=setup)

    with pytest.raises(DrkitError, match=reason):
        RunHostSetup.preflight(runner.context)


def test_rehearsal_gets_no_iscsi_name_and_survives_a_missing_package(tmp_path: Path) -> None:
    old_files, _ = DirectoryNode(tmp_path / "old", K3S | hosts.ubuntu() | hosts.iscsi_client()).back_up()
    programs = {f"{hosts.BIN}/{name}": "#!/bin/sh\nexit 100\n" for name in ("iscsiadm", "apt-get")}
    node = DirectoryNode(tmp_path / "new", programs)
    runner = runner_on(node, expires=NOON)
    runner.share(NodeSetups, old_nodes=lambda: {"s1": OldNode("s1", files=old_files)}, host_addresses=dict)

    runner.run(SetUpHost(machine=MACHINE, model="s1", features=("NFS server", "iSCSI")))

    assert [what for what, _, _ in runner.unrestored] == ["NFS server on s1"]
    assert [file.name for file in node.path("/etc/iscsi").iterdir()] == ["iscsid.conf"]


def test_spare_without_room_for_a_disk_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = DirectoryNode(tmp_path / "spare", {})
    monkeypatch.setattr(host_steps, "connect_existing_machine", lambda *_: node)
    volume = source("volumes/shop/data", details={"node": "s1", "path": "/srv/big/data", "bytes": 2**60})
    context = runner_on(node, volume).context

    CreateMountPoint(machine=MACHINE, path="/srv/other").require_room(context)
    with pytest.raises(PreflightFailed, match=r"s1:/srv/big has .* free"):
        CreateMountPoint(machine=MACHINE, path="/srv/big").require_room(context)
