"""Every kind of source comes back from real Borg with more data than any buffer in drkit holds."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from drkit.backup.verify.run import VerifyRequest, verify
from drkit.common.progress import PlainReporter
from drkit.config.loader import update_config
from drkit.restore.extract_files import extract
from drkit.restore.run import restore
from drkit.restore.undo import live_changes
from drkit.restore.undo.run import undo
from drkit.sources.kinds import KINDS
from drkit.steps.request import RestoreRequest
from drkit.vault.site import open_site
from drkit_lab.postgres import LabPostgres
from tests.support.draws import draw
from tests.support.every_kind import EveryKind, every_kind
from tests.support.kube.api_server import DEPLOYMENTS, GATE_KINDS, NAMESPACES
from tests.support.kube.command_pod import PODS
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.site import PASSPHRASE
from tests.support.sizes import beyond_buffers, beyond_output_limits, incompressible
from tests.support.source_contents import WITHOUT_BULK, LiveContent, content_of
from tests.support.volume_site import NODES


@pytest.fixture
def world(
    tmp_path: Path, postgres: LabPostgres, database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[EveryKind]:
    """Yield the site with Borg as its vaults. Its targets are the live cluster and the live database."""
    live = database()
    with every_kind(tmp_path, postgres, live, live) as created:
        monkeypatch.setenv("UNUSED", PASSPHRASE)
        monkeypatch.setattr(live_changes, "start_discovery", lambda _: created.discovery)
        update_config(created.site.file, {("cluster", "kubeconfig"): str(kubeconfig(tmp_path, created.pod.memory.url))})
        created.site = open_site(created.site.file)

        api = created.pod.memory
        api.resources += GATE_KINDS
        api.add(NAMESPACES, {"metadata": {"name": "shop"}}, {"metadata": {"name": "docfast"}})
        metadata = {"namespace": "shop", "name": "db"}
        status = {"updatedReplicas": 1, "availableReplicas": 1}
        api.add(DEPLOYMENTS, {"metadata": metadata, "spec": {"replicas": 1}, "status": status})
        (node,) = api.objects[NODES.path]
        node["status"] = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
        for pod in api.objects[PODS.path]:
            pod["metadata"].setdefault("uid", pod["metadata"]["name"])

        yield created

    with postgres.dsn("postgres").connect() as admin:
        for (kept,) in admin.execute("select datname from pg_database where datname ^@ 'drkit_before_'").fetchall():
            admin.execute(f'drop database "{kept}"')


def digest(content: bytes) -> str:
    """Keep pytest from printing the difference of megabytes."""
    return hashlib.sha256(content).hexdigest()


_BULK_KINDS = [kind for kind in KINDS if kind not in WITHOUT_BULK]
_CASES = [
    *((kind, beyond_buffers) for kind in draw(_BULK_KINDS, 1)),
    *((kind, beyond_output_limits) for kind in draw(["datastore", "command"], 1)),  # from a node, or from a pod
]


@pytest.mark.release
@pytest.mark.timeout(1800)  # manifests are compressed and parsed in each of many passes
@pytest.mark.parametrize(("kind", "size"), _CASES)
def test_large_source_comes_back(world: EveryKind, kind: str, size: Callable[[], int]) -> None:
    example = world.examples[kind]
    content = content_of(world, kind)
    original = incompressible(size())
    content.write(original)

    companions = ["globals/shop"] if kind == "database" else []
    assert world.back_up(world.sources(example.source, *companions)).complete
    assert verify(world.site, VerifyRequest(point="latest", deep=True), PlainReporter()).verified

    if not isinstance(content, LiveContent):
        request = RestoreRequest(only=(example.source,))
        (extracted,) = extract(world.site, request, world.directory / "extracted", PlainReporter()).files
        assert digest(content.read(extracted)) == digest(original)
        return

    selector = content.selector or example.source
    content.lose()
    request = RestoreRequest(target="new" if KINDS[kind].needs_cluster else "spare", only=(selector,))
    assert restore(world.site, request, print, PlainReporter()).verified
    assert digest(content.read()) == digest(original)

    mistake = incompressible(size(), seed=1)
    content.write(mistake)
    request = RestoreRequest(only=(selector,))
    undone = undo(world.site, request, print, PlainReporter())
    assert digest(content.read()) == digest(original)

    _program, _command, *selectors, _option, point = shlex.split(undone.revert)
    undo(world.site, request.replace(only=tuple(selectors), point=point), print, PlainReporter())
    assert digest(content.read()) == digest(mistake)
