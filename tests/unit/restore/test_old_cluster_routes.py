"""A silent host counts as dead only if this machine could have reached it."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.restore.cutover import old_cluster

IPV4 = """Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
eth0 00000000 01011FAC 0003 0 0 0 00000000 0 0 0
tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0
enp7s0 0000000A 0100000A 0003 0 0 0 0000FFFF 0 0 0
* 0000020A 00000000 0001 0 0 0 0000FFFF 0 0 0
"""
ANY = "0" * 32
IPV6 = f"""fd00{"0" * 28} 40 {ANY} 00 {ANY} 00000100 00000001 00000000 00000001 eth0
{ANY} 00 {ANY} 00 {ANY} ffffffff 00000001 00000000 00200200 lo
"""


@pytest.mark.parametrize(
    ("host", "has_health_urls", "expected"),
    [
        pytest.param("10.0.0.3", False, True, id="attached network"),
        pytest.param("fd00::3", False, True, id="attached IPv6 network"),
        pytest.param("10.1.0.3", True, False, id="private, default route only"),
        pytest.param("10.2.0.3", True, False, id="blackhole"),
        pytest.param("100.64.0.3", True, False, id="tailnet not joined"),
        pytest.param("49.12.0.3", True, True, id="public"),
        pytest.param("49.12.0.3", False, False, id="public, maybe firewalled"),
        pytest.param("2a01:4f8::1", True, False, id="no IPv6 connectivity"),
        pytest.param("k3s-w1", True, False, id="unresolved name"),
    ],
)
def test_silence_needs_a_route(tmp_path: Path, host: str, *, has_health_urls: bool, expected: bool) -> None:
    """The decision follows the kernel's tables, in the format of /proc/net."""
    (tmp_path / "route").write_text(IPV4)
    (tmp_path / "ipv6_route").write_text(IPV6)
    assert (
        old_cluster.is_timeout_conclusive(host, old_cluster.read_routes(tmp_path), has_health_urls=has_health_urls)
        is expected
    )
