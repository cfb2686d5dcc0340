"""Get drkit's image onto the nodes without a registry. The vault keeps a copy, for new nodes and after a restore."""

from __future__ import annotations

import gzip
import hashlib
import json
import shutil
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO

from drkit import __version__
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import cluster_machines, connect_machine
from drkit.cluster.views.nodes import NodeView
from drkit.common import process, state
from drkit.common.errors import NoSuchPoint, PreflightFailed, SourceFailed, UsageError
from drkit.common.progress import Reporter
from drkit.common.streams import Write, background_stream
from drkit.common.values import Value
from drkit.config.loader import update_config
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.vault.points import signing
from drkit.vault.points.archive_names import slug
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import OK, SourceEntry
from drkit.vault.site import Site

_BLOCK = 1024**2
_ID_LENGTH = 12
_PARALLEL_NODES = 3
_LIST_SECONDS = 60.0
_BUILD_HINT = "make push-image"
# The label keeps the kubelet's garbage collection away. Earlier images lose it, and are removed once they are unused.
_IMPORT_SCRIPT = """
set -e
gzip -d | k3s ctr images import - >/dev/null
full() { k3s ctr images list -q | grep -e "^$1\\$" -e "/$1\\$"; }
imported=$(full "$1" | head -n 1)
new=${imported%"$1"}$2
for old in $(full 'drkit:.*'); do k3s ctr images label "$old" io.cri-containerd.pinned= >/dev/null; done
k3s ctr images tag --force "$imported" "$new" >/dev/null
k3s ctr images label "$new" io.cri-containerd.pinned=pinned >/dev/null
"""


class ImageArchive(Value):
    """The output of ``docker save``: the ``tag`` that it has, and the ``name`` that it gets from its content."""

    tag: str
    name: str
    architecture: str
    size: int
    sha256: str


class PushedImage(Value):
    """The image for the chart, and the nodes that did not have it before."""

    image: str
    nodes: list[str]


def is_pushed(image: str) -> bool:
    """Return whether an image has no registry."""
    return "/" not in image


def push_image(site: Site, source: IO[bytes], reporter: Reporter) -> PushedImage:
    """Store the output of ``docker save`` in the vault, import it on the nodes, and set ``kubernetes.image``.

    Raises:
        UsageError: the input is no image, or the nodes have another architecture.
        SourceFailed: a node cannot import it.
    """
    nodes = _list_nodes(site)
    with _temporary_archive() as file:
        with file.open("wb") as copy:
            shutil.copyfileobj(source, copy, _BLOCK)
        image = describe_archive(file)
        if other := [node for node in nodes if node.architecture != image.architecture]:
            message = f"the image is for {image.architecture}, but {other[0].name} is {other[0].architecture}"
            raise UsageError(message, f"{_BUILD_HINT} ARCH={other[0].architecture}")
        _store(site, file, image, reporter)
        imported = _import(_nodes_without(site, nodes, image.name), file, image, reporter)
    update_config(site.file, {("kubernetes", "image"): image.name})
    return PushedImage(image=image.name, nodes=imported)


def restore_image(site: Site, name: str, reporter: Reporter) -> PushedImage:
    """Import an image from the vault on the nodes that do not have it.

    Raises:
        PreflightFailed: the vault does not have it, or only for another architecture.
        VerificationFailed: it is not the image that was stored.
    """
    nodes = _list_nodes(site)
    missing = _nodes_without(site, nodes, name)
    if not missing:
        return PushedImage(image=name, nodes=[])
    vault = site.vaults[site.config.cluster.vaults[0]]
    archive = _archive_name(site, name)
    comment = vault.comments([archive]).get(archive)
    image = ImageArchive.model_validate(signing.decode_record("image", comment, site.verifier)) if comment else None
    if image is None or image.name != name or any(node.architecture != image.architecture for node in nodes):
        raise PreflightFailed(f"{missing[0].name} needs drkit's image {name}", f"{_BUILD_HINT}, then helm upgrade")
    entry = SourceEntry(
        name=name, kind="image", vault=vault.name, status=OK, archive=archive, size=image.size, sha256=image.sha256
    )
    with _temporary_archive() as file:
        with reporter.task(f"reading {name}"), open_checked(vault, entry) as reader, file.open("wb") as copy:
            copy.writelines(iter(partial(reader.read, _BLOCK), b""))
        return PushedImage(image=name, nodes=_import(missing, file, image, reporter))


def describe_archive(file: Path) -> ImageArchive:
    """Read the manifest of an image (https://github.com/moby/docker-image-spec), or raise ``UsageError``."""
    try:
        with tarfile.open(file, "r:") as archive:

            def read(name: str) -> bytes:
                member = archive.extractfile(name)
                return member.read() if member else b""

            (manifest,) = json.loads(read("manifest.json"))
            tag = manifest["RepoTags"][0]
            config = read(manifest["Config"])
            architecture = json.loads(config)["architecture"]
    except (tarfile.TarError, LookupError, TypeError, ValueError) as error:
        raise UsageError("expected the output of docker save for one image with a tag", _BUILD_HINT) from error
    with file.open("rb") as content:
        sha256 = hashlib.file_digest(content, "sha256").hexdigest()
    name = f"drkit:{__version__}-{hashlib.sha256(config).hexdigest()[:_ID_LENGTH]}"
    return ImageArchive(tag=tag, name=name, architecture=architecture, size=file.stat().st_size, sha256=sha256)


@contextmanager
def _temporary_archive() -> Iterator[Path]:
    with state.workspace(state.cache_dir()) as directory:
        yield directory / "image.tar"


def _archive_name(site: Site, image: str) -> str:
    return f"{site.slug}.image-{slug(image)}"


def _store(site: Site, file: Path, image: ImageArchive, reporter: Reporter) -> None:
    """Store it uncompressed, so that Borg keeps each layer once."""
    name = site.config.cluster.vaults[0]
    archive = _archive_name(site, image.name)
    signer = signing.existing_signer(site.config)
    if signer is None:
        raise NoSuchPoint("there is no backup yet", "drkit init --kubernetes")
    if site.vaults[name].comments([archive]):
        return

    def copy(write: Write) -> dict[str, object]:
        for block in _blocks(file):
            write(block)
        return {}

    comment = signing.encode_record("image", image.model_dump(), signer)
    with (
        site.lock_vaults([name], "drkit kubernetes push-image", reporter),
        reporter.task(f"storing the image in vault {name}") as task,
        background_stream(copy, lambda: None) as stream,
    ):
        site.vaults[name].store(archive, stream, file_name=file.name, comment=comment, progress=task.update)


def _list_nodes(site: Site) -> tuple[NodeView, ...]:
    return cluster_machines(site.config.cluster, ChartRelease.of(site.config).api)


def _nodes_without(site: Site, nodes: tuple[NodeView, ...], image: str) -> list[Node]:
    def has_image(node: Node) -> bool:
        result = node.run(["k3s", "ctr", "images", "list", "-q"], deadline=_LIST_SECONDS)
        if result.status != 0:
            raise SourceFailed(f"{node.name}: cannot list the images: {process.tail(result.stderr)}")
        return any(line.endswith(f"/{image}") for line in result.stdout.decode().splitlines())

    connections = (connect_machine(site.config.cluster, node) for node in nodes)
    return [node for node in connections if not has_image(node)]


def _import(nodes: list[Node], file: Path, image: ImageArchive, reporter: Reporter) -> list[str]:
    if not nodes:
        return []
    packed = file.with_suffix(".gz")
    with reporter.task("compressing the image"), gzip.open(packed, "wb", compresslevel=1) as output:
        output.writelines(_blocks(file))

    def send(node: Node) -> str:
        with reporter.task(f"importing the image on {node.name}"):
            argv = ["sh", "-c", _IMPORT_SCRIPT, "sh", image.tag, image.name]
            node.pipe(argv, _blocks(packed), size=packed.stat().st_size)
        return node.name

    with process.thread_pool(_PARALLEL_NODES, "image") as pool:
        return list(pool.map(send, nodes))


def _blocks(file: Path) -> Iterator[bytes]:
    with file.open("rb") as content:
        yield from iter(partial(content.read, _BLOCK), b"")
