"""Real S3 servers on loopback: SeaweedFS enforces Object Lock, and Garage accepts a lock without enforcing it."""

from __future__ import annotations

import itertools
import json
import secrets
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import botocore.config
import botocore.session
import pytest
import urllib3
from botocore.exceptions import BotoCoreError, ClientError

from drkit.common import process
from drkit_lab.packages import ensure_conda_environment, ensure_conda_programs
from drkit_lab.ports import free_port
from tests.support.waiting import until

_numbers = itertools.count(1)


@dataclass(frozen=True)
class S3Server:
    """A server, and the keys of its administrator."""

    port: int
    access_key: str
    secret_key: str
    filer_port: int = 0
    """Where SeaweedFS serves its files without S3's rules."""

    @cached_property
    def client(self) -> Any:
        return botocore.session.Session().create_client(
            "s3",
            region_name="us-east-1",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            aws_access_key_id=self.access_key,
            aws_secret_access_key=self.secret_key,
            config=botocore.config.Config(
                retries={"total_max_attempts": 1}, request_checksum_calculation="when_required", read_timeout=10
            ),
        )

    def create_bucket(self, *, lock: bool = True) -> S3Bucket:
        name = f"copies-{next(_numbers)}"
        self.client.create_bucket(Bucket=name, ObjectLockEnabledForBucket=lock)
        return S3Bucket(self, name)


@dataclass(frozen=True)
class S3Bucket:
    server: S3Server
    name: str

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server.port}/{self.name}"

    def settings(self, directory: Path, **options: Any) -> dict[str, Any]:
        """Write the keys into a directory, and return an entry of ``copies``."""
        keys = {"access_key": self.server.access_key, "secret_key": self.server.secret_key}
        for name, value in keys.items():
            (directory / name).touch(0o600)
            (directory / name).write_text(value)
        return {"url": self.url, **{name: {"file": name} for name in keys}, **options}

    def call(self, operation: str, **arguments: Any) -> Any:
        return getattr(self.server.client, operation)(Bucket=self.name, **arguments)

    def versions(self, containing: str = "") -> list[dict[str, Any]]:
        return [item for item in self.call("list_object_versions").get("Versions", ()) if containing in item["Key"]]

    def lose(self, key: str) -> None:
        """Remove all versions of an object below S3, as a failure at the provider would."""
        url = f"http://127.0.0.1:{self.server.filer_port}/buckets/{self.name}/{key}.versions?recursive=true"
        urllib3.request("DELETE", url)
        assert self.versions(key) == []

    def destroy(self) -> None:
        """Do all that an attacker with the keys can do, and check that an ordinary listing is empty afterwards."""
        with suppress(ClientError):
            self.call("put_bucket_versioning", VersioningConfiguration={"Status": "Suspended"})

        for item in self.versions():
            version = {"Key": item["Key"], "VersionId": item["VersionId"]}
            shorter = {"Mode": "GOVERNANCE", "RetainUntilDate": item["LastModified"]}
            attempts: Sequence[tuple[str, dict[str, Any]]] = (
                ("put_object_retention", {**version, "Retention": shorter, "BypassGovernanceRetention": True}),
                ("delete_object", {**version, "BypassGovernanceRetention": True}),
                ("delete_objects", {"Delete": {"Objects": [version]}}),
            )
            for operation, arguments in attempts:
                with suppress(ClientError):
                    self.call(operation, **arguments)

            self.call("put_object", Key=item["Key"], Body=b"pay to get it back")
            self.call("delete_object", Key=item["Key"])

        with suppress(ClientError):
            self.call("delete_bucket")
        assert "Contents" not in self.call("list_objects_v2")


@contextmanager
def _serve(argv: Sequence[str | Path], directory: Path) -> Iterator[None]:
    with (directory / "log").open("wb") as log:
        running = process.spawn([*map(str, argv)], stdout=log, stderr=log, cwd=str(directory))
    try:
        yield
    finally:
        process.stop(running, grace_period=0)


def _is_writable(server: S3Server) -> bool:
    with suppress(BotoCoreError, ClientError):
        return bool(server.create_bucket().call("put_object", Key="ready", Body=b"ready"))
    return False


@pytest.fixture(scope="module")
def seaweedfs() -> Iterator[S3Server]:
    with run_seaweedfs() as server:
        yield server


def install_seaweedfs() -> Path:
    return ensure_conda_programs("weed-4.18", ["seaweedfs ==4.18"], ["weed"])["weed"]


@contextmanager
def run_seaweedfs() -> Iterator[S3Server]:
    weed = install_seaweedfs()
    server = S3Server(free_port(), secrets.token_hex(10), secrets.token_hex(20), free_port())
    keys = {"accessKey": server.access_key, "secretKey": server.secret_key}
    identity = {"name": "owner", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

        ports = [f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")]
        options = {port: str(free_port()) for port in (*ports, "s3.port.grpc")}
        options |= {"s3.port": str(server.port), "s3.port.iceberg": "0", "s3.config": "s3.json", "dir": name}
        options |= {"filer.port": str(server.filer_port)}
        options |= {"ip": "127.0.0.1", "ip.bind": "127.0.0.1", "master.peers": "none", "master.telemetry": "false"}
        options |= {"volume.max": "1000", "volume.minFreeSpace": "0", "master.volumeSizeLimitMB": "256"}
        options |= {"filer.localSocket": "filer.sock", "s3.localSocket": "s3.sock"}

        with _serve([weed, "server", "-s3", *(f"-{key}={value}" for key, value in options.items())], directory):
            until(lambda: _is_writable(server))
            yield server


@pytest.fixture
def garage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    program = ensure_conda_environment("garage-2.2.0", ["garage ==2.2.0"]) / "bin/garage"
    server = S3Server(free_port(), f"GK{secrets.token_hex(12)}", secrets.token_hex(32))
    directory = tmp_path_factory.mktemp("garage")
    (directory / "garage.toml").write_text(f"""
metadata_dir = "{directory}/meta"
data_dir = "{directory}/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:{free_port()}"
rpc_secret = "{secrets.token_hex(32)}"
[s3_api]
s3_region = "us-east-1"
api_bind_addr = "127.0.0.1:{server.port}"
""")
    command = [str(program), "--config", str(directory / "garage.toml")]

    def run(*arguments: str) -> bytes:
        result = process.run([*command, *arguments], deadline=30)
        assert result.status == 0, result.stderr
        return result.stdout

    with _serve([*command, "server"], directory):
        until(lambda: process.run([*command, "status"], deadline=30).status == 0)
        run("layout", "assign", "--zone", "here", "--capacity", "1G", run("node", "id", "--quiet").decode()[:16])
        run("layout", "apply", "--version", "1")
        run("key", "import", "--yes", server.access_key, server.secret_key)
        run("key", "allow", "--create-bucket", server.access_key)
        yield server
