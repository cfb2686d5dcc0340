"""Root on a worker, and a pod that has a volume, attack drkit while it backs up and restores that volume."""

import io
import os
import subprocess
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import Queue
from typing import Any

import msgpack
import pytest

from drkit.backup.create_point import create_point
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.cluster.workloads.claims import node_names
from drkit.common.clock import SystemClock
from drkit.common.errors import RestoreFailed, SourceFailed, VerificationFailed, WrongKey
from drkit.common.progress import PlainReporter
from drkit.sources.volumes.agent.protocol import Disconnected, Failure, Frame, Progress, Result, encode_frame
from drkit.sources.volumes.files import unpack_files
from drkit.sources.volumes.repository_routes import RelayedRoute
from drkit.vault.borg import BorgVault
from drkit_lab.packages import find_borg
from drkit_lab.storage_box_server import BorgServer
from tests.support.tcp_proxy import CuttingProxy
from tests.support.vault.several_vaults import Source
from tests.support.volume_fixtures import (
    node_host,  # noqa: F401 - fixtures
    over_ssh,  # noqa: F401 - fixtures
    proxy,  # noqa: F401 - fixtures
    relayed,  # noqa: F401 - fixtures
    site,  # noqa: F401 - fixtures
)
from tests.support.volume_site import VolumeSite, contents
from tests.support.waiting import until

# ruff: noqa: F811 - a test names the imported fixtures
pytestmark = pytest.mark.slow


def borg(repository: BorgVault, *arguments: str, stdin: bytes = b"") -> None:
    """Run Borg with what a worker has learned."""
    home = str(Path(repository.repository.url).parents[1] / "attacker")
    environment = {
        "BORG_PASSPHRASE": repository.passphrase,
        "BORG_BASE_DIR": home,
        "BORG_REPO": repository.repository.url,
    }
    subprocess.run([find_borg(), *arguments], input=stdin, env=environment, check=True)


def test_worker_gets_only_the_secrets_of_its_own_volume(relayed: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    received = bytearray()
    attach = relayed.node.attach

    @contextmanager
    def eavesdrop(argv: Sequence[str]) -> Iterator[Any]:
        assert relayed.repository.passphrase not in " ".join(argv)
        with attach(argv) as running:
            write = running.write
            monkeypatch.setattr(running, "write", lambda data: (received.extend(data), write(data)))  # type: ignore[func-returns-value]
            yield running

    monkeypatch.setattr(relayed.node, "attach", eavesdrop)
    relayed.back_up()
    vault = relayed.site.vaults["cluster"]
    own = relayed.repository
    other = vault.linked_name(relayed.site.slug, "volumes/other/data")
    keys = (vault.repository.ssh.key, relayed.directory / "signing.key")
    secrets = [vault.passphrase, vault.linked(other).passphrase]
    secrets += [max(key.read_text().split(), key=len) for key in keys if key]
    assert own.passphrase.encode() in received
    assert [secret for secret in secrets if secret.encode() in received] == []
    stored = b"".join(
        path.read_bytes() for path in (relayed.directory / "cache of the node").rglob("*") if path.is_file()
    )
    assert own.passphrase.encode() not in stored
    with pytest.raises(WrongKey):
        BorgVault("cluster", vault.repository, own.passphrase).info()


def borg_request(method: str, **arguments: object) -> bytes:
    return bytes(msgpack.packb({"i": 2, "m": method, "a": arguments}, use_bin_type=False))


def open_connections(port: int) -> int:
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    established = "01"
    return sum(peer.endswith(f":{port:04X}") and state == established for _, _, peer, state, *_ in sockets)


def test_worker_that_knows_all_names_reaches_only_its_own_repository(
    relayed: VolumeSite, borg_server: BorgServer, proxy: CuttingProxy
) -> None:
    """The vault's key is not even append-only here, so only the relay stands in the way."""
    vault = relayed.site.vaults["cluster"]
    own = vault.linked("own")
    other = vault.linked("other")
    for repository in (vault, own, other):
        repository.create()
    vault.disconnect()

    volumes = borg_server.storage / "vault-volumes"
    victims = (borg_server.storage / "vault", volumes / "other")
    before = [contents(victim) for victim in victims]
    assert all(before)

    route = RelayedRoute(own)
    negotiate = msgpack.packb([1, 1, "negotiate", [{"client_version": [1, 4, 0, -1]}]], use_bin_type=False)
    ruin = borg_request("put", id=bytes(32), data=b"no manifest") + borg_request("commit", compact=True)
    open_in_old_format = msgpack.packb([1, 2, "open", [str(volumes / "other"), False, 1, False]], use_bin_type=False)

    with route.open() as access:
        assert str(proxy.port) not in access.url + access.shell

        for victim in victims:
            responses: Queue[Frame] = Queue()
            route.connect(responses.put)
            route.forward(negotiate + borg_request("open", path=str(victim), exclusive=True, append_only=False) + ruin)
            responses.get()
            assert open_connections(proxy.port) == 1

        for request in (open_in_old_format, *map(borg_request, ("save_key", "destroy", "check"))):
            with pytest.raises(SourceFailed, match="not allowed"):
                route.forward(request)
        route.disconnect()

    assert [contents(victim) for victim in victims] == before
    commits = (volumes / "own/transactions").read_text().splitlines()  # only append-only mode writes this log
    assert len(commits) == len(victims)


@pytest.mark.parametrize("worker", ["a-worker", "z-worker"])
def test_copied_hostname_label_gains_no_volume(worker: str) -> None:
    for label, expected in {"k3s-w1": {"k3s-w1": "k3s-w1"}, "not its name": {}}.items():
        nodes = [{"metadata": {"name": name, "labels": {HOSTNAME_LABEL: label}}} for name in sorted(["k3s-w1", worker])]
        assert node_names(nodes) == expected


def test_replaced_archive_is_not_restored(site: VolumeSite) -> None:
    linked = site.back_up().linked
    assert linked
    borg(site.repository, "delete", f"::{linked.archive}")
    borg(site.repository, "create", f"::{linked.archive}", "-", stdin=b"planted")
    with pytest.raises(VerificationFailed, match="is missing or was replaced"):
        site.load()
    assert not list(site.root.iterdir())


def test_crafted_archive_writes_nothing_outside_its_directory(site: VolumeSite) -> None:
    entry = site.back_up()
    outside = site.directory / "outside"
    outside.mkdir()
    (outside / "secret").write_text("of drkit's machine")
    attacks = {
        "symlink": [("a", tarfile.SYMTYPE, str(outside)), ("a/file", tarfile.REGTYPE, "")],
        "replaced": [("a", tarfile.DIRTYPE, ""), ("a", tarfile.SYMTYPE, str(outside)), ("a/file", tarfile.REGTYPE, "")],
        "link": [("a", tarfile.SYMTYPE, str(outside)), ("b", tarfile.LNKTYPE, "a/secret")],
    }

    for name, members in attacks.items():
        content = io.BytesIO()
        with tarfile.open(fileobj=content, mode="w") as archive:
            for path, kind, target in members:
                member = tarfile.TarInfo(path)
                member.type = kind
                member.linkname = target
                archive.addfile(member)
        borg(site.repository, "import-tar", f"::{name}", "-", stdin=content.getvalue())
        assert entry.linked
        linked = entry.linked.replace(archive=name, archive_id=site.repository.archives()[-1].archive_id)

        (output := site.directory / name).mkdir()
        with pytest.raises(VerificationFailed, match="unsafe entry"), PlainReporter().task(name) as task:
            unpack_files(site.site.vaults["cluster"], entry.replace(linked=linked), ["."], output, task)

    assert [(path.name, path.stat().st_nlink) for path in outside.iterdir()] == [("secret", 1)]


@pytest.mark.parametrize(
    "output",
    [
        b"\1\xff\xff\xff\xff",
        encode_frame(Result({"archive": "../cluster"})),
        encode_frame(Failure("SourceFailed", "\x1b[2J" * 10_000)),
        encode_frame(Failure("KeyboardInterrupt", "")),  # type: ignore[arg-type]
        encode_frame(b"a request"),
        encode_frame(Progress("much")),  # type: ignore[arg-type]
        encode_frame(Disconnected()),
        encode_frame(Failure("SourceFailed", "")).replace(b"message", b"unknown"),
    ],
    ids=[
        "huge frame",
        "forged result",
        "terminal codes",
        "unknown error",
        "no connection",
        "wrong type",
        "wrong side",
        "malformed",
    ],
)
def test_lying_agent_costs_only_its_volume(site: VolumeSite, output: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    (site.directory / "lie").write_bytes(output)
    attach = site.node.attach
    monkeypatch.setattr(site.node, "attach", lambda _: attach(["cat", str(site.directory / "lie"), "-"]))
    sources: list[Any] = [site.cluster.source(site.node), Source("globals/shop", vaults=("cluster",), kind="globals")]
    neighbor, volume = create_point(site.site, sources, SystemClock(), PlainReporter()).descriptor.sources
    assert (neighbor.ok, volume.ok, volume.error.isprintable()) == (True, False, True)


def test_pod_cannot_redirect_a_restore_to_the_node(relayed: VolumeSite, proxy: CuttingProxy) -> None:
    """The pod replaces a directory with a symlink while root fills it."""
    (relayed.root / "swapped").mkdir()
    for number in range(45):
        (relayed.root / f"swapped/{number}").write_bytes(os.urandom(1_000_000))
    relayed.back_up()
    (outside := relayed.directory / "outside").mkdir()
    for restore, directory in ((relayed.load, "swapped"), (relayed.merge, ".drkit-restore/files/swapped")):

        def swap(swapped: Path = relayed.root / directory) -> None:
            until(swapped.is_dir)  # the data passes the proxy before the agent unpacks it
            swapped.rename(swapped.with_name("moved"))
            swapped.symlink_to(outside)

        relayed.lose_files()
        proxy.on_limit = swap
        proxy.cut_after(30_000_000, downstream=True)
        with suppress(RestoreFailed):
            restore()
            assert relayed.steps.unrestored
        assert proxy.limit is None
        assert not list(outside.iterdir())
