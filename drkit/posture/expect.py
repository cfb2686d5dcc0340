"""What a drill is expected to measure, by the settings of the cluster as they are now: what its record begins with."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from drkit.clock import SystemClock
from drkit.posture import collect, lab, servers
from drkit.posture.predict import for_drill
from drkit.posture.reading import settings
from drkit.posture.trace import trace

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Api
    from drkit.cluster.node import Node
    from drkit.config.model import Config
    from drkit.drill.values import Drill


@dataclass(frozen=True, kw_only=True)
class Expected:
    """``Begin.predicted`` and ``Begin.paths``, each by the name of the probe."""

    windows: dict[str, Any] = field(default_factory=dict)
    paths: dict[str, Any] = field(default_factory=dict)


def expected(api: Api, hosts: Iterable[Node], config: Config, drill: Drill) -> Expected:
    """Predict the windows of a drill's probes, and trace their requests.

    Args:
        api: the cluster's.
        hosts: its servers, which say how k3s was told to be; one that does not is taken to have the defaults.
        config: who has the load balancer, a provider or a lab.
        drill: the drill.

    Raises:
        SourceFailed: the API does not answer, or refuses to list.
        PreflightFailed: the lab's load balancer cannot be asked.
    """
    snapshot = collect.with_named(collect.with_provider(collect.objects(api, SystemClock().now()), config), api)
    found = settings(servers.with_words(snapshot, hosts), lab.checks(config))
    paths = {probe.name: trace(snapshot, found, drill, probe).as_json() for probe in drill.probes}
    return Expected(windows=for_drill(found, drill), paths=paths)
