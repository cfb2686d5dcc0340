"""The prober process, started by ``drkit.drill.probes.prober`` as ``python -P -m drkit.drill.probes``.

It exchanges JSON lines with its parent. Stdin carries the configuration, then the addresses of reopened tunnels. End of
input stops the prober, which also covers the death of the parent. Stdout carries the timetables, the time by which all
series had started, and the names of broken tunnels.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.probes.dns import DnsKind
from drkit.drill.probes.http import HttpKind
from drkit.drill.probes.kube_api import kube_api
from drkit.drill.probes.sql_read import sql_read
from drkit.drill.probes.sql_write import sql_write
from drkit.drill.probes.tcp import TcpKind, control
from drkit.drill.probes.wanted import Control, Dns, Http, KubeApi, Tcp
from drkit.drill.values import SQL_WRITE

if TYPE_CHECKING:
    from drkit.drill.probes.doors import Address, Ways
    from drkit.drill.probes.port import Kind
    from drkit.drill.probes.wanted import Asking


def kind_of(asking: Asking, ways: Ways, parent: Address) -> Kind:
    """Return the client for a probe. ``parent`` is the address of the control probe's echo server.

    Raises:
        LocalProberError: a host name cannot be resolved.
        ConfigurationError: the connection settings are not supported.
        ValueError: a certificate is invalid.
    """
    probe, request = asking.probe, asking.how
    if isinstance(request, Http):
        return HttpKind(request, ways)
    if isinstance(request, Tcp):
        return TcpKind(request, ways, probe.timeout)
    if isinstance(request, KubeApi):
        return kube_api(request, ways)
    if isinstance(request, Dns):
        return DnsKind(request, ways)
    if isinstance(request, Control):
        return control(parent, ways, probe.timeout)
    return sql_write(request, probe.name, ways) if probe.kind == SQL_WRITE else sql_read(request, ways)
