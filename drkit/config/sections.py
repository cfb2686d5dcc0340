"""Models of the sections of ``drkit.yaml``: cluster, vaults, sources, drills, notifications and targets.

A *vault* is a Borg repository, and a *source* is one thing that is stored there, such as a database. All that one
backup stores is a *backup*. A *target* is what a restore builds or fills, and a *drill* is a deliberate fault.

The docstrings of models and fields are shown to users, in the JSON schema and in the reference.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from pydantic import BaseModel, ConfigDict, Discriminator, Field, Tag, field_validator, model_validator

from drkit.common.values import Ref
from drkit.config.provider_names import BUILT_IN_PROVIDERS, provider_validator
from drkit.config.time_formats import DayHours, Seconds

CLUSTER = "cluster"
DATABASES = "databases"
SOURCE_GROUPS = (CLUSTER, DATABASES)
"""The groups of sources. Each goes to the vault of the same name by default, and can be backed up alone by hand."""
WAL = "wal"
"""The vault of continuous archiving."""
IN_CLUSTER = "in-cluster"
"""The value of ``cluster.kubeconfig`` in a pod."""
NEW_CLUSTER = "new-cluster"
"""The target that ``drkit init`` writes and the runbooks name."""
LIVE_TARGET = "here"
"""The built-in target: the cluster and the databases that are backed up."""
LOCAL_WATCHDOG = "local"
"""The value of ``drills.watchdog`` that selects this machine."""
MIN_KEEP_SECONDS = 3600.0
"""The shortest time to keep a point for. ``90`` and ``6m`` are seconds and minutes, but would mean days and months."""

_EXPECTED_VAULT_URL = "expected USER@HOST:DIR, ssh://USER@HOST:PORT/./DIR or a local path"
_SCP_ADDRESS = re.compile(r"(?P<login>[^/:\s]+):(?!//)(?P<path>.*)")
_STORAGE_BOX_DOMAIN = ".your-storagebox.de"
_STORAGE_BOX_PORT = 23
"""A Storage Box runs Borg only on this port."""
_MACHINE_SETTINGS = (
    "provider",
    "token",
    "location",
    "server_type",
    "image",
    "allow_other_architecture",
    "servers",
    "agents",
    "network",
    "ssh",
    "host_setup",
    "host_handled",
    "storage_classes",
    "k3s",
)
"""The settings of a target that describe its nodes. A rehearsal uses ``network`` only as the model for its own."""


class Model(BaseModel):
    """Base class of configuration models: immutable, and unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Secret(Model):
    """A reference to a secret: a file, an environment variable, or a command that prints it."""

    file: Path | None = None
    """A file that contains the secret. Trailing newlines are ignored."""
    env: str | None = None
    """The name of an environment variable that contains the secret."""
    command: str | list[str] | None = None
    """A command that prints the secret within 60 seconds. It runs without a shell."""

    @model_validator(mode="after")
    def _exactly_one(self) -> Self:
        origins = [origin for origin in (self.file, self.env, self.command) if origin is not None]
        if len(origins) != 1:
            raise ValueError("expected exactly one of {file: PATH}, {env: NAME} or {command: COMMAND}")
        return self


class SshConfig(Model):
    """SSH settings for a machine. Unset values use OpenSSH's defaults."""

    user: str | None = None
    """The user to log in as. On the nodes it must be root, or have sudo without a password."""
    key: Path | None = None
    """The private key. Default: ssh-agent, then the keys in ``~/.ssh``."""
    known_hosts: Path | None = None
    """The file with the trusted host keys. Default: ``~/.ssh/known_hosts``."""
    port: int | None = Field(default=None, ge=1, le=65535)
    """The SSH port. Default: 22."""
    jump: str | None = None
    """Jump hosts as ``USER@HOST:PORT``, separated by commas."""


class VaultSsh(Model):
    """SSH settings for a vault. User, host and port are part of its URL."""

    key: Path | None = None
    """The private key, ideally restricted to ``borg serve --append-only``. Default: OpenSSH's keys."""
    prune_key: Path | None = None
    """A key that is not append-only, with which ``drkit backups prune`` frees space. It can delete the vault."""
    space_key: Path | None = None
    """A key restricted to ``df -m .``, with which drkit reads the fill level. Vaults may share it."""
    known_hosts: Path | None = None
    """The file with the vault's host key. Default: ``~/.ssh/known_hosts``."""
    jump: str | None = None
    """Jump hosts as ``USER@HOST:PORT``, separated by commas."""


class Server(Model):
    """A machine that runs or will run k3s, or a member of an external etcd."""

    name: str
    """The node's name in Kubernetes."""
    address: str | None = None
    """The host name or IP address for SSH."""


VaultName = Annotated[str, Field(pattern=r"^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
VaultNames = Annotated[list[VaultName], Field(min_length=1)]
"""The vaults that a source is stored in. Each gets an independent archive."""


PUBLIC_KEY = r"^(sk-)?(ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp\d+)(@openssh\.com)? [A-Za-z0-9+/=]+( .*)?$"
"""A line of authorized_keys without options."""


class ClusterConfig(Model):
    """The cluster that is backed up."""

    name: str = Field(default="cluster", min_length=1, max_length=63)
    """Identifies the cluster in backups, and confirms destructive commands."""
    kubeconfig: Literal["ssh", "in-cluster"] | Path | None = None
    """A file, ``ssh`` for a k3s server's admin account over SSH, or ``in-cluster`` for the pod's service account."""
    uid: str = ""
    """The UID of the namespace ``kube-system``. drkit refuses any other cluster. Default: that in the backups."""
    ssh: SshConfig = SshConfig()
    """The SSH login for all nodes. ``drkit init`` creates its key, and installs it on them."""
    owner_keys: list[Annotated[str, Field(pattern=PUBLIC_KEY)]] = []
    """Public SSH keys that may also log in to the machines that a rebuild creates. ``drkit init`` adds yours."""
    servers: list[Server] = []
    """The nodes that run a k3s server, which form the control plane. Other nodes are discovered through the API."""
    agents: list[Server] = []
    """SSH addresses for workers whose Node reports only an address that this machine cannot reach."""
    etcd: list[Server] = []
    """The machines of an external etcd, so that a restore can set up new ones. They may be nodes."""
    token: Secret | None = None
    """API token of the nodes' Hetzner Cloud project. Read-only is enough."""
    vaults: VaultNames = [CLUSTER]
    """Vaults for the datastore, nodes' files, manifests, topology, and dumps other than PostgreSQL's."""
    restored_by: str = ""
    """The restore that built the cluster. ``drkit restore protect`` sets it, and then leaves this section alone."""

    @property
    def is_configured(self) -> bool:
        """Whether drkit has access to a cluster, through its API or SSH."""
        return self.kubeconfig is not None or bool(self.servers)


class RetentionPolicy(Model):
    """Which backups to keep, as in ``borg prune``. Periods are in UTC, and ages count from the newest point."""

    within: Seconds = 3 * 86400.0
    """Every backup is kept for this time. 0 turns the rule off."""
    daily: int = Field(default=7, ge=0)
    """The number of days whose newest backup is kept."""
    weekly: int = Field(default=4, ge=0)
    """The number of weeks whose newest backup is kept."""
    monthly: int = Field(default=6, ge=0)
    """The number of months whose newest backup is kept."""

    @field_validator("within")
    @classmethod
    def _refuse_mistaken_unit(cls, seconds: float) -> float:
        if 0 < seconds < MIN_KEEP_SECONDS:
            raise ValueError("expected 0, or a duration of at least 1h, such as 3d")
        return seconds

    @model_validator(mode="after")
    def _require_rule(self) -> Self:
        if not (self.daily or self.weekly or self.monthly):
            raise ValueError(
                "expected at least one rule that keeps something per period, such as {daily: 7, weekly: 4}"
            )
        return self


class StorageBoxTokens(Model):
    """Access to the Hetzner project that contains a vault's Storage Box."""

    token: Secret | None = None
    """Read-only. ``status`` watches the snapshots with it. Without it, drkit tries ``cluster.token``."""


def _from_scp_address(address: str) -> str:
    """Return ``USER@HOST:DIR`` as an ``ssh://`` URL, and any other address as it is."""
    match = _SCP_ADDRESS.fullmatch(address)
    if match is None:
        return address

    login = match["login"]
    path = match["path"].removeprefix("~/").removeprefix("./")

    # USER@HOST:23/./DIR is a URL without its scheme, and USER:PASSWORD@HOST has a password.
    if re.match(r"\d+(/|$)|:|[^/]*@|$", path):
        raise ValueError(_EXPECTED_VAULT_URL)

    port = f":{_STORAGE_BOX_PORT}" if login.endswith(_STORAGE_BOX_DOMAIN) else ""
    directory = path if path.startswith("/") else f"/./{path}"
    return f"ssh://{login}{port}{directory}"


class VaultConfig(Model):
    """A Borg repository and how it is reached."""

    url: str
    """A directory, ``USER@HOST:DIR`` or ``ssh://USER@HOST:PORT/./DIR``."""
    passphrase: Secret
    """Decrypts the repository. Keep it elsewhere too: no backup can be opened without it."""
    key_file: Path | None = None
    """Borg's key, for a repository that you have created with ``--encryption keyfile…``."""
    ssh: VaultSsh = VaultSsh()
    storage_box: StorageBoxTokens = StorageBoxTokens()
    remote_path: str | None = None
    """The Borg program on the remote machine, such as ``borg-1.4``."""
    keep: RetentionPolicy = RetentionPolicy()

    @field_validator("url")
    @classmethod
    def _validate_url(cls, url: str) -> str:
        url = _from_scp_address(url)

        # Borg and ssh would read a leading dash as an option. For Borg, "::" starts the name of an archive.
        is_local = "://" not in url
        if is_local:
            if not url or url.startswith("-") or "::" in url:
                raise ValueError(_EXPECTED_VAULT_URL)
            return url

        parts = urlsplit(url)
        try:
            _ = parts.port
        except ValueError:
            raise ValueError("expected a port from 1 to 65535") from None

        names_repository = len(parts.path) > 1 and "::" not in parts.path
        if parts.scheme != "ssh" or not parts.hostname or not names_repository:
            raise ValueError(_EXPECTED_VAULT_URL)
        if parts.password is not None:
            raise ValueError("expected no password in the address; log in with a key (ssh: {key: PATH})")
        if parts.hostname.startswith("-") or (parts.username or "").startswith("-"):
            raise ValueError("expected a host and user name that do not begin with '-'")

        return url

    @property
    def is_remote(self) -> bool:
        """Whether the vault is reached over SSH. Otherwise ``url`` is a directory on this machine."""
        return self.url.startswith("ssh://")


class CnpgDatabase(Model):
    """All databases of a CloudNativePG cluster, or the named ones."""

    cnpg: str = Field(pattern=r"^[^/]+/[^/]+$")
    """The Cluster, as ``NAMESPACE/NAME``."""
    databases: list[str] | None = None
    """The names of the databases to back up. Default: all."""
    continuous: bool | None = None
    """Also archive the WAL, for recovery to any second. Default: no, and ``drkit init`` offers it."""
    vaults: VaultNames = [DATABASES]
    """The vaults that each store the dumps."""
    optional: bool = False
    """If the Cluster is deleted, fail no job. ``drkit init`` sets this for a Cluster that it has found."""

    @property
    def cluster(self) -> Ref:
        return Ref.parse(self.cnpg)


class PodDatabase(Model):
    """A PostgreSQL server that runs in a workload's pod, without an operator."""

    workload: str = Field(pattern=r"^[a-z0-9-]+/[a-z0-9][a-z0-9.-]*$")
    """The workload, as ``NAMESPACE/NAME``."""
    container: str | None = None
    """The server's container. Default: the one in which PostgreSQL runs."""
    user: str | None = Field(default=None, pattern=r"^[^\x00\n]+$")
    """The role to log in as, if drkit does not find the superuser."""
    password_env: str | None = Field(default=None, pattern=r"^[A-Za-z_][A-Za-z0-9_]*$")
    """The container's variable that holds the password, if drkit does not find it."""
    password_file: str | None = Field(default=None, pattern=r"^/[^\x00]+$")
    """The file in the container that holds the password."""
    port: int | None = Field(default=None, ge=1, le=65535)
    """The server's port, if the container runs several servers."""
    databases: list[str] | None = None
    """The names of the databases to back up. Default: all."""
    continuous: bool | None = None
    """Also archive the WAL, for recovery to any second. Default: no, and ``drkit init`` offers it."""
    vaults: VaultNames = [DATABASES]
    """The vaults that each store the dumps."""

    @property
    def ref(self) -> Ref:
        return Ref.parse(self.workload)


class DsnDatabase(Model):
    """A PostgreSQL database reached by connection string."""

    name: str = Field(min_length=1, max_length=200)
    """Identifies the database in backups, as ``database/NAME``."""
    dsn: Secret
    """The connection string, such as ``postgresql://USER:PASSWORD@HOST/DATABASE``."""
    through_node: bool = False
    """Connect through a k3s server, because only the cluster can reach the database. It rules out ``continuous``."""
    continuous: bool | None = None
    """Also archive its server's WAL, which needs the REPLICATION attribute. Default: no, and ``drkit init`` asks."""
    vaults: VaultNames = [DATABASES]
    """The vaults that each store the dump. Not used in a restore target."""
    restored_by: str = ""
    """The restore that filled the database at this address. ``drkit restore protect`` sets it."""

    @model_validator(mode="after")
    def _require_direct_replication(self) -> Self:
        if self.through_node and self.continuous:
            raise ValueError("continuous needs a direct connection, but through_node is set")
        return self


def source_prefix(database: Database) -> str:
    """Return the source of a connection string, or what the sources of a server in the cluster start with.

    Examples are ``database/shop`` and ``database/postgres/main-db``.
    """
    if isinstance(database, DsnDatabase):
        return f"database/{database.name}"
    if isinstance(database, CnpgDatabase):
        return f"database/{database.cnpg}"
    return f"database/{database.workload}"


def may_be_deleted(database: Database) -> bool:
    """Return whether an entry has only options for a server that drkit finds itself, so that it is never missing."""
    return isinstance(database, PodDatabase) or (isinstance(database, CnpgDatabase) and database.optional)


def covers_all_databases(database: Database) -> bool:
    """Return whether an entry stands for all databases of a server in the cluster, whatever their names."""
    return not isinstance(database, DsnDatabase) and database.databases is None


def source_names(database: Database) -> tuple[str, ...]:
    """Return the source names of a database entry, or their common prefix for an entire server."""
    prefix = source_prefix(database)
    if isinstance(database, DsnDatabase) or database.databases is None:
        return (prefix,)
    return tuple(f"{prefix}/{name}" for name in database.databases)


def source_matches(source: str, name: str) -> bool:
    """Return whether ``source`` equals ``name`` or lies below it, as ``database/shop`` lies below ``database``."""
    return source == name or source.startswith(f"{name}/")


def _database_tag(value: Any) -> str:
    """Choose the model for an entry of ``databases``, which is a mapping from the file or a model already."""
    keys = vars(value) if isinstance(value, Model) else value
    if isinstance(keys, dict) and "cnpg" in keys:
        return "cnpg-database"
    if isinstance(keys, dict) and "workload" in keys:
        return "pod-database"
    return "dsn-database"


Database = Annotated[
    Annotated[CnpgDatabase, Tag("cnpg-database")]
    | Annotated[PodDatabase, Tag("pod-database")]
    | Annotated[DsnDatabase, Tag("dsn-database")],
    Discriminator(_database_tag),
]


class DrillsConfig(Model):
    """Which drills are allowed, when, and through which provider."""

    allow: list[str] = []
    """Scenario names. A disposable cluster allows all scenarios."""
    watchdog: str | None = None
    """The machine that reverts faults on nodes that are down and cannot run a timer. Reached with ``cluster.ssh``."""
    hours: DayHours | None = None
    """When drills may start."""
    provider: Annotated[str, provider_validator("hetzner")] | None = None
    """Controls the machines' power and the load balancer: ``hetzner``, or a provider from another package."""
    token: Secret | None = None
    """Hetzner Cloud API token with write access."""
    address: str | None = Field(default=None, pattern=r"^[A-Za-z0-9][A-Za-z0-9.:-]*$")
    """The address for HTTP probes of a host name, bypassing DNS. Usually the load balancer's."""
    database: str | None = Field(default=None, pattern=r"^[^/]+/[^/]+$")
    """The PostgreSQL cluster (``namespace/name``) to drill. Default: each in turn."""
    k3s_binary: Path | None = None
    """The binary that ``upgrade-k3s`` installs: a later patch release for the nodes' architecture."""

    @model_validator(mode="after")
    def _require_provider_token(self) -> Self:
        needs_token = self.provider == "hetzner"
        has_token = self.token is not None
        if needs_token != has_token:
            raise ValueError("expected provider: hetzner and its token, or neither of them")

        return self


class NotifyConfig(Model):
    """Notification settings. The URLs are secrets, because most contain a token."""

    urls: list[Secret] = []
    """Apprise URLs, such as ``mailto://…``, ``ntfy://…`` or ``slack://…``."""
    ping: dict[Annotated[str, Field(pattern=r"^[a-z][a-z0-9/-]*$")], Secret] = {}
    """URLs of dead man's switches such as healthchecks.io, by job name or job kind."""


class ServerFilesConfig(Model):
    """The files that are backed up from the nodes, in the sources ``server-files``."""

    extra: list[Annotated[str, Field(pattern=r"^/[^\x00]+$")]] = []
    """Absolute paths to back up in addition to k3s's files. Directories are recursive."""


DownloadUrl = Annotated[str, Field(pattern=r"^https?://[^\s@]+$")]
"""Without credentials: it becomes an argument of a program on the node."""


class K3sInstallation(Model):
    """How k3s is installed on a new machine."""

    installer: DownloadUrl | Path = Field(default="https://get.k3s.io", union_mode="left_to_right")
    """k3s's ``install.sh``: a URL that the new machine downloads, or a file on this machine."""
    mirror: DownloadUrl | None = None
    """Replaces ``https://github.com/k3s-io/k3s/releases/download``."""
    binary: Path | None = None
    """A file on this machine that is uploaded instead of downloading k3s."""

    @model_validator(mode="after")
    def _validate_sources(self) -> Self:
        if self.mirror and self.binary:
            raise ValueError("expected either mirror or binary")

        # A URL that DownloadUrl rejects is parsed as a Path, which collapses its two slashes.
        if isinstance(self.installer, Path) and ":/" in str(self.installer):
            raise ValueError("installer: expected a file, or an http(s) URL without credentials")

        return self


class TailscaleSetup(Model):
    """How new nodes join the tailnet, if the old ones had ``vpn-auth``."""

    auth_key: Secret | None = None
    """A reusable auth key, or the secret of an OAuth client. Default: the backed-up key."""
    installer: DownloadUrl | Path = Field(default="https://tailscale.com/install.sh", union_mode="left_to_right")
    """A URL that the new machine downloads, or a file on this machine."""


class Target(Model):
    """The cluster or databases that a restore builds or fills."""

    provider: Annotated[str, provider_validator(*BUILT_IN_PROVIDERS)] | None = None
    """``hetzner`` creates Hetzner servers; ``ssh`` uses existing machines. Other packages can add providers."""
    token: Secret | None = None
    """A Read & Write token of the Hetzner project."""
    location: str | None = None
    """The Hetzner location of the new machines, such as ``fsn1``. Default: the old one, or a neighbor with stock."""
    server_type: str | None = None
    """The Hetzner server type of the new machines. Default: that of the old machines."""
    image: str | None = None
    """The operating system image of the new machines. Default: that of the old machines."""
    allow_other_architecture: bool = False
    """Accepts machines with another CPU architecture than the backup's. Every image must exist for the new one."""
    servers: list[str | Server] = []
    """The nodes that will run a k3s server: names of machines to create, or existing ones with their addresses."""
    agents: list[str | Server] = []
    """The worker nodes, in the same form as ``servers``."""
    etcd: list[str | Server] = []
    """The machines for an external etcd, in the same form; a node's name puts a member there. Default: as backed up."""
    load_balancer: str | None = None
    """An existing load balancer for the sites. Those that the backup has recorded move without this setting."""
    network: str | None = None
    """The name of the private network for the new machines. A rehearsal gets a new one with the same range."""
    open_ports: list[Annotated[str, Field(pattern=r"^\d{1,5}(-\d{1,5})?/(tcp|udp)$")]] = []
    """Further public ports, such as ``25/tcp``, in the firewall that drkit creates for machines without one."""
    dns: list[Annotated[str, Field(pattern=r"^(\*\.)?[a-z0-9_][a-z0-9_.-]*[a-z0-9]$")]] = []
    """Names to point at the new cluster although no backup has followed them to the old one. Others move anyway."""
    dns_command: Secret | None = None
    """Your script (``#!``) for the records that drkit cannot change itself. Its arguments are NAME TYPE VALUE…."""
    external_names: list[str] = []
    """Shell patterns for names that point outside the cluster and need no change, as behind your own router."""
    ssh: SshConfig = SshConfig()
    """The SSH login for the target's nodes. Default: ``cluster.ssh``, but as root on new machines."""
    host_setup: Secret | None = None
    """Your script (``#!``) or ``#cloud-config``. It runs as root on each new node, before k3s is installed."""
    host_handled: list[str] = []
    """The services, mounts, storage classes and workloads that you take care of, so that they are no manual step."""
    storage_classes: dict[str, str] = {}
    """For a storage class that cannot work on the new machines, the one to use instead: ``{ceph: local-path}``."""
    k3s: K3sInstallation = K3sInstallation()
    tailscale: TailscaleSetup = TailscaleSetup()
    datastore_endpoint: Secret | None = None
    """In mode etcd, replaces the backed-up ``datastore-endpoint`` of an external PostgreSQL."""
    databases: list[DsnDatabase] = []
    """New or empty databases to restore into, matched to the backups by name. A rehearsal does not use them."""

    def for_rehearsal(self) -> Target:
        """Return a target with nothing but the nodes. The databases, DNS and the rest are for the real rebuild."""
        return Target(**{name: getattr(self, name) for name in _MACHINE_SETTINGS})

    @property
    def databases_only(self) -> bool:
        """Whether the target can take nothing but databases: it lists no machine, and no provider creates one."""
        if self.servers or self.agents or self.creates_machines:
            return False
        return bool(self.databases) or self.provider is None

    @property
    def supports_rehearsals(self) -> bool:
        """Whether a rehearsal can run on this target."""
        has_machines = any(isinstance(server, Server) and server.address for server in self.servers)
        return self.creates_machines or has_machines

    @property
    def creates_machines(self) -> bool:
        """Whether a restore creates the machines instead of using existing ones."""
        return self.provider not in {None, "ssh"}


class LiveTarget(Target):
    """The built-in target ``here``: the cluster and the databases that are backed up."""

    has_cluster: bool

    @property
    def databases_only(self) -> bool:
        return not self.has_cluster

    @property
    def supports_rehearsals(self) -> bool:
        return False


class PostgresqlConfig(Model):
    """Additional places to find PostgreSQL's programs."""

    bin_dirs: list[Path] = []
    """Further directories to search for programs such as ``pg_dump``."""
    scratch_image: str = Field(default="postgres:{major}", pattern=r"^[A-Za-z0-9]\S*$")
    """The image for scratch servers if PostgreSQL is not installed. ``{major}`` is replaced by the version."""

    def scratch_image_for(self, major: int) -> str:
        """Return the image for a major version of PostgreSQL, such as ``postgres:17``."""
        return self.scratch_image.replace("{major}", str(major))


class ShrinkageSettings(Model):
    """Exceptions from the check for lost content."""

    ignore: list[str] = []
    """Shell patterns for what shrinks in normal operation: ``SOURCE``, ``SOURCE:TABLE`` or ``manifests:GROUP/KIND``."""
