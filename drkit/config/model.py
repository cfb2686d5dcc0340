"""The root model of ``drkit.yaml``, the rules that span several sections, and the JSON schema.

A *source* is one thing that is backed up, a *vault* is a Borg repository, and a *target* is what a restore fills.
Sources form two *groups*, ``cluster`` and ``databases``. The vault with the name of a group is the default for its
sources. A source may name other vaults, and is then stored in each of them.

The docstrings of models and fields are shown to users, in the JSON schema and in the reference.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, Self, get_args

from pydantic import BaseModel, Field, PrivateAttr, field_validator, model_validator

from drkit.common import formats
from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig, VerifyConfig
from drkit.config.copy_section import CopyConfig
from drkit.config.dns_section import DnsAccount
from drkit.config.failover_section import FailoverConfig
from drkit.config.health_section import HealthUrl
from drkit.config.image_section import ImagesConfig
from drkit.config.job_sections import ScheduleConfig
from drkit.config.kubernetes_section import STATE_CLAIM, KubernetesConfig
from drkit.config.patch_section import PATCH_TAGS, Patch, Patches, merge_patches
from drkit.config.rehearsal_section import RehearsalConfig
from drkit.config.sections import (
    CLUSTER,
    DATABASES,
    IN_CLUSTER,
    LIVE_TARGET,
    LOCAL_WATCHDOG,
    NEW_CLUSTER,
    WAL,
    ClusterConfig,
    Database,
    DrillsConfig,
    DsnDatabase,
    LiveTarget,
    Model,
    NotifyConfig,
    PodDatabase,
    PostgresqlConfig,
    RetentionPolicy,
    Secret,
    Server,
    ServerFilesConfig,
    ShrinkageSettings,
    Target,
    VaultConfig,
    VaultName,
)
from drkit.config.time_formats import Seconds
from drkit.config.volume_section import VolumeSelector

UNION_TAGS = frozenset({"cnpg-database", "pod-database", "dsn-database"}) | PATCH_TAGS
"""Parts of pydantic's error locations that are not keys in the file."""
_COLLECTIONS = ("copies", "databases", "volumes", "patches", "health", "dns", "targets")
"""The sections that may be null in the file, which means that they are empty."""
_BYTES_PER_STALL_TIMEOUT = 100e6


class Config(Model):
    """The contents of ``drkit.yaml``."""

    format: int = formats.SETTINGS.version
    """The version of this file's format. A later drkit updates the file, and an earlier one refuses it."""
    cluster: ClusterConfig = ClusterConfig()
    vaults: dict[VaultName, VaultConfig] = Field(min_length=1)
    """Borg repositories by name. ``cluster`` and ``databases`` are the defaults."""
    copies: dict[VaultName, CopyConfig] = {}
    """S3 buckets by name, ideally at another provider, that get locked copies of the newest backups."""
    signing_key: Secret = Secret(file=Path("signing.key"))
    """The key that signs backups. The first backup creates the file."""
    trusted_keys: list[Annotated[str, Field(pattern=r"^ed25519:[A-Za-z0-9+/]{43}=$")]] = []
    """Further public keys whose signatures are accepted, such as those from before a rotation."""
    databases: list[Database] = []
    """Databases outside the cluster, and options for PostgreSQL inside it, which is found automatically."""
    volumes: list[VolumeSelector] = []
    """Options for volumes. Every claim, and every ``hostPath`` with data, is backed up without an entry too."""
    skip_volumes: list[str] = []
    """Shell patterns for the volumes (``NAMESPACE/NAME``) that need neither a backup nor a dump."""
    command_sources: list[CommandSourceConfig] = []
    """Options for the dumps of MariaDB, MySQL, MongoDB and Redis, which are found automatically, and for others."""
    images: ImagesConfig = ImagesConfig()
    server_files: ServerFilesConfig = ServerFilesConfig()
    fingerprints: Literal["rows", "content"] = "rows"
    """What a restore compares for each table: the row count, or also a checksum of the content."""
    shrinkage: ShrinkageSettings = ShrinkageSettings()
    stall_timeout: Annotated[Seconds, Field(gt=0)] = 900.0
    """How long one source may make no progress before it fails. A load gets this time again for each 100 MB."""
    staging: Path | None = None
    """A directory on a larger disk, for scratch servers and the volumes that are downloaded from a locked copy."""
    postgresql: PostgresqlConfig = PostgresqlConfig()
    verify: VerifyConfig = VerifyConfig()
    patches: Patches = []
    """Changes to objects and charts that ``drkit drill harden`` maintains and a restore reapplies."""
    failover: FailoverConfig | None = None
    health: list[HealthUrl] = []
    """URLs that must respond after a restore and during drills. Default: the sites that drkit finds working."""
    dns: list[DnsAccount] = []
    """Accounts at the DNS providers of the cluster's public names. Zones in the Hetzner project need no entry."""
    drills: DrillsConfig = DrillsConfig()
    rehearsal: RehearsalConfig = RehearsalConfig()
    schedule: ScheduleConfig = ScheduleConfig()
    kubernetes: KubernetesConfig | None = None
    notify: NotifyConfig = NotifyConfig()
    targets: dict[str, Target] = {}
    """Restore targets by name, for ``drkit restore --to NAME``. ``here``, the live cluster, is built in."""
    _derived_vaults: dict[str, str] = PrivateAttr(default_factory=dict)

    @property
    def all_patches(self) -> list[Patch]:
        """The user's patches, followed by those for a fast failover."""
        patches = list(self.patches)
        if self.failover is not None:
            patches += self.failover.patches

        return merge_patches(patches)

    def health_or(self, found_urls: Iterable[str]) -> list[HealthUrl]:
        """Return the configured health URLs or, if there is none, those that drkit has found working."""
        return self.health or [HealthUrl(url=url) for url in found_urls]

    @property
    def is_in_pod(self) -> bool:
        """Whether this process runs inside the cluster."""
        return self.cluster.kubeconfig == IN_CLUSTER

    @property
    def is_remote_control(self) -> bool:
        """Whether the Helm chart runs the jobs and keeps their history, and this process is outside the cluster."""
        return self.kubernetes is not None and not self.is_in_pod

    @property
    def default_data_vaults(self) -> tuple[str, ...]:
        """Where volumes go unless an entry names their vaults."""
        return tuple(self.cluster.vaults[:1])

    @property
    def volume_vaults(self) -> frozenset[str]:
        """The vaults that may store volumes; none without a cluster to find them in."""
        if self.cluster.kubeconfig is None:
            return frozenset()
        return frozenset(self.default_data_vaults).union(*(entry.vaults or () for entry in self.volumes))

    @property
    def derived_vaults(self) -> Mapping[str, str]:
        """The vault that ``with_wal_vault`` has added, if any, and its parent: ``{"wal": "databases"}``."""
        return self._derived_vaults

    @property
    def retention(self) -> Mapping[str, RetentionPolicy]:
        """The retention policy of each vault."""
        return {name: vault.keep for name, vault in self.vaults.items()}

    @property
    def wal_databases(self) -> list[Database]:
        """The entries of ``databases`` whose WAL is archived: those with ``continuous: true``."""
        return [entry for entry in self.databases if entry.continuous]

    @property
    def pod_databases(self) -> list[PodDatabase]:
        """The entries of ``databases`` for PostgreSQL servers that run in a pod, without an operator."""
        return [entry for entry in self.databases if isinstance(entry, PodDatabase)]

    @property
    def live_target(self) -> LiveTarget:
        """The cluster and the databases that are backed up, as the target ``here``."""
        servers = [node.model_copy(update={"address": node.address or node.name}) for node in self.cluster.servers]

        return LiveTarget(
            servers=list(servers),
            agents=list(self.cluster.agents),
            databases=[entry for entry in self.databases if isinstance(entry, DsnDatabase)],
            has_cluster=self.cluster.is_configured,
        )

    @property
    def all_targets(self) -> Mapping[str, Target]:
        """The configured targets, and the built-in one unless one of them has its name."""
        return {LIVE_TARGET: self.live_target, **self.targets}

    @property
    def rebuild_targets(self) -> list[str]:
        """The names of the targets that can take the cluster, and would not be lost with it.

        If ``new-cluster``, which the runbooks name, is among them, the others are left out.
        """
        names = [name for name, target in self.targets.items() if self._can_rebuild_on(target)]
        if NEW_CLUSTER in names:
            return [NEW_CLUSTER]
        return names

    @property
    def rehearsal_target(self) -> str | None:
        """The name of the target on which drkit can create, and remove, the machines of a rehearsal; None if none."""
        candidates = (name for name in (*self.rebuild_targets, *self.targets) if self.targets[name].creates_machines)
        return self.rehearsal.to or next(candidates, None)

    def _can_rebuild_on(self, target: Target) -> bool:
        if target.databases_only:
            return False
        if target.creates_machines:
            return True

        live_addresses = {server.address or server.name for server in self.cluster.servers}
        target_addresses = {server.address for server in target.servers if isinstance(server, Server)}
        return live_addresses.isdisjoint(target_addresses)

    def skips_volume(self, claim: Ref) -> bool:
        """Return whether a claim needs no backup: it holds the state of drkit, or matches ``skip_volumes``."""
        return self.is_own_claim(claim) or any(fnmatchcase(str(claim), pattern) for pattern in self.skip_volumes)

    def is_own_claim(self, claim: Ref) -> bool:
        """Return whether a claim holds the state directory of the chart's pods, which no restore needs."""
        return self.kubernetes is not None and claim == Ref(self.kubernetes.namespace, STATE_CLAIM)

    def stall_seconds(self, size: int) -> float:
        """Return how long a database server may work in silence on ``size`` bytes, as it does to build an index."""
        return self.stall_timeout * (1 + size / _BYTES_PER_STALL_TIMEOUT)

    def with_wal_vault(self) -> Self:
        """Return the configuration with the vault ``wal``, if that is needed and not configured.

        The vault is *derived* from its *parent*, the first vault of the first database with ``continuous: true``. It
        lies beside the parent, and uses the same passphrase and SSH keys.
        """
        if WAL in self.vaults or not self.wal_databases:
            return self

        parent_name = self.wal_databases[0].vaults[0]
        parent = self.vaults.get(parent_name)
        if parent is None:
            return self

        wal_vault = parent.model_copy(update={"url": default_wal_url(parent.url), "key_file": None})
        config = self.model_copy(update={"vaults": {**self.vaults, WAL: wal_vault}})
        config._derived_vaults = {WAL: parent_name}  # noqa: SLF001 - a new instance of this class
        return config

    @property
    def unused_vaults(self) -> frozenset[str]:
        """The default vault ``cluster``, in a setup that has only databases and stores them elsewhere; else empty."""
        has_server_in_cluster = not all(isinstance(database, DsnDatabase) for database in self.databases)
        has_cluster = bool(self.cluster.kubeconfig or self.cluster.servers or self.volumes or has_server_in_cluster)
        has_only_databases = bool(self.databases) and not has_cluster

        if has_only_databases and CLUSTER not in self._referenced_vaults(DATABASES):
            return frozenset({CLUSTER})
        return frozenset()

    def vaults_for_group(self, group: str) -> tuple[str, ...]:
        """Return the configured vaults that store the sources of ``group`` (``cluster`` or ``databases``)."""
        distinct_names = dict.fromkeys(self._referenced_vaults(group))
        return tuple(name for name in distinct_names if name in self.vaults)

    def _referenced_vaults(self, group: str) -> list[str]:
        """Return the vaults that the sources of a group name, with repetitions, whether or not they are configured."""
        if group == CLUSTER:
            names = list(self.cluster.vaults)
            for selector in self.volumes:
                names += selector.vaults or ()
            return names

        names = [DATABASES]  # discovered databases without an entry go to the default vault
        for database in self.databases:
            names += database.vaults
        return names

    @field_validator("format")
    @classmethod
    def _require_known_format(cls, version: int) -> int:
        """Stop at a newer format, before an error calls its keys unknown."""
        formats.SETTINGS.require_known(version, "drkit.yaml")
        return version

    @model_validator(mode="before")
    @classmethod
    def _drop_empty_sections(cls, value: Any) -> Any:
        """Accept a section whose entries are all commented out, which YAML reads as null."""
        if not isinstance(value, dict):
            return value
        return {key: item for key, item in value.items() if item is not None or key not in _COLLECTIONS}

    @model_validator(mode="after")
    def _require_unique_names(self) -> Self:
        names = [database.name for database in self.databases if isinstance(database, DsnDatabase)]
        names += [entry.workload for entry in self.pod_databases]
        names += [entry.source for entry in self.command_sources]

        duplicates = sorted({name for name in names if names.count(name) > 1})
        if duplicates:
            raise ValueError(f"expected each database name once; {', '.join(duplicates)} appears twice")

        return self

    @model_validator(mode="after")
    def _validate_copy_names(self) -> Self:
        if taken := sorted(self.copies.keys() & {*self.vaults, WAL}):
            raise ValueError(f"copies.{taken[0]}: expected a name that no vault has, since --from-vault takes both")
        return self

    @model_validator(mode="after")
    def _validate_rehearsal_target(self) -> Self:
        name = self.rehearsal.to
        if name and not (name in self.targets and self.targets[name].creates_machines):
            raise ValueError(f"rehearsal.to: expected an entry of targets that creates machines, not {name}")

        return self

    @model_validator(mode="after")
    def _validate_watchdog(self) -> Self:
        jobs_run_in_pods = self.is_in_pod or self.kubernetes is not None
        if jobs_run_in_pods and self.drills.watchdog == LOCAL_WATCHDOG:
            raise ValueError("drills.watchdog: expected another machine; a local watchdog would stop with drkit's pod")
        return self

    @model_validator(mode="after")
    def _validate_vault_references(self) -> Self:
        """Reject undefined vaults, and unused ones, which would look as if they held duplicates of the backups."""
        referenced = {*self._referenced_vaults(CLUSTER), *self._referenced_vaults(DATABASES)}

        if self.wal_databases and WAL in referenced:
            raise ValueError(f"expected no source that goes to vault {WAL}: it holds the WAL of continuous archiving")
        if any(entry.vaults[0] not in self.vaults for entry in self.wal_databases):
            raise ValueError("expected a vault for the dumps of each database with continuous: true")

        default_vaults = {CLUSTER, DATABASES}
        undefined = sorted(referenced - set(self.vaults) - default_vaults)
        if undefined:
            raise ValueError(f"expected a vault {', '.join(undefined)} under vaults, since a source names it")

        for name in sorted(set(self.vaults) - default_vaults):
            holds_wal = name == WAL and bool(self.wal_databases)
            if name not in referenced and not holds_wal:
                raise ValueError(
                    f"expected a source that goes to vault {name}, as in cluster: {{vaults: [cluster, {name}]}}"
                )

        return self


def default_wal_url(dumps_url: str) -> str:
    """Return the address of the WAL's repository: ``./k3s-wal`` next to the dumps' ``./k3s-db``."""
    stem = dumps_url.rstrip("/").removesuffix("-db")
    return f"{stem}-{WAL}"


def config_schema() -> dict[str, Any]:
    """Return the JSON schema of ``drkit.yaml`` for editors."""
    schema = Config.model_json_schema()
    _add_descriptions(Config, schema, pending=dict(schema["$defs"]))

    for key in _COLLECTIONS:
        section = schema["properties"][key]
        section["type"] = [section["type"], "null"]

    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema, "title": "drkit.yaml"}


def _add_descriptions(model: type[BaseModel], schema: dict[str, Any], pending: dict[str, Any]) -> None:
    """Describe the keys in a model's schema, and in the ``pending`` definitions of the models below it."""
    descriptions = field_descriptions(model)
    for name, field in model.model_fields.items():
        schema["properties"][field.alias or name]["description"] = descriptions[name]

        for child in nested_models(field.annotation):
            if definition := pending.pop(child.__name__, None):
                _add_descriptions(child, definition, pending)


def field_descriptions(model: type[BaseModel]) -> dict[str, str]:
    """Return the docstring of each field on one line. A section without one gets the summary of its model.

    Pydantic's ``use_attribute_docstrings`` is not used, because it would slow down the start of every command.
    """
    descriptions = {}
    for name, field in model.model_fields.items():
        descriptions[name] = _model_summary(field.annotation)

    # Base classes come first, so that the docstrings of a subclass replace theirs.
    classes = model.__mro__[: model.__mro__.index(BaseModel)]
    for model_class in reversed(classes):
        descriptions.update(_attribute_docstrings(model_class))

    return descriptions


def _model_summary(annotation: Any) -> str:
    """Return the first line of the docstring of the first model in a field's type; empty if it has no model."""
    model = next(nested_models(annotation), None)
    if model is None:
        return ""

    summary, _, _ = str(model.__doc__).partition("\n")
    return summary


def _attribute_docstrings(model_class: type) -> dict[str, str]:
    """Return the string below each annotated attribute, by name. Python does not keep these, so parse the source."""
    class_definition = ast.parse(inspect.getsource(model_class)).body[0]

    docstrings = {}
    for statement, following in pairwise(ast.iter_child_nodes(class_definition)):
        match statement, following:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                docstrings[name] = " ".join(text.split())

    return docstrings


def nested_models(annotation: Any) -> Iterator[type[BaseModel]]:
    """Yield the models in a field's type, including those in unions, lists and mappings."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from nested_models(argument)
