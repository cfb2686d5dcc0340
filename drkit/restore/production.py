"""The guard of ``--destroy`` and ``--reap``: servers that are in production are not deleted while they run.

No option overrides the guard. The user powers the servers off first, which shows the effect and can be reverted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import TargetNotEmpty
from drkit.points.names import time_of
from drkit.providers import naming
from drkit.restore import endpoints, rebuild_plan
from drkit.restore.engine import journal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from drkit.config.model import Config
    from drkit.points.point import Point
    from drkit.providers.port import Provider


def require_unused(
    config: Config, provider: Provider, restore: str, points: Callable[[], Iterable[Point]] = tuple
) -> None:
    """Check that the servers of a restore are powered off or show no sign of being in production.

    Args:
        points: lists the recovery points; called only if there is no other sign.

    Raises:
        TargetNotEmpty: the servers are in production.
        ProviderFailed: the provider does not respond.
    """
    servers = provider.running(restore)
    reason = next(_signs_of_use(config, restore, servers, points), "") if servers else ""
    if reason:
        raise TargetNotEmpty(
            f"restore {restore} is in production and was not deleted: {reason}",
            f"to delete it with all data written since: back it up, power off {', '.join(sorted(servers))} at the"
            " provider (hcloud server poweroff NAME), then run the command again",
        )


def _signs_of_use(
    config: Config, restore: str, servers: Mapping[str, frozenset[str]], points: Callable[[], Iterable[Point]]
) -> Iterator[str]:
    restore_journal = journal.of(restore)
    history = (journal.read(restore_journal) if restore_journal else None) or journal.History({})
    # Health URLs do not matter here: during an outage, production still holds the only copy of its newest data.
    if history.succeeded and not history.expires:
        yield "it finished, and its servers are running"
    for server in config.cluster.servers:
        # After --replace the name is also the old server's, and proves nothing.
        if server.name in servers and server.name.endswith(naming.short(restore)):
            yield f"cluster.servers lists its server {server.name}"
    addresses = frozenset[str]().union(*servers.values())
    for answer in endpoints.answering(health.url for health in config.health):
        # Once the old cluster is fenced, an answer from a load balancer or CDN comes from this one.
        if answer.address in addresses or rebuild_plan.FENCE in history.results:
            yield f"{answer} answers"
    started = time_of(restore.upper())
    sources = {f"server-files/{name}" for name in servers}
    for point in points():
        if started and point.created > started and any(source.name in sources for source in point.sources):
            yield f"recovery point {point.id} is a backup of its servers"
