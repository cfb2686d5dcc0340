"""How each pod reads the values and the Secrets."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from drkit.backup.recovery_key.check import check_recovery
from drkit.backup.recovery_key.fetch import FetchRequest, fetch_configuration
from drkit.backup.recovery_key.key import record_file, require_record
from drkit.backup.recovery_key.publish import Effort, publish
from drkit.backup.recovery_key.risk_record import accepted_risks
from drkit.common.errors import ConfigurationError, PreflightFailed
from drkit.common.progress import PlainReporter
from drkit.config import secrets
from drkit.config.in_pod import COMPONENTS_WITH_WRITE_TOKENS, KEYS_DIRECTORY, SETUP_KEY
from drkit.config.loader import load_config, update_config
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret, Server
from drkit.service.schedule.jobs import configured_jobs
from drkit.vault.points import signing
from drkit.vault.site import open_site
from tests.support.builders import NOON
from tests.support.chart import COMPONENTS, EVERY_OPTION, HOST_KEY, REQUIRED, Installation, as_component, render, vault

pytestmark = pytest.mark.slow


@pytest.fixture
def installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    return Installation(tmp_path, monkeypatch)


def load_as(component: str, file: Path) -> Config:
    with as_component(component):
        return load_config(file)


def read_keys(config: Config) -> dict[str, str]:
    """Return the content of each secret and key file, by its setting."""
    return {
        reference.name: secrets.fetch(value if isinstance(value, Secret) else Secret(file=value), reference.name)
        for reference in find_secret_references(config)
        for value in [reference.value]
    }


def test_each_pod_has_the_keys_and_the_job_of_the_users_configuration(installation: Installation) -> None:
    entries = installation.collect()
    original = installation.config
    own_keys = read_keys(original)
    own_keys["dns.0.token"] = own_keys["dns.0.read_token"]
    for component in COMPONENTS:
        config = load_as(component, installation.mount(component, entries))
        assert config.is_in_pod
        assert signing.load_verifier(config).keys == {installation.signer.public}
        keys = read_keys(config)
        assert all(HOST_KEY in keys.pop(name) for name in list(keys) if name.endswith("known_hosts")), component
        assert keys.items() <= own_keys.items(), component
        assert {"signing_key", "vaults.cluster.ssh.prune_key"} <= keys.keys()
        assert ("drills.token" in keys) is (component in COMPONENTS_WITH_WRITE_TOKENS)

        def describe_job(settings: Config, name: str = component) -> list[Any]:
            return [job for job in configured_jobs(settings, Path()) if job.name.replace("/", "-") == name]

        assert describe_job(config) == describe_job(original)
        assert config.retention == original.retention
        assert config.all_patches == original.all_patches
        assert config.staging != original.staging


def test_pods_do_not_harden_again_after_a_revert(installation: Installation) -> None:
    """The Secrets are new, and the chart still has the old values."""
    assert load_as("service", installation.mount("service", installation.collect())).failover

    update_config(installation.file, {("failover",): None})
    config = load_as("service", installation.mount("service", installation.collect()))
    assert config.failover is None
    assert list(config.all_patches) == config.patches


def test_pods_reach_the_nodes_at_their_internal_addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ssh = {**REQUIRED["cluster"]["ssh"], "jump": "root@bastion.example"}
    installation = Installation(tmp_path, monkeypatch, {**REQUIRED, "cluster": {**REQUIRED["cluster"], "ssh": ssh}})
    cluster = load_as("backup", installation.mount("backup", installation.collect())).cluster
    assert (cluster.servers, cluster.ssh.user, cluster.ssh.jump) == (
        [Server(name="server", address="10.0.0.2")],
        "root",
        None,
    )
    assert cluster.ssh.known_hosts
    assert cluster.ssh.known_hosts.read_text() == f"10.0.0.2 {HOST_KEY}\n10.0.0.3 {HOST_KEY}\n"


def test_secrets_from_variables_and_commands_become_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PASSPHRASE", "from a variable")
    vaults = {
        "cluster": vault("cluster", passphrase={"env": "PASSPHRASE"}),
        "databases": vault("databases", passphrase={"command": ["echo", "from a command"]}),
    }
    installation = Installation(tmp_path, monkeypatch, {**REQUIRED, "vaults": vaults})
    config = load_as("verify", installation.mount("verify", installation.collect()))
    files = [settings.passphrase.file for settings in config.vaults.values()]
    assert [file and file.read_text() for file in files] == ["from a variable\n", "from a command\n"]


@pytest.mark.parametrize(("values_of", "watchdog"), [("", "adopted"), ("restore-1", "edited")])
def test_adoption_overrides_only_values_from_before_the_restore(
    installation: Installation, values_of: str, watchdog: str
) -> None:
    update_config(installation.file, {("cluster", "restored_by"): "restore-1", ("drills", "watchdog"): "adopted"})
    values = {**EVERY_OPTION, "drills": {**EVERY_OPTION["drills"], "watchdog": "edited"}}
    values["cluster"] = {**EVERY_OPTION["cluster"], "restored_by": values_of}
    config = load_as("drills", installation.mount("drills", installation.collect("restore-1"), render(values)))
    assert (config.cluster.restored_by, config.drills.watchdog) == ("restore-1", watchdog)
    assert config.cluster.servers == [Server(name="server", address="10.0.0.2")]


def test_unreadable_setup_names_the_remedy(machine: Installation) -> None:
    file = machine.mount("verify", machine.collect())
    (file.parent / KEYS_DIRECTORY / SETUP_KEY).write_text("{}")
    with pytest.raises(ConfigurationError, match=SETUP_KEY) as caught:
        load_as("verify", file)
    assert "helm upgrade" in caught.value.hint


def test_pods_get_the_next_passphrase_of_a_rotation(machine: Installation) -> None:
    (machine.directory / "cluster.passphrase.next").write_text("the next one")
    entries = machine.collect()

    passphrase = load_as("verify", machine.mount("verify", entries)).vaults["cluster"].passphrase
    assert secrets.fetch_beside(passphrase, secrets.NEXT_SUFFIX) == "the next one"


def test_no_secret_is_collected_without_a_recovery_key(machine: Installation) -> None:
    record_file(machine.file).unlink()
    with pytest.raises(PreflightFailed, match="needs a recovery key"):
        machine.collect()


def test_pods_check_the_sealed_configuration_and_add_to_it(
    machine: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    pod = machine.mount("service", machine.collect())
    key = machine.use_local_vaults(pod)
    publish(open_site(machine.file), require_record(machine.file), Effort.TAKE_OVER)
    sealed_by_the_user = fetch_configuration(FetchRequest(key=key), PlainReporter())

    def findings() -> list[tuple[str, str]]:
        return [(finding.severity, finding.message) for finding in check_recovery(open_site(pod)).findings]

    monkeypatch.setenv("XDG_STATE_HOME", str(machine.directory / "claim"))
    with as_component("service"):
        assert findings() == []

        pod.write_text(json.dumps(json.loads(pod.read_text()) | {"fingerprints": "content"}))
        assert findings() == [("note", "the chart's values differ from the published drkit.yaml")]

        pod.write_text(json.dumps(json.loads(pod.read_text()) | {"targets": EVERY_OPTION["targets"]}))
        (pod.parent / KEYS_DIRECTORY / "vaults.cluster.passphrase").write_text("edited")
        assert findings() == [
            ("error", "the recovery key would not get the current targets, vaults.cluster.passphrase")
        ]

        accepted_risks("shop").write({"one-account": NOON})
        publish(open_site(pod), require_record(pod), Effort.IF_CHANGED)

    opened = fetch_configuration(FetchRequest(key=key), PlainReporter())
    assert opened.files == sealed_by_the_user.files
    assert opened.sealed.accepted_risks == {"one-account": NOON}
