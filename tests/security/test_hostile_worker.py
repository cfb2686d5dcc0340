"""Root on a worker, and a pod that has a volume, attack drkit while it backs up and restores that volume."""

import io
import os
import subprocess
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgpack
import pytest

from drkit.backup.create_point import create_point
from drkit.common.clock import SystemClock
from drkit.common.errors import RestoreFailed, SourceFailed, VerificationFailed, WrongKey
from drkit.common.progress import PlainReporter
from drkit.sources.volumes.agent.protocol import Failure, Progress, Result, Sign, Signature, encode_frame
from drkit.sources.volumes.files import unpack_files
from drkit.sources.volumes.job import VolumeMounts, build_job
from drkit.sources.volumes.repository_routes import RelayedRoute
from drkit.vault.borg import BorgVault, find_borg
from tests.support.restore.step_runner import make_config
from tests.support.tcp_proxy import CuttingProxy
from tests.support.vault.several_vaults import Source
from tests.support.volume_fixtures import (
    direct,  # noqa: F401 - fixtures
    node_host,  # noqa: F401 - fixtures
    over_ssh,  # noqa: F401 - fixtures
    proxy,  # noqa: F401 - fixtures
    site,  # noqa: F401 - fixtures
)
from tests.support.volume_site import VolumeSite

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


def test_worker_gets_only_the_secrets_of_its_own_volume(direct: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    received = bytearray()
    attach = direct.node.attach

    @contextmanager
    def eavesdrop(argv: Sequence[str]) -> Iterator[Any]:
        assert direct.repository.passphrase not in " ".join(argv)
        with attach(argv) as running:
            write = running.write
            monkeypatch.setattr(running, "write", lambda data: (received.extend(data), write(data)))  # type: ignore[func-returns-value]
            yield running

    monkeypatch.setattr(direct.node, "attach", eavesdrop)
    (direct.root / "large").write_bytes(os.urandom(3_000_000))
    direct.back_up()
    vault = direct.site.vaults["cluster"]
    own = direct.repository
    other = vault.linked_name(direct.site.slug, "volumes/other/data")
    keys = (vault.repository.ssh.key, vault.repository.ssh.volume_key, direct.directory / "signing.key")
    secrets = [vault.passphrase, other, vault.linked(other).passphrase, vault.info().repository_id]
    secrets += [max(key.read_text().split(), key=len) for key in keys if key]
    assert own.passphrase.encode() in received
    assert [secret for secret in secrets if secret.encode() in received] == []
    assert len(received) < 100_000
    stored = b"".join(
        path.read_bytes() for path in (direct.directory / "cache of the node").rglob("*") if path.is_file()
    )
    assert own.passphrase.encode() not in stored
    with pytest.raises(WrongKey):
        BorgVault("cluster", vault.repository, own.passphrase).info()


def test_relay_reaches_one_repository_and_only_appends(site: VolumeSite) -> None:
    site.back_up()
    route = RelayedRoute(site.repository)
    responses = bytearray()
    negotiate = msgpack.packb([1, 1, "negotiate", [{"client_version": [1, 4, 0, -1]}]], use_bin_type=False)

    def call(method: str, **arguments: object) -> bytes:
        return bytes(msgpack.packb({"i": 2, "m": method, "a": arguments}, use_bin_type=False))

    route.connect(lambda block: responses.extend(block) if isinstance(block, bytes) else None)
    route.forward(negotiate + call("open", path=site.site.vaults["cluster"].repository.url, exclusive=True))
    route.forward(call("put", id=bytes([1]) * 32, data=b"junk") + call("commit", compact=True))
    for method in ("save_key", "destroy", "check"):
        with pytest.raises(SourceFailed, match="not allowed"):
            route.forward(call(method))
    route.disconnect()
    assert bytes.fromhex(site.repository.info().repository_id) in responses
    assert Path(site.repository.repository.url, "transactions").exists(), "only append-only mode writes this log"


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
        encode_frame(Sign("AAAA")),
        encode_frame(Progress("much")),  # type: ignore[arg-type]
        encode_frame(Signature("AAAA")),
        encode_frame(Failure("SourceFailed", "")).replace(b"message", b"unknown"),
    ],
    ids=[
        "huge frame",
        "forged result",
        "terminal codes",
        "unknown error",
        "signature",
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


def test_pod_cannot_redirect_a_restore_to_the_node(direct: VolumeSite, proxy: CuttingProxy) -> None:
    """The pod replaces a directory with a symlink while root fills it."""
    (direct.root / "swapped").mkdir()
    for number in range(30):
        (direct.root / f"swapped/{number}").write_bytes(os.urandom(1_000_000))
    direct.back_up()
    (outside := direct.directory / "outside").mkdir()
    for restore, directory in ((direct.load, "swapped"), (direct.merge, ".drkit-restore/files/swapped")):

        def swap(swapped: Path = direct.root / directory) -> None:
            swapped.rename(swapped.with_name("moved"))
            swapped.symlink_to(outside)

        direct.lose_files()
        proxy.on_limit = swap
        proxy.cut_after(15_000_000, downstream=True)
        with suppress(RestoreFailed):
            restore()
            assert direct.steps.unrestored
        assert proxy.limit is None
        assert not list(outside.iterdir())


def test_job_has_one_volume_and_no_credentials() -> None:
    mounts = VolumeMounts(node="k3s-w1", volume="/data/one", cache="/var/cache/drkit/1", writable=False)
    pod = build_job(make_config(volume_image="drkit:1"), mounts)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert [volume["hostPath"]["path"] for volume in pod["volumes"] if "emptyDir" not in volume] == [
        mounts.volume,
        mounts.cache,
    ]
    assert (pod["automountServiceAccountToken"], container["volumeMounts"][0]["readOnly"]) == (False, True)
    assert container["securityContext"]["capabilities"] == {
        "drop": ["ALL"],
        "add": ["DAC_OVERRIDE", "FOWNER", "SETGID", "SETUID"],
    }
    assert not {"env", "envFrom"} & container.keys()
