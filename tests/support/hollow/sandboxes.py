"""A pod's sandbox on a hollow server: a real cgroup and a real network, routed and masqueraded by its node.

There is no network between the pods of different nodes, and no Service.
"""

from __future__ import annotations

import shlex


def start_script(uid: str, *addresses: str) -> str:
    """Return the script that starts the pause process. Without an address, it is on the host's network."""
    script = f"mkdir {_cgroup(uid)}\n"
    if addresses:
        script += _network_script(uid, addresses)

    return f"""{script}
        {enter_command(uid, "sleep infinity")} </dev/null >/dev/null 2>&1 &
        until grep -q sleep /proc/$!/comm; do sleep 0.01; done"""


def stop_script(uid: str) -> str:
    """Return the script that ends all processes of a sandbox, if there is one."""
    return f"if [ -d {_cgroup(uid)} ]; then xargs -r kill -KILL <{_cgroup(uid)}/cgroup.procs; fi"


def enter_command(uid: str, command: str) -> str:
    """Return the command line that runs a program in the sandbox."""
    script = f"""
        echo $$ >{_cgroup(uid)}/cgroup.procs
        [ -e /run/netns/{uid} ] && exec nsenter --net=/run/netns/{uid} {command}
        exec {command}"""
    return shlex.join(["sh", "-c", script])


def link_of(uid: str) -> str:
    """Return the node's end of the pod's veth pair."""
    return f"pod{uid[:8]}"


def _cgroup(uid: str) -> str:
    return f"/sys/fs/cgroup/pod{uid}"


def _network_script(uid: str, addresses: tuple[str, ...]) -> str:
    link = link_of(uid)
    in_pod = f"nsenter --net=/run/netns/{uid}"
    script = f"""
        unshare --mount-proc sh -c 'echo 1 | tee /proc/sys/net/ipv*/conf/all/forwarding' >/dev/null
        ip netns add {uid}
        ip link add {link} up type veth peer name eth0 netns {uid}
        {in_pod} ip link set eth0 up"""

    for address in addresses:
        is_ipv6 = ":" in address
        gateway = "fe80::1" if is_ipv6 else "169.254.1.1"
        options = "nodad" if is_ipv6 else ""
        iptables = "ip6tables" if is_ipv6 else "iptables"

        script += f"""
            ip address add {gateway} dev {link} scope link {options}
            ip route add {address} dev {link}
            {iptables} -t nat -A POSTROUTING -s {address} -o eth0 -j MASQUERADE
            {in_pod} ip address add {address} dev eth0 {options}
            {in_pod} ip route add default via {gateway} dev eth0 onlink"""

    return script
