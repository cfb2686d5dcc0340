"""Provisioning with existing hosts. The host is this machine, which the tests do not modify."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.common.clock import SystemClock
from drkit.common.config.loader import load_config
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.restore import provision
from drkit.restore.context import RestoreContext
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import MANIFESTS, MachineSpec, RebuildSpec
from drkit.restore.provision import Infrastructure, ProvisionSteps, load_infrastructure
from drkit.sources.k3s.restore.server_access import TargetMachines
from drkit.steps import restore_journal as journal
from drkit.steps.executor import StepCall
from drkit.steps.step_graph import RestorePlan
from tests.contract.restore.test_traffic_cutover import with_options
from tests.support.hetzner.old_cluster import RecordingReporter

CONFIG = """
cluster: {servers: [{name: old, address: 127.0.0.1}, {name: older, address: ADDRESS}]}
vaults: {databases: {url: vault, passphrase: {env: PASSPHRASE}}}
targets: {hosts: {servers: [{name: s1, address: ADDRESS}], ssh: {user: nobody, known_hosts: known_hosts}}}
"""


@pytest.fixture
def infrastructure(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Infrastructure]:
    """Yield a single-host target at the parametrized address, by default this machine."""
    address = getattr(request, "param", "127.0.0.1")
    (tmp_path / "drkit.yaml").write_text(CONFIG.replace("ADDRESS", address))
    (tmp_path / "known_hosts").touch()
    config = load_config(tmp_path / "drkit.yaml")
    spec = RebuildSpec(target="hosts", mode=MANIFESTS, servers=(MachineSpec("s1"),), version="v1.34.4+k3s1")
    plan = RestorePlan("hosts", cluster_plan.build_cluster_steps(spec), (), mode=MANIFESTS)
    context = RestoreContext(plan, config, {}, {}, {}, clock=SystemClock(), reporter=RecordingReporter())
    with TargetMachines(plan, config) as machines:
        yield load_infrastructure(context, machines, "restore-1")


def server_call(infrastructure: Infrastructure, result: dict[str, Any]) -> StepCall:
    """Return a call of the step ``server s1``, with its previous result if there is one."""
    clock = SystemClock()
    restore_journal = journal.create_journal("hosts", "restore-1", infrastructure.context.plan.as_json())
    attempt = journal.Attempt(restore_journal, clock, 1, clock.now(), clock.monotonic())
    step = next(step for step in infrastructure.context.plan.steps if step.id == "server s1")
    return StepCall(
        step, attempt, is_retry=False, results={step.id: result} if result else {}, task=RecordingReporter()
    )


def test_host_keeps_its_name_and_its_address_is_detected(infrastructure: Infrastructure) -> None:
    work = ProvisionSteps(infrastructure)
    # The new host is the old machine after a reinstall.
    work.preflight("restore-1")
    result = work.server(server_call(infrastructure, {}))
    call = server_call(infrastructure, result)
    machine = infrastructure.machines.machine("s1", call)
    assert (machine.name, machine.role, machine.join) == ("s1", "server", "")
    assert machine.internal
    listed = infrastructure.machines.node("s1", call).run(
        ["ip", "-brief", "address", "show", machine.interface], deadline=20
    )
    assert f" {machine.internal[0]}/".encode() in listed.stdout
    assert work.server(call) == result


@pytest.mark.parametrize("infrastructure", ["192.0.2.1.invalid"], indirect=True)
def test_unreachable_host_fails_preflight(infrastructure: Infrastructure) -> None:
    with pytest.raises(PreflightFailed, match=r"(?s)s1.*nothing was changed"):
        ProvisionSteps(with_options(infrastructure, old_is_dead=True)).preflight("restore-1")


@pytest.mark.parametrize("infrastructure", ["192.0.2.1.invalid"], indirect=True)
def test_login_timeout_is_reported_with_a_hint(infrastructure: Infrastructure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provision, "BOOT_SECONDS", 0.1)
    with pytest.raises(RestoreFailed, match="s1 exists, but SSH login did not succeed") as failed:
        ProvisionSteps(infrastructure).server(server_call(infrastructure, {}))
    assert "--resume" in failed.value.hint
    assert not failed.value.transient


@pytest.mark.parametrize(
    ("version", "compatible"), [("v1.33.9+k3s1", False), ("v1.36.0+k3s1", False), ("v1.35.1", True)]
)
def test_incompatible_k3s_version_fails_preflight(
    infrastructure: Infrastructure, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, compatible: bool
) -> None:
    (tmp_path / "k3s").write_text(f'#!/bin/sh\necho "k3s version {version} (0a1b2c3d)"\n')
    (tmp_path / "k3s").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    if compatible:
        ProvisionSteps(with_options(infrastructure, old_is_dead=True)).preflight("restore-1")
        return
    with pytest.raises(PreflightFailed, match=re.escape(f"s1 has k3s {version}, but the backup is from v1.34.4")):
        ProvisionSteps(with_options(infrastructure, old_is_dead=True)).preflight("restore-1")


@pytest.mark.parametrize("infrastructure", ["127.0.0.2"], indirect=True)
def test_live_cluster_fails_preflight_unless_old_is_dead(infrastructure: Infrastructure) -> None:
    with pytest.raises(PreflightFailed, match=r"old at 127\.0\.0\.1:6443") as refused:
        ProvisionSteps(infrastructure).preflight("restore-1")
    assert "--old-is-dead" in refused.value.hint
    ProvisionSteps(with_options(infrastructure, old_is_dead=True)).preflight("restore-1")
