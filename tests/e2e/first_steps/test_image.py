"""The container image, and the other CPU architecture in QEMU."""

from __future__ import annotations

import platform
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest

from drkit_lab.docker_engine import connect
from drkit_lab.ports import free_port
from tests.support import ROOT
from tests.support.installation import AUTHORITIES, build_image
from tests.support.site import Site, finish
from tests.support.stages import variants
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(7200)]

OTHER_MACHINE = "x86_64" if platform.machine() == "aarch64" else "aarch64"
_SERVER = """
PATH=/usr/lib/postgresql/17/bin:$PATH
initdb --no-sync --auth=trust --username=postgres --locale=C.UTF-8 data
exec postgres -D data -k /tmp -h 127.0.0.1 -p "$0" -c max_slot_wal_keep_size=1GB
"""
_SCHEMA = """
create extension pg_trgm;
create table notes (id int primary key, note text, tags jsonb, part float8, price numeric, flag "char", at timestamptz);
create index on notes using gin (note gin_trgm_ops);
create index on notes using gist (note gist_trgm_ops);
create index on notes using gin (tags);
create index on notes using hash (note);
"""
_INSERT = """
insert into notes
select id, 'Grüße, 世界 ' || id, jsonb_build_object('ü', id), 1 / id::float8, id / 7.0,
       (id %% 256 - 128)::"char", clock_timestamp()
from generate_series(%s::int, %s::int) as id
"""
_ROWS = "select notes::text from notes order by id"
_DOWNLOAD_AND_RUN = """
import subprocess, sys
from drkit.sources.downloads.catalog import server_download
from drkit.sources.downloads.store import ensure_download

server, series = sys.argv[1:]
programs = ensure_download(server_download(server, series))
subprocess.run([programs / server, "--version"], check=True)
"""


@pytest.mark.parametrize("machine", variants(["x86_64", "aarch64"], main=[platform.machine()], others="release"))
def test_database_is_backed_up_verified_and_restored_in_the_image(machine: str) -> None:
    output = subprocess.check_output([ROOT / "tools/check-image", build_image(machine)], text=True)
    assert f"passed on {machine} as user 10001" in output


@pytest.mark.parametrize(
    ("server", "series"), [("mariadbd", "10.11"), ("redis-server", "7.2")], ids=["Debian", "conda"]
)
def test_server_is_downloaded_with_the_restrictions_of_a_pod(server: str, series: str) -> None:
    restrictions = ["--read-only", "--cap-drop=ALL", "--security-opt=no-new-privileges", "--volume=/tmp"]
    downloads = [
        "--env=DRKIT_COMPONENT=verify-deep",
        "--env=DRKIT_DOWNLOAD_PROGRAMS=1",
        "--env=DRKIT_PROGRAMS_DIR=/tmp/programs",
    ]
    authorities = [f"--volume={AUTHORITIES}:/authorities.pem:ro", "--env=SSL_CERT_FILE=/authorities.pem"]

    python = ["docker", "run", "--rm", *restrictions, *downloads, *authorities, "--entrypoint=python3", build_image()]
    version = subprocess.check_output([*python, "-c", _DOWNLOAD_AND_RUN, server, series], text=True)

    assert f"{series}." in version


@pytest.fixture
def foreign_server() -> Iterator[tuple[str, Any]]:
    """Yield the address and the container of Debian's PostgreSQL for the other architecture."""
    image = build_image(OTHER_MACHINE)
    port = free_port()
    container = connect().containers.run(
        image, ["bash", "-ec", _SERVER, str(port)], entrypoint=["tini", "--"], network_mode="host", detach=True
    )
    try:
        until(lambda: b"ready to accept connections" in container.logs(), 600, 1)
        yield f"host=127.0.0.1 port={port} user=postgres dbname=postgres", container
    finally:
        container.remove(force=True)


@pytest.mark.release
def test_wal_of_the_other_architecture_is_recovered(foreign_server: tuple[str, Any], site: Site) -> None:
    address, container = foreign_server
    site.write({"shop": "postgres"}, targets={"shop": "restored"})
    site.config.write_text(site.config.read_text().replace("from-0.dsn}", "from-0.dsn}, continuous: true"))
    (site.path / "from-0.dsn").write_text(address)
    with psycopg.connect(address, autocommit=True) as source, ExitStack() as stack:
        assert source.execute("select version() like %s", [f"% on {OTHER_MACHINE}-%"]).fetchall() == [(True,)]
        source.execute(_SCHEMA)
        source.execute(_INSERT, [1, 500])
        site.run("backup")
        archiver = site.start("setup", "schedule", "run", "--only-wal")
        stack.callback(finish, archiver)
        stack.callback(archiver.kill)
        source.execute(_INSERT, [501, 2500])
        source.execute("update notes set note = upper(note) where id % 3 = 0; delete from notes where id % 10 = 0")
        rows = source.execute(_ROWS).fetchall()
        found = _search(source)
        ((lsn,),) = source.execute("select pg_current_wal_lsn()")
        archived = "select from pg_replication_slots where restart_lsn >= %s"
        until(lambda: source.execute(archived, [lsn]).rowcount, 600, 1)
    container.kill()

    assert "read all tables" in site.run("verify", "--deep").err
    assert "shop: recovered to" in site.run("restore", "--to", "spare").err
    with site.connect("restored") as restored:
        restored.execute("set timezone = UTC")
        assert (restored.execute(_ROWS).fetchall(), _search(restored)) == (rows, found)
    assert (len(rows), found) == (2250, 1500)


def _search(connection: psycopg.Connection[Any]) -> Any:
    """Use a trigram index, whose order differs between the architectures for text that is not ASCII."""
    connection.execute("set enable_seqscan = off")
    return connection.execute("select count(*) from notes where note like '%Grüße%'").fetchall()[0][0]
