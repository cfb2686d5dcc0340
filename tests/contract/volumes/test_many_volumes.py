"""Volumes that wait for their turn cost nothing, so that a cluster may have hundreds."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import pytest

from drkit.backup.transfer_sources import start_transfers
from drkit.cluster.kube.client import connect
from drkit.common.clock import SystemClock
from drkit.common.errors import SourceFailed
from drkit.common.progress import PlainReporter, Task
from drkit.common.values import Ref
from drkit.sources.interfaces.linked_source import Transfer, TransferCall
from drkit.sources.volumes.source import ClaimSource
from drkit.vault.local_state import is_vault_locked
from tests.support.volume_site import VolumeSite
from tests.support.waiting import until

pytestmark = pytest.mark.slow

VOLUMES = 30


@dataclass(frozen=True, kw_only=True)
class HeldVolume(ClaimSource):
    """A volume whose transfer lasts until ``may_end`` is set. Its namespace is the name of its node."""

    may_end: threading.Event
    located: list[str]
    running: list[str]

    def machine(self) -> str:
        self.located.append(self.name)
        return self.claim.namespace

    def transfer(self, call: TransferCall) -> Transfer:  # noqa: ARG002 - it stores nothing
        self.running.append(self.name)
        self.may_end.wait(60)
        raise SourceFailed("it has ended", final=True)


class Steps(PlainReporter):
    """Records the name of each step that has begun."""

    def __init__(self) -> None:
        super().__init__()
        self.begun: list[str] = []

    @contextmanager
    def task(self, name: str, *, step: str = "") -> Iterator[Task]:
        self.begun.append(name)
        with super().task(name, step=step) as task:
            yield task


@pytest.mark.hours
@pytest.mark.parametrize(("nodes", "at_once"), [(1, 2), (3, 4)])
def test_waiting_volume_has_no_lock_and_no_step(site: VolumeSite, nodes: int, at_once: int) -> None:
    api = connect(site.cluster.api.access)
    may_end = threading.Event()
    located: list[str] = []
    running: list[str] = []
    claims = [Ref(f"node-{number % nodes}", f"data-{number}") for number in range(VOLUMES)]
    volumes = [
        HeldVolume(claim, api, lambda _: None, may_end=may_end, located=located, running=running) for claim in claims
    ]

    vault = site.site.vaults["cluster"]
    steps = Steps()

    with start_transfers(site.site, volumes, SystemClock(), steps) as transfers:
        try:
            until(lambda: len(located) == VOLUMES and len(running) >= at_once, 60)
            repositories = {volume.name: vault.linked_name(site.site.slug, volume.name) for volume in volumes}
            locked = {name for name, repository in repositories.items() if is_vault_locked(vault.linked(repository))}

            assert locked == set(running)
            assert len(running) == len(steps.begun) == at_once
        finally:
            may_end.set()

        transfers.wait(None)

    assert len(running) == len(steps.begun) == VOLUMES


def test_volume_that_cannot_be_located_fails_its_step(site: VolumeSite) -> None:
    missing = replace(site.cluster.source(site.node), claim=Ref("docfast", "missing"))
    steps = Steps()

    with start_transfers(site.site, [missing], SystemClock(), steps) as transfers:
        transfers.wait(None)

    assert steps.begun == [f"transferring {missing.name}"]
    with pytest.raises(SourceFailed, match="docfast/missing"):
        transfers.results()[missing.name, "cluster"].open()
