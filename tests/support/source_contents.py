"""How a test puts any bytes into the source of each kind in ``every_kind``, and how it finds them again."""

from __future__ import annotations

import base64
import gzip
import io
import shutil
import sqlite3
import subprocess
import tarfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from tests.support.every_kind import IMAGE, SERVER, EveryKind
from tests.support.kube.api_server import CONFIG_MAPS, NAMESPACES
from tests.support.kube.command_pod import PODS
from tests.support.oci_images import ImageBlobs, running_pod, write_containerd

WITHOUT_BULK = ("topology", "globals")
"""These kinds describe machines and roles. They hold no data of an application."""
_ROW_BYTES = 512 * 1024
"""Fits into a ConfigMap."""


@dataclass(frozen=True, kw_only=True)
class LiveContent:
    """Content that can be restored into a running cluster. ``selector`` names it, if its source's name does not."""

    write: Callable[[bytes], object]
    read: Callable[[], bytes]
    lose: Callable[[], object]
    selector: str = ""


@dataclass(frozen=True, kw_only=True)
class MachineContent:
    """Content that only a rebuild puts back in place. ``read`` takes what ``drkit extract`` has written."""

    write: Callable[[bytes], object]
    read: Callable[[Path], bytes]


def content_of(world: EveryKind, kind: str) -> LiveContent | MachineContent:
    """Return access to the content of a kind's example. A new kind must be added here."""
    contents: dict[str, LiveContent | MachineContent] = {
        "datastore": _in_datastore(world),
        "server-files": _in_node_file(world, f"{SERVER}/manifests/chart.tgz"),
        "etcd-host": _in_node_file(world, "/srv/bin/etcdutl"),
        "images": _in_image(world),
        "manifests": _in_config_maps(world),
        "database": _in_postgres(world),
        "volumes": _in_file(world.volume / "invoice"),
        "command": _in_redis(world),
    }
    return contents[kind]


def _rows(content: bytes) -> list[tuple[int, bytes]]:
    return [(start, content[start : start + _ROW_BYTES]) for start in range(0, len(content), _ROW_BYTES)]


def _in_file(file: Path) -> LiveContent:
    return LiveContent(write=file.write_bytes, read=file.read_bytes, lose=file.unlink)


def _in_postgres(world: EveryKind) -> LiveContent:
    def write(content: bytes) -> None:
        with world.live_database.connect() as session:
            session.execute("drop table if exists public.bulk; create table public.bulk (start int, data bytea)")
            session.cursor().executemany("insert into public.bulk values (%s, %b)", _rows(content))

    def read() -> bytes:
        with world.live_database.connect() as session:
            return b"".join(
                data for (data,) in session.execute("select data from public.bulk order by start", binary=True)
            )

    def lose() -> None:
        with world.live_database.connect() as session:
            session.execute("drop table public.bulk, public.orders")

    return LiveContent(write=write, read=read, lose=lose)


def _read_sqlite(file: Path, query: str) -> bytes:
    with closing(sqlite3.connect(file)) as database:
        return b"".join(data for (data,) in database.execute(query))


def _in_redis(world: EveryKind) -> LiveContent:
    def run(*arguments: str, stdin: bytes = b"") -> bytes:
        argv = [*world.redis_cli, "--raw", *arguments]
        return subprocess.run(argv, input=stdin, env=world.pod.env, capture_output=True, check=True).stdout

    return LiveContent(
        write=lambda content: run("-x", "set", "bulk", stdin=content),
        read=lambda: run("get", "bulk").removesuffix(b"\n"),
        lose=lambda: run("flushall"),
    )


def _in_config_maps(world: EveryKind) -> LiveContent:
    api = world.pod.memory

    def write(content: bytes) -> None:
        api.objects[NAMESPACES.path] = []
        api.objects[CONFIG_MAPS.path] = []
        api.add(NAMESPACES, {"metadata": {"name": "bulk", "creationTimestamp": "2020-01-01T00:00:00Z"}})
        for start, data in _rows(content):
            metadata = {"namespace": "bulk", "name": f"part-{start:010}"}
            api.add(CONFIG_MAPS, {"metadata": metadata, "binaryData": {"part": base64.b64encode(data).decode()}})

    def read() -> bytes:
        parts = [item for item in api.objects[CONFIG_MAPS.path] if item["metadata"]["namespace"] == "bulk"]
        parts.sort(key=lambda item: item["metadata"]["name"])
        return b"".join(base64.b64decode(item["binaryData"]["part"]) for item in parts)

    return LiveContent(write=write, read=read, lose=lambda: write(b""), selector="namespace/bulk")


def _in_datastore(world: EveryKind) -> MachineContent:
    def write(content: bytes) -> None:
        insert = "insert into kine (name, created, deleted, value) values ('/bulk/' || ?, 1, 0, ?)"
        with closing(sqlite3.connect(world.node.path(f"{SERVER}/db/state.db"))) as database, database:
            database.executemany(insert, _rows(content))

    def read(extracted: Path) -> bytes:
        return _read_sqlite(extracted, "select value from kine where name like '/bulk/%' order by id")

    return MachineContent(write=write, read=read)


def _in_node_file(world: EveryKind, path: str) -> MachineContent:
    def write(content: bytes) -> None:
        world.node.path(path).parent.mkdir(exist_ok=True)
        world.node.path(path).write_bytes(content)

    def read(extracted: Path) -> bytes:
        if extracted.is_dir():
            return (extracted / path.lstrip("/")).read_bytes()
        return _largest_member(extracted.read_bytes())

    return MachineContent(write=write, read=read)


def _in_image(world: EveryKind) -> MachineContent:
    def write(content: bytes) -> None:
        blobs = ImageBlobs()
        image = blobs.add_image({"shop": content})
        shutil.rmtree(world.node.path("/srv/bin/containerd"))
        write_containerd(world.node.path("/srv/bin"), blobs, {IMAGE: image})

        world.pod.memory.objects[PODS.path] = []
        world.pod.memory.add(PODS, running_pod(world.node.name, IMAGE, image["digest"]))

    def read(extracted: Path) -> bytes:
        layer = _largest_member(extracted.read_bytes())
        return _largest_member(gzip.decompress(layer))

    return MachineContent(write=write, read=read)


def _largest_member(archive: bytes) -> bytes:
    with tarfile.open(fileobj=io.BytesIO(archive)) as members:
        file = members.extractfile(max(members, key=lambda member: member.size))
        assert file is not None
        return file.read()
