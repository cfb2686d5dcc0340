"""Provisioning with existing hosts. The host is this machine, which the tests do not modify."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.config.loader import load_config
from drkit.restore.rebuild import provision
from drkit.target.machines import TargetMachines
from tests.support.restore.planning import machine_plan
from tests.support.restore.step_runner import StepRunner

CONFIG = """
cluster: {servers: [{name: old, address: 127.0.0.1}, {name: older, address: ADDRESS}]}
vaults: {databases: {url: vault, passphrase: {env: PASSPHRASE}}}
targets: {hosts: {servers: [{name: s1, address: ADDRESS}], ssh: {user: nobody, known_hosts: known_hosts}}}
"""


@pytest.fixture
def runner(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[StepRunner]:
    """Yield a single-host target at the parametrized address, by default this machine."""
    address = getattr(request, "param", "127.0.0.1")
    (tmp_path / "drkit.yaml").write_text(CONFIG.replace("ADDRESS", address))
    (tmp_path / "known_hosts").touch()
    config = load_config(tmp_path / "drkit.yaml")
    runner = StepRunner(machine_plan(config, "hosts"), config=config)
    with runner.context.stack:
        yield runner


def test_host_keeps_its_name_and_its_address_is_detected(runner: StepRunner) -> None:
    # The new host is the old machine after a reinstall.
    runner.preflight()
    result = runner.run("server")
    machine = runner.context.shared(TargetMachines).machine("s1")
    assert (machine.name, machine.role, machine.join) == ("s1", "server", "")
    assert machine.internal
    listed = (
        runner.context.shared(TargetMachines)
        .node("s1")
        .run(["ip", "-brief", "address", "show", machine.interface], deadline=20)
    )
    assert f" {machine.internal[0]}/".encode() in listed.stdout
    assert runner.run("server") == result


@pytest.mark.parametrize("runner", ["192.0.2.1.invalid"], indirect=True)
def test_unreachable_host_fails_preflight(runner: StepRunner) -> None:
    with pytest.raises(PreflightFailed, match=r"(?s)s1.*nothing was changed"):
        runner.with_options(old_is_dead=True).preflight()


@pytest.mark.parametrize("runner", ["192.0.2.1.invalid"], indirect=True)
def test_login_timeout_is_reported_with_a_hint(runner: StepRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provision, "BOOT_SECONDS", 0.1)
    with pytest.raises(RestoreFailed, match="s1 exists, but SSH login did not succeed") as failed:
        runner.run("server")
    assert "console" in failed.value.hint
    assert not failed.value.transient


@pytest.mark.parametrize(
    ("version", "compatible"), [("v1.33.9+k3s1", False), ("v1.36.0+k3s1", False), ("v1.35.1", True)]
)
def test_incompatible_k3s_version_fails_preflight(
    runner: StepRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, compatible: bool
) -> None:
    (tmp_path / "k3s").write_text(f'#!/bin/sh\necho "k3s version {version} (0a1b2c3d)"\n')
    (tmp_path / "k3s").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    if compatible:
        runner.with_options(old_is_dead=True).preflight()
        return
    with pytest.raises(PreflightFailed, match=re.escape(f"s1 has k3s {version}, but the backup is from v1.34.4")):
        runner.with_options(old_is_dead=True).preflight()


@pytest.mark.parametrize("runner", ["127.0.0.2"], indirect=True)
def test_live_cluster_fails_preflight_unless_old_is_dead(runner: StepRunner) -> None:
    with pytest.raises(PreflightFailed, match=r"old at 127\.0\.0\.1:6443") as refused:
        runner.preflight()
    assert "--old-is-dead" in refused.value.hint
    runner.with_options(old_is_dead=True).preflight()
