"""Run the main commands with every kind of secret, and search everything they write for leaks."""

from __future__ import annotations

import base64
import io
import json
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest
from psycopg import sql

from drkit.backup.recovery_key.key import RecoveryKey, generate_secret
from drkit.common.streams import MemoryStream
from drkit.common.tar import TarEntry, TarWriter
from drkit.config.loader import load_config
from drkit.sources.interfaces.source import SourceStream
from drkit.sources.k3s import file_archive
from drkit.vault.borg import open_vaults
from drkit_lab.postgres import LabPostgres
from drkit_lab.storage_box_server import BorgServer
from tests.support.draws import draw
from tests.support.hetzner import hetzner_stub
from tests.support.http_sink import Sink, sink
from tests.support.kube.api_server import MemoryApi, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.leak_detector import LeakDetector, encoded_forms
from tests.support.recovery_key import CREATE_KEY, take_recovery_key
from tests.support.site import Site
from tests.support.vault.engines import run_backup
from tests.support.vault.retention import KEEP_ONE_DAY

pytestmark = pytest.mark.hours


SECRETS = resource("secrets", "Secret")
TOKEN_FILE = "var/lib/rancher/k3s/server/token"


def make_secret(label: str) -> str:
    """Return a unique secret with characters that URLs, shells and JSON have to quote."""
    return f"{label}/{secrets.token_hex(8)} @\"ü'%+:"


@dataclass(frozen=True)
class ServerFiles:
    """A fake server-files source that contains only the k3s token."""

    token: str
    name: str = "server-files/server-1"
    kind: str = "server-files"
    vaults: tuple[str, ...] = ("cluster",)
    file_name: str = "server-files.tar"

    def open(self) -> AbstractContextManager[SourceStream]:
        packed = io.BytesIO()
        repacked = io.BytesIO()
        writer = TarWriter(packed.write)
        writer.add(TarEntry(TOKEN_FILE), f"{self.token}\n".encode())
        writer.close()
        packed.seek(0)
        listing = file_archive.repack(packed, repacked.write)
        return MemoryStream(repacked.getvalue(), {"node": "server-1", "files": listing})


class Owner:
    """A user with one secret of each kind, and the site and services that use them."""

    def __init__(
        self,
        site: Site,
        borg_server: BorgServer,
        receiver: Sink,
        api: hetzner_stub.Api,
        cluster: MemoryApi,
        key_directory: Path,
    ) -> None:
        self.site = site
        self.box = borg_server
        self.receiver = receiver
        self.cluster = cluster

        self.key_directory = key_directory
        key = RecoveryKey("shop", generate_secret())
        self.recovery_login = key.new_record().login.public

        self.ping, self.message = (secrets.token_urlsafe(24) for _ in range(2))
        password = secrets.token_hex(16)
        self.secrets = {
            "the database's password": make_secret("database"),
            "a wrong password": make_secret("no password"),
            "a password in an address that is none": make_secret("broken"),
            "the passphrase": make_secret("passphrase"),
            "a wrong passphrase": make_secret("no passphrase"),
            "a token of a service": self.message,
            "a password of a service": make_secret("service"),
            "the address of a switch": self.ping,
            "the provider's token": hetzner_stub.TOKEN,
            "a token that the provider refuses": secrets.token_urlsafe(30),
            "k3s's token": f"K10{secrets.token_hex(32)}::server:{password}",
            "the password in k3s's token": password,
            "the recovery key": key.secret,
            "the API's token": secrets.token_urlsafe(30),
            "a value of a Secret": make_secret("application"),
            "its next value": make_secret("application, later"),
        }

        kubeconfig(site.path, cluster.url, self.secrets["the API's token"])
        cluster.resources.append(SECRETS)
        quoted = quote(self.secrets["a password of a service"], safe="")
        site.environment |= {
            "HCLOUD_TOKEN": hetzner_stub.TOKEN,
            "REFUSED_TOKEN": self.secrets["a token that the provider refuses"],
            "HCLOUD_ENDPOINT": api.endpoint,
            "NOTIFY_URL": f"json://keeper:{quoted}@{receiver.address}/{self.message}",
            "PING_URL": f"http://{receiver.address}/{self.ping}",
        }
        shutil.copy(borg_server.key, site.path / "server_key")

    @property
    def secret_files(self) -> list[Path]:
        """The files that are meant to contain a secret."""
        names = ("kubeconfig", "passphrase", "from.dsn", "to.dsn", "signing.key", "server_key")
        return [*(self.site.path / name for name in names), self.box.key, self.box.directory / "host_key"]

    def make_recovery_key(self) -> Path:
        """Let drkit finish a key whose secret the detector knows, and return its file."""
        logins = self.box.directory / "authorized_keys"
        options, _, _ = logins.read_text().partition(" ssh-")
        logins.write_text(f"{logins.read_text()}\n{options} {self.recovery_login}\n")
        (self.site.path / "drkit.recovery.next").write_text(self.secrets["the recovery key"])

        self.site.run(*CREATE_KEY)
        return take_recovery_key(self.site.path, self.key_directory)

    def write(self, database: str, target: str, user: str) -> None:
        """Write the configuration and the files that it references."""
        self.set_passphrase(self.secrets["the passphrase"])
        self.set_source_dsn(database, user, self.secrets["the database's password"])
        address = self.site.postgres.address(target, user=user, password=self.secrets["the database's password"])
        (self.site.path / "to.dsn").write_text(address)

        ssh = f"ssh: {{key: {self.box.key}, known_hosts: {self.box.known_hosts}}}"
        vault = f"passphrase: {{file: passphrase}}, {ssh}, {KEEP_ONE_DAY}"
        lines = [
            "cluster:",
            "  name: shop",
            "  kubeconfig: kubeconfig",
            "  servers: [{name: server-1, address: 127.0.0.1}]",
            "  ssh: {key: server_key}",
            "vaults:",
            f'  cluster: {{url: "{self.box.url("cluster")}", {vault}}}',
            f'  databases: {{url: "{self.box.url("databases")}", {vault}}}',
            "databases: [{name: shop, dsn: {file: from.dsn}}]",
            "targets:",
            "  spare: {databases: [{name: shop, dsn: {file: to.dsn}}]}",
            "  new: {provider: hetzner, token: {env: HCLOUD_TOKEN}}",
            "  refused: {provider: hetzner, token: {env: REFUSED_TOKEN}}",
            "notify: {urls: [{env: NOTIFY_URL}], ping: {backup: {env: PING_URL}}}",
            "",
        ]
        self.site.config.write_text("\n".join(lines))

    def set_application_secret(self, value: str) -> None:
        data = {"DATABASE_URL": base64.b64encode(value.encode()).decode()}
        metadata = {"namespace": "shop", "name": "shop"}
        self.cluster.put(SECRETS, {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})

    def set_passphrase(self, value: str) -> None:
        (self.site.path / "passphrase").write_text(f"{value}\n")

    def set_source_dsn(self, database: str, user: str, password: str) -> None:
        (self.site.path / "from.dsn").write_text(self.site.postgres.address(database, user=user, password=password))

    def every_secret(self) -> dict[str, str]:
        """Return all secrets, including one distinctive line of each generated private key."""
        private = {
            "the box's key": self.box.key.read_text().splitlines()[-3],
            "the signing key": (self.site.path / "signing.key").read_text().splitlines()[1],
        }
        return self.secrets | private


@pytest.fixture
def user(postgres: LabPostgres) -> Iterator[str]:
    """Create a superuser with a unique name. The test sets its password."""
    name = f"keeper_{secrets.token_hex(4)}"
    with postgres.dsn("postgres").connect() as server:
        server.execute(sql.SQL("create role {} superuser login").format(sql.Identifier(name)))
    yield name
    with postgres.dsn("postgres").connect() as server:
        server.execute(sql.SQL("drop role {}").format(sql.Identifier(name)))


@pytest.fixture
def owner(postgres: LabPostgres, lab_directory: Path, borg_server: BorgServer) -> Iterator[Owner]:
    """Yield an owner whose site is accessible to the unprivileged server of a deep verification."""
    home = Path(tempfile.mkdtemp(prefix="secrecy-", dir=lab_directory))
    home.chmod(0o755)
    for directory in ("site", "site/tmp", "elsewhere"):
        (home / directory).mkdir()
    site = Site(home / "site", postgres)
    site.environment["TMPDIR"] = str(site.path / "tmp")
    with sink() as receiver, hetzner_stub.serving({"servers": [], "ssh_keys": []}) as api, memory_api() as cluster:
        yield Owner(site, borg_server, receiver, api, cluster, home / "elsewhere")
    shutil.rmtree(home, ignore_errors=True)


@pytest.mark.timeout(1800)  # about thirty monitored commands
@pytest.mark.parametrize("form", draw(["json", "text"], 1))
def test_no_secret_leaks_to_output_files_notifications_or_processes(
    form: str,
    owner: Owner,
    user: str,
    small_database: str,
    absent_database: Callable[..., str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    owner.site.environment["DRKIT_LOG"] = form
    with owner.site.connect("postgres") as server:
        password = sql.Literal(owner.secrets["the database's password"])
        server.execute(sql.SQL("alter role {} password {}").format(sql.Identifier(user), password))
    owner.write(small_database, absent_database(), user)

    detector = LeakDetector(owner.site, owner.site.path / "tmp")
    _run_routine_commands(detector, owner, monkeypatch)
    _run_failing_commands(detector, owner, small_database, user)

    detector.capture_files(owner.site.path, owner.secret_files)
    detector.capture_files(owner.box.directory, owner.secret_files)
    for number, request in enumerate(owner.receiver.sent):
        detector.captured[f"message {number}"] = request.body.encode()
    assert not detector.find_leaks(owner.every_secret())

    detector.capture_files(owner.site.path, ())
    leaked = {leak.partition(":")[0] for leak in detector.find_leaks(owner.every_secret())}
    assert {"the passphrase", "the database's password", "the box's key", "the signing key"} <= leaked  # control case
    assert {"borg", "pg_dump", "ssh", "commit_pipe.py", "postgres"} <= detector.programs


def _run_routine_commands(detector: LeakDetector, owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    detector.run("setup", "schedule", "once", "backup", expect=3)  # the cluster has no k3s
    _seal_server_files(owner, monkeypatch)
    detector.run("backup", "databases", "--scheduled", "--json")
    for value in ("a value of a Secret", "its next value"):
        owner.set_application_secret(owner.secrets[value])
        detector.run("backup", "manifests")
    assert "shop" in detector.run("backups", "diff").out

    detector.run("setup", "check", "--json", expect=3)
    detector.run("backups", "show", "latest")
    detector.run("verify", "--deep")
    detector.run("restore", "--to", "spare", "--only", "database", "--plan", "--json")
    detector.run("restore", "--to", "spare", "--only", "database")
    detector.run("backups", "prune")

    key = owner.make_recovery_key()
    detector.run("setup", "keys", "publish", "--json")
    detector.run("setup", "keys", "check", f"--recovery-key={key}")

    detector.run("status", "--html", "status.html", expect=24)
    detector.run("status", "--json", expect=24)
    detector.run("status", "metrics", "--textfile", "drkit.prom")
    detector.run("status", "notify", "--test")
    detector.run("setup", "schedule", "show", "--json")
    detector.run("setup", "schedule", "install", "--print")


def _run_failing_commands(detector: LeakDetector, owner: Owner, database: str, user: str) -> None:
    wrong_password = owner.secrets["a wrong password"]
    owner.set_source_dsn(database, user, wrong_password)
    detector.run("setup", "schedule", "once", "backup", expect=3)
    detector.run("setup", "check", expect=3)

    broken = owner.secrets["a password in an address that is none"]
    (owner.site.path / "from.dsn").write_text(f"postgresql://{user}:{broken}@[::1/{database}")
    detector.run("backup", "databases", "--json", expect=3)
    owner.set_source_dsn(database, user, owner.secrets["the database's password"])

    owner.set_passphrase(owner.secrets["a wrong passphrase"])
    detector.run("backup", "databases", expect=12)
    detector.run("verify", "--json", expect=12)
    detector.run("setup", "keys", "publish", expect=12)
    owner.set_passphrase(owner.secrets["the passphrase"])

    owner.receiver.status = 500
    owner.box.stop()
    detector.run("setup", "schedule", "once", "backup", expect=10)
    detector.run("status", expect=10)
    detector.run("status", "notify", "--test", expect=1)
    owner.box.restart()


def _seal_server_files(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create a recovery point that contains the k3s token, without a real server."""
    for name, value in owner.site.env().items():
        monkeypatch.setenv(name, value)
    config = load_config(owner.site.config)
    source = ServerFiles(owner.secrets["k3s's token"])
    assert run_backup(config, open_vaults(config), [source]).complete


def test_detector_finds_quoted_json_and_base64_secrets_at_any_offset() -> None:
    value = make_secret("it")
    for before in ("", "a", "ab", "abc"):
        text = base64.b64encode(f"{before}{value}, and more".encode())
        assert any(form in text for form in encoded_forms(value))
    for encoded in (quote(value), quote_plus(f"x={value}"), json.dumps({"x": value})):
        assert any(form in encoded.encode() for form in encoded_forms(value))
    assert not any(form in b"nothing of it" for form in encoded_forms(value))
