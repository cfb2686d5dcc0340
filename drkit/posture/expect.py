"""Predicted outages and request paths of a drill's probes, stored in the first entry of the drill record."""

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
    """Predicted outages and request paths, each by probe name."""

    windows: dict[str, Any] = field(default_factory=dict)
    paths: dict[str, Any] = field(default_factory=dict)


def expected(api: Api, hosts: Iterable[Node], config: Config, drill: Drill) -> Expected:
    """Predict the outages of a drill's probes and trace their requests.

    Args:
        hosts: the servers to read k3s arguments from. Defaults are assumed for unreachable servers.

    Raises:
        SourceFailed: the API is unreachable or refuses a list request.
        PreflightFailed: the lab's load balancer cannot be queried.
    """
    snapshot = collect.with_named(collect.with_provider(collect.objects(api, SystemClock().now()), config), api)
    timing = settings(servers.with_words(snapshot, hosts), lab.checks(config))
    paths = {probe.name: trace(snapshot, timing, drill, probe).as_json() for probe in drill.probes}
    return Expected(windows=for_drill(timing, drill), paths=paths)
