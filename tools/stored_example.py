"""Add this commit's examples to ``tests/support/stored_examples``: ``python -m tools.stored_example``, as root.

drkit's own commands make them. The first has every format, with Borg, PostgreSQL and an S3 server, and with this
machine as a k3s server in private namespaces. The second has a cluster with etcd, from which a test rebuilds.

Borg records its command line in each archive, so use a checkout whose path may be published.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import cast

from drkit.common.progress import PlainReporter
from drkit.common.state import write_durably
from drkit.sources.kinds import continuous_archives
from drkit.vault.site import open_site
from drkit_lab.postgres import LabPostgres
from tests.support import ROOT
from tests.support.draws import read_commit
from tests.support.hollow.servers import hollow_network
from tests.support.hollow.shop import FIRST_SERVER, configure, deploy_shop
from tests.support.kube.api_server import memory_api
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.postgres import versions
from tests.support.recovery_key import create_recovery_key
from tests.support.s3_servers import S3Bucket, install_seaweedfs, run_seaweedfs
from tests.support.site import PASSPHRASE, Site
from tests.support.stored_examples.contents import (
    CLUSTERS,
    DIRECTORY,
    IN_DUMP,
    ONLY_IN_WAL,
    ORIGINAL_HOME,
    Facts,
    StoredObject,
)
from tests.support.unattended.clock import run_with_own_clock
from tests.support.unattended.cluster import DATA, DATABASE, PROGRAMS, RESTORED_DATABASE, Cluster

_ARCHIVE = DIRECTORY / f"{read_commit()[:8]}.tar.gz"
_CLUSTER_ARCHIVE = CLUSTERS / _ARCHIVE.name
_INVOICE = "paid\n"
_IN_NAMESPACES = "--in-namespaces"


def main() -> int:
    """Download the servers, store the cluster, and start this program again in namespaces without a network."""
    if _ARCHIVE.exists():
        print(f"{_ARCHIVE} exists, and must never change", file=sys.stderr)
        return 1

    versions.bin_dir()
    install_seaweedfs()

    with TemporaryDirectory() as name:
        _store_cluster(Path(name))

    with TemporaryDirectory() as name:
        Path(name).chmod(0o1777)  # PostgreSQL runs as another user
        return run_with_own_clock(Path(name), "tools.stored_example", _IN_NAMESPACES)


def _store_cluster(home: Path) -> None:
    owner = Site(home, cast("LabPostgres", None))  # it backs up no database

    with hollow_network(home) as network:
        server = network.boot("old")
        server.start_k3s(FIRST_SERVER)
        deploy_shop(owner, [server])

        configure(owner, spares=[])
        owner.run("backup")

    stored = [path.name for pattern in ("vault*", "*.key", "kubeconfig") for path in home.glob(pattern)]
    _pack(_CLUSTER_ARCHIVE, home, stored)


def _pack(archive: Path, directory: Path, names: Sequence[str]) -> None:
    archive.parent.mkdir(exist_ok=True)
    subprocess.run(["tar", "--create", "--gzip", "--file", archive, "-C", directory, *names], check=True)

    with (DIRECTORY / "SHA256SUMS").open("a") as checksums:
        checksums.write(f"{hashlib.sha256(archive.read_bytes()).hexdigest()}  {archive.relative_to(DIRECTORY)}\n")

    print(f"{archive.relative_to(ROOT)}: {archive.stat().st_size} bytes")


def _make_example() -> None:
    os.environ["PATH"] = f"{PROGRAMS}:{os.environ['PATH']}"

    with (
        versions.run_server(ORIGINAL_HOME.parent, settings={"max_slot_wal_keep_size": "1GB"}) as postgres,
        memory_api() as api,
        run_seaweedfs() as s3,
    ):
        cluster = Cluster(api, postgres, Random(0))  # noqa: S311 - sample data
        _fill(cluster)

        bucket = s3.create_bucket()
        site = _configure(cluster, bucket)
        facts = _use_drkit(site, bucket)

        (ORIGINAL_HOME / "facts.json").write_text(json.dumps(facts, indent=2))
        (ORIGINAL_HOME / "bucket.json").write_text(json.dumps(_read_objects(bucket), indent=2))

    _pack(_ARCHIVE, ORIGINAL_HOME, ["."])


def _fill(cluster: Cluster) -> None:
    """Create little data, because encrypted backups cannot be compressed, and stay in Git for good."""
    cluster.install("wiki")
    volume = DATA / "storage/wiki"
    for file in volume.iterdir():
        file.unlink()
    (volume / "invoice").write_text(_INVOICE)

    postgres = cluster.postgres
    _execute(postgres, DATABASE, "truncate orders", "alter table orders add primary key (id)")
    _add_order(postgres, IN_DUMP)

    # The system catalogs are most of a base backup.
    for template in ("template0", "template1"):
        _execute(postgres, DATABASE, f"alter database {template} is_template false", f"drop database {template}")
    for database in ("postgres", DATABASE):
        _execute(postgres, database, "delete from pg_description", "delete from pg_statistic")
        _execute(postgres, database, "delete from pg_collation where oid >= 10000", "vacuum full")
    _execute(postgres, DATABASE, "select pg_switch_wal()", "checkpoint")


def _execute(postgres: LabPostgres, database: str, *statements: str) -> None:
    with postgres.dsn(database).connect() as connection:
        connection.execute("set search_path = public")
        for statement in statements:
            connection.execute(statement)


def _add_order(postgres: LabPostgres, note: str) -> None:
    with postgres.dsn(DATABASE).connect() as connection:
        connection.execute("insert into public.orders select count(*), %s from public.orders", [note])


def _configure(cluster: Cluster, bucket: S3Bucket) -> Site:
    environment = {"XDG_STATE_HOME": str(ORIGINAL_HOME / "state"), "XDG_CACHE_HOME": "/run/cache"}
    os.environ.update(environment)
    site = Site(ORIGINAL_HOME / "config", cluster.postgres, environment, forked=True)

    write_durably(site.path / "passphrase", PASSPHRASE)
    write_durably(site.path / "live.dsn", site.postgres.address(DATABASE))
    write_durably(site.path / "spare.dsn", site.postgres.address(RESTORED_DATABASE))

    storage = ORIGINAL_HOME / "storage"
    storage.mkdir()

    settings = {
        "cluster": {
            "name": "shop",
            "kubeconfig": str(kubeconfig(site.path, cluster.api.url)),
            "servers": [{"name": "server", "address": "127.0.0.1"}],
        },
        "vaults": {
            name: {"url": str(storage / name), "passphrase": {"file": "passphrase"}}
            for name in ("cluster", "databases")
        },
        "databases": [{"name": DATABASE, "dsn": {"file": "live.dsn"}, "continuous": True}],
        "copies": {"offsite": bucket.settings(site.path, wal=True, volumes=True)},
        "targets": {"spare": {"databases": [{"name": DATABASE, "dsn": {"file": "spare.dsn"}}]}},
    }
    write_durably(site.config, "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()))
    return site


def _use_drkit(site: Site, bucket: S3Bucket) -> Facts:
    key = create_recovery_key(site)
    key.rename(ORIGINAL_HOME / key.name)
    point = site.run("backup", "--json").json()["point"]

    _add_order(site.postgres, ONLY_IN_WAL)
    for archive in continuous_archives(open_site(site.config), PlainReporter()):
        archive.back_up()

    site.run("backups", "copy")

    # These leave their records in the state directory.
    site.run("verify", "--deep")
    site.run("backups", "prune")
    _execute(site.postgres, DATABASE, "create database template0 template postgres")
    site.run("restore", "--to=spare", f"--point={point['id']}")

    return Facts(
        point=point["id"],
        sources=sorted(source["name"] for source in point["sources"]),
        postgresql=site.postgres.major,
        bucket_url=bucket.url,
        files={
            "volumes*/invoice": _INVOICE,
            "server-files*/**/server/token": (DATA / "server/token").read_text(),
        },
    )


def _read_objects(bucket: S3Bucket) -> list[StoredObject]:
    objects = []
    for item in bucket.versions():
        content = bucket.call("get_object", Key=item["Key"], VersionId=item["VersionId"])["Body"].read()
        objects.append(
            StoredObject(
                key=item["Key"],
                version=item["VersionId"],
                modified=item["LastModified"].isoformat(),
                base64=base64.b64encode(content).decode(),
            )
        )

    return objects


if __name__ == "__main__":
    if _IN_NAMESPACES in sys.argv:
        _make_example()
    else:
        sys.exit(main())
