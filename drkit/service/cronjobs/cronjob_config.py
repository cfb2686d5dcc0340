"""The ``drkit.yaml`` of a job's pods, and the secrets that it refers to.

A pod gets only the settings that its job needs. Secrets are mounted from a Secret that the user creates. Neither their
values nor their local paths are rendered.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from drkit.common.config.model import Config
from drkit.common.config.sections import CLUSTER, DATABASES, CnpgDatabase, Database, SshConfig, VaultSsh
from drkit.service.cronjobs.cronjob_plan import (
    DATABASE_COMPONENTS,
    DRILLS,
    EVERYTHING,
    PRUNE,
    VAULT_COMPONENTS,
    CronJobSpec,
    used_vaults,
)
from drkit.service.monitor import job_events

SECRETS_DIR: Final = "/etc/drkit/secrets"
CONFIG_DIR: Final = "/etc/drkit/config"
_HOST_KEYS: Final = "host keys in ssh-keyscan format; verify them first"
_LOCK_WAIT: Final = 3600.0
"""Jobs can wait long for a locked vault, since their time limit still applies."""


@dataclass
class SecretKeys:
    """The keys of a job's Secret, with their descriptions."""

    keys: dict[str, str] = field(default_factory=dict)

    def require(self, key: str, description: str) -> str:
        """Register a key and return its path in the pod."""
        self.keys[key] = description
        return f"{SECRETS_DIR}/{key}"


def pod_config(config: Config, job: CronJobSpec) -> tuple[dict[str, Any], Mapping[str, str]]:
    """Return the configuration of a job's pod, and the descriptions of the Secret's keys."""
    secret, databases, suffix = SecretKeys(), job.databases, job.repository_suffix
    # Descriptors name the vault of each source, so a per-job repository must have the same name everywhere.
    vaults = {f"{name}{suffix}": _vault(config, job, name, suffix, secret) for name in used_vaults(config, job)}
    document: dict[str, Any] = {
        "cluster": _cluster(config, job, secret),
        "vaults": vaults,
        "signing_key": {"file": _signing_key(job, secret)},
        "schedule": _schedule(config, job),
    }
    if job.kind == job_events.BACKUP:
        scheduled_vault = DATABASES if job.component in DATABASE_COMPONENTS else CLUSTER
        vaults.setdefault(scheduled_vault, _vault(config, job, scheduled_vault, "", secret))
        vaults[scheduled_vault]["schedule"] = job.times.cron
    document |= _reporting(config, job, secret)
    if config.trusted_keys:
        document["trusted_keys"] = list(config.trusted_keys)
    if databases:
        document["databases"] = [_database(_with_vault_suffix(database, suffix), secret) for database in databases]
    if config.verify.skip_restore:
        document["verify"] = {"skip_restore": list(config.verify.skip_restore)}
    if config.fingerprints != "rows":
        document["fingerprints"] = config.fingerprints
    if job.component not in DATABASE_COMPONENTS | VAULT_COMPONENTS:
        document |= _cluster_sources(config)
    if job.component == DRILLS:
        document |= _drills(config, secret)
    return document, secret.keys


def _cluster_sources(config: Config) -> dict[str, Any]:
    sections: dict[str, Any] = {}
    if config.volumes:
        sections["volumes"] = [volume.model_dump(exclude_defaults=True) for volume in config.volumes]
    if config.skip_volumes:
        sections["skip_volumes"] = list(config.skip_volumes)
    if config.command_sources:
        sections["command_sources"] = [entry.model_dump(exclude_defaults=True) for entry in config.command_sources]
    if config.server_files.extra:
        sections["server_files"] = {"extra": list(config.server_files.extra)}
    return sections


def _signing_key(job: CronJobSpec, secret: SecretKeys) -> str:
    """Return the path of the signing key. The prune job gets only the public key next to that path."""
    if job.component == PRUNE:
        return secret.require("signing.key.pub", "the public key of signing_key").removesuffix(".pub")
    if job.component in DATABASE_COMPONENTS:
        return secret.require("databases-signing.key", "signs databases only: drkit keys delegate --to FILE")
    return secret.require("signing.key", "signing_key: Ed25519 in PEM; created by `drkit backup`")


def _schedule(config: Config, job: CronJobSpec) -> dict[str, Any]:
    """Return a schedule with only this job. Backups are scheduled in their vault instead."""
    section: dict[str, Any] = {"time_zone": job.times.zone, "limit": job.limit}
    if config.notify.urls:
        section["notify"] = None
    for key in ("prune", "verify", "verify_deep", "drills"):
        entry = getattr(config.schedule, key)
        if job.job_name == key.replace("_", "-"):
            section[key] = entry.model_dump(exclude_none=True)
        elif key != "drills":
            section[key] = None  # disable the default schedule
    return section


def _reporting(config: Config, job: CronJobSpec, secret: SecretKeys) -> dict[str, Any]:
    """Return the settings for notifications, dead man's switches and the Pushgateway."""
    sections: dict[str, Any] = {}
    if config.notify.urls or config.notify.ping:
        sections["notify"] = _notify(config, job, secret)
    if job.kind == job_events.BACKUP and config.shrinkage.ignore:
        sections["shrinkage"] = config.shrinkage.model_dump()
    if config.metrics.push is not None:
        part = {"name": job.directory, "vaults": list(_reported_vaults(config, job))}
        sections["metrics"] = {"push": config.metrics.push, "part": part}
    return sections


def _reported_vaults(config: Config, job: CronJobSpec) -> Iterator[str]:
    """Yield the vaults whose metrics this job publishes: those that it backs up on their schedule."""
    if job.kind != job_events.BACKUP:
        return
    for name in used_vaults(config, job):
        if job.component in DATABASE_COMPONENTS or name != DATABASES or config.vaults[name].schedule is None:
            yield f"{name}{job.repository_suffix}"


def _notify(config: Config, job: CronJobSpec, secret: SecretKeys) -> dict[str, Any]:
    notify = config.notify
    section: dict[str, Any] = notify.model_dump(mode="json", exclude_defaults=True, exclude={"urls", "ping"})
    if notify.urls:
        numbers = range(len(notify.urls))
        section["urls"] = [
            {"file": secret.require(f"notify-url-{number}", f"notify.urls.{number}: a service URL")}
            for number in numbers
        ]
    # In a pod, the job "everything" takes the place of backup/cluster.
    names = (f"{job_events.BACKUP}/{CLUSTER}",) if job.component == EVERYTHING else ()
    ping_name = next((name for name in (*names, job.job_name, job.kind) if name in notify.ping), None)
    if ping_name is not None:
        description = f"notify.ping.{ping_name}: a dead man's switch for this job only; sharing it would hide failures"
        section["ping"] = {job.job_name: {"file": secret.require(f"notify-ping-{_escape_key(ping_name)}", description)}}
    return section


def _cluster(config: Config, job: CronJobSpec, secret: SecretKeys) -> dict[str, Any]:
    cluster = config.cluster
    section: dict[str, Any] = {"name": cluster.name}
    if job.uses_api:
        section["kubeconfig"] = "in-cluster"
    if job.component not in DATABASE_COMPONENTS | VAULT_COMPONENTS and cluster.vaults != [CLUSTER]:
        section["vaults"] = list(cluster.vaults)
    if job.component in VAULT_COMPONENTS and not {CLUSTER, DATABASES}.issuperset(config.vaults):
        section["vaults"] = list(config.vaults)  # validation rejects unused vaults
    if job.component in DATABASE_COMPONENTS | VAULT_COMPONENTS:
        return section
    section["ssh"] = _ssh("servers", cluster.ssh, secret, "the servers") | _present_fields(cluster.ssh, "user", "port")
    if cluster.servers:
        section["servers"] = [_present_fields(server, "name", "address") for server in cluster.servers]
    if cluster.token is not None:
        section["token"] = {"file": secret.require("hcloud-token", "cluster.token: read-only, never that of a target")}
    return section


def _vault(config: Config, job: CronJobSpec, name: str, suffix: str, secret: SecretKeys) -> dict[str, Any]:
    vault, parent = config.vaults[name], config.derived_vaults.get(name, name)  # the parent has the credentials
    passphrase = secret.require(f"{parent}-passphrase", f"vaults.{parent}.passphrase")
    section: dict[str, Any] = {
        "url": vault.url + suffix,
        "passphrase": {"file": passphrase},
        "ssh": _vault_ssh(parent, vault.ssh, secret, prunes=job.component == PRUNE),
        "keep": vault.keep.model_dump(exclude_defaults=True) or vault.keep.model_dump(include={"daily", "weekly"}),
        "compression": vault.compression,
        "lock_wait": max(vault.lock_wait, _LOCK_WAIT),
    }
    if vault.key_file is not None and f"{name}{suffix}" == parent:  # per-job repositories store their own keys
        section["key_file"] = secret.require(f"{parent}-borg-key", f"vaults.{parent}.key_file: Borg's key")
    if job.component == PRUNE and vault.storage_box.prune_token is not None:
        token = secret.require(
            f"{parent}-prune-token", f"vaults.{parent}.storage_box.prune_token: it can delete the Storage Box"
        )
        section["storage_box"] = {"prune_token": {"file": token}}
    return (
        section
        | vault.model_dump(include={"read_every"}, exclude_defaults=True)
        | _present_fields(vault, "remote_path")
    )


def _vault_ssh(vault: str, ssh: VaultSsh, secret: SecretKeys, *, prunes: bool) -> dict[str, Any]:
    """Return a vault's SSH settings. Only the prune job gets the key that can delete."""
    if not prunes or ssh.prune_key is None:
        return _ssh(vault, ssh, secret, "the Storage Box")
    key = secret.require(f"{vault}-prune-key", "the private key with delete access to the Storage Box")
    return {"key": key, "prune_key": key, "known_hosts": secret.require(f"{vault}-known-hosts", _HOST_KEYS)}


def _ssh(prefix: str, ssh: SshConfig | VaultSsh, secret: SecretKeys, destination: str) -> dict[str, Any]:
    """Return explicit key and known_hosts files, since a pod has no ``~/.ssh``."""
    key = secret.require(f"{prefix}-ssh-key", f"the private key for {destination}")
    hosts = secret.require(f"{prefix}-known-hosts", _HOST_KEYS)
    return {"key": key, "known_hosts": hosts} | _present_fields(ssh, "jump")


def _with_vault_suffix(database: Database, suffix: str) -> Database:
    return database.model_copy(update={"vaults": [f"{name}{suffix}" for name in database.vaults]})


def _database(database: Database, secret: SecretKeys) -> dict[str, Any]:
    if isinstance(database, CnpgDatabase):
        return database.model_dump(exclude_defaults=True)
    entry: dict[str, Any] = {
        "name": database.name,
        "dsn": {"file": secret.require(f"dsn-{_escape_key(database.name)}", f"databases: the dsn of {database.name}")},
    }
    return entry if database.vaults == [DATABASES] else {**entry, "vaults": list(database.vaults)}


def _escape_key(name: str) -> str:
    """Escape a name for use in a Secret's key."""
    return "".join(char if (char.isascii() and char.isalnum()) or char in "-." else f"_{ord(char):x}_" for char in name)


def _drills(config: Config, secret: SecretKeys) -> dict[str, Any]:
    drills = config.drills.model_dump(mode="json", exclude_unset=True, exclude={"token", "hours"})
    if config.drills.hours is not None:
        drills["hours"] = str(config.drills.hours)
    if config.drills.token is not None:
        drills["token"] = {"file": secret.require("drills-token", "drills.token: a read-write token")}
    return {"drills": drills, "health": [{"url": check.url} for check in config.health]}


def _present_fields(model: Any, *names: str) -> dict[str, Any]:
    return {name: value for name in names if (value := getattr(model, name)) is not None}
