"""Tests for rewriting a node's k3s files for a new server."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from drkit.cluster import k3s
from drkit.datastore.look import identity_key
from drkit.errors import WrongKey
from drkit.restore.etcd import kept
from drkit.restore.etcd.configuration import Configuration, flags
from drkit.restore.etcd.rewrite import Rewritten, rewrite
from drkit.restore.etcd.values import File, Machine, Old, Rebuild, old_node

TOKEN = "K10" + "a" * 64 + "::server:of-the-cluster"
CONFIG = "/etc/rancher/k3s/config.yaml"
LAST = f"{CONFIG}.d/zzz-drkit.yaml"
UNIT = "/etc/systemd/system/k3s.service"
SERVER = "/var/lib/rancher/k3s/server"
FIRST = Machine("new1", "server", ("10.0.0.11",), ("203.0.113.11",), "enp7s0")
SECOND = Machine("new2", "server", ("10.0.0.12",), ("203.0.113.12",), "enp7s0", join="10.0.0.11")
AGENT = Machine("neww", "agent", ("10.0.0.21",), ("203.0.113.21",), "enp7s0", join="10.0.0.11")


def old(name: str, address: str, public: str = "", **files: str) -> Old:
    """Return an old node with files by path; ``config`` and ``unit`` stand for the default paths."""
    aliases = {"config": CONFIG, "unit": UNIT}
    texts = {aliases.get(path, path): File(text.encode(), 0o600) for path, text in files.items()}
    return Old(name, internal=(address,), external=(public,) if public else (), files=texts)


def rewritten(node: Old, machine: Machine = FIRST, *others: tuple[Old, Machine], etcd: bool = True) -> Rewritten:
    return rewrite(node, machine, Rebuild(((node, machine), *others), etcd, TOKEN))


def told(found: Rewritten, machine: Machine = FIRST) -> Configuration:
    """Parse the rewritten files as k3s would."""
    return Configuration(found.files, "k3s" if machine.role == "server" else "k3s-agent")


def text(found: Rewritten, path: str) -> str:
    return found.files[path].content.decode()


def test_flannel_over_a_private_interface() -> None:
    config = (
        "# our server\nflannel-iface: ens10  # the private one\nnode-ip: 10.0.0.2\ntoken: of-the-cluster\n"
        "tls-san:\n- k3s.example\n- 10.0.0.2   # itself\ncluster-cidr: 10.42.0.0/16\nadvertise-address: 10.0.0.2\n"
    )
    result = rewritten(old("srv1", "10.0.0.2", config=config))
    # Comments keep their column.
    expected = config.replace("ens10 ", "enp7s0").replace("10.0.0.2 ", "10.0.0.11").replace("10.0.0.2", "10.0.0.11")
    assert text(result, CONFIG) == expected
    last = YAML(typ="safe").load(text(result, LAST))
    assert last == {"node-name": "new1", "cluster-init": True, "tls-san+": ["new1", "203.0.113.11"]}
    assert result.files[f"{SERVER}/token"] == File(f"{TOKEN}\n".encode(), 0o600)
    assert any("flannel-iface is set to enp7s0; it was ens10" in note for note in result.said)


def test_what_fits_stays_as_it_is() -> None:
    config = "write-kubeconfig-mode:   '0644'\n\n\ndisable: [traefik]\n"
    result = rewritten(old("new1", "10.0.0.11", config=config))
    assert text(result, CONFIG) == config


def test_wireguard_over_public_addresses() -> None:
    node = old(
        "srv1",
        "192.0.2.1",
        "192.0.2.1",
        config="flannel-backend: wireguard-native\nflannel-external-ip: true\nnode-external-ip: 192.0.2.1\n",
    )
    machine = Machine("srv1", "server", ("198.51.100.1",), ("198.51.100.1",))
    settings = told(rewritten(node, machine))
    assert settings.text("node-external-ip") == settings.text("node-ip") == "198.51.100.1"
    assert settings.on("flannel-external-ip")
    assert settings.text("flannel-backend") == "wireguard-native"


def test_an_external_address_that_is_missing_is_said() -> None:
    node = old("srv1", "10.0.0.2", "192.0.2.1", config="flannel-external-ip: true\nnode-external-ip: 192.0.2.1\n")
    result = rewritten(node, Machine("srv1", "server", ("10.0.0.2",)))
    assert told(result).value("node-external-ip") is None
    assert any("flannel-external-ip is unchanged" in note for note in result.said)


def test_tailscale() -> None:
    node = old(
        "srv1",
        "100.64.0.1",
        config="vpn-auth-file: /etc/rancher/k3s/vpn\n",
        **{"/etc/rancher/k3s/vpn": "name=tailscale,joinKey=secret"},
    )
    result = rewritten(node)
    assert told(result).value("node-ip") is None
    assert text(result, "/etc/rancher/k3s/vpn") == "name=tailscale,joinKey=secret"
    assert any("VPN" in note for note in result.said)
    assert not any("secret" in note for note in result.said)


def test_a_named_file_that_nobody_kept_is_said() -> None:
    node = old("srv1", "10.0.0.2", config="kube-apiserver-arg:\n- audit-policy-file=/etc/audit.yaml\n")
    assert any("/etc/audit.yaml, which is in no recovery point" in note for note in rewritten(node).said)


@pytest.mark.parametrize(("made", "expected"), [("hcloud://42", ["provider-id=hcloud://42"]), ("", [])])
def test_a_node_is_not_taken_for_the_server_that_is_gone(made: str, expected: list[str]) -> None:
    """The cloud controller deletes a node whose server no longer exists."""
    unit = (
        "[Service]\nExecStart=/usr/local/bin/k3s \\\n    agent \\\n        '--kubelet-arg=provider-id=hcloud://7' \\\n"
        "        '--kubelet-arg=cloud-provider=external' \\\n"
    )
    machine = replace(AGENT, provider_id=made)
    result = rewritten(old("w1", "10.0.0.3", **{"/etc/systemd/system/k3s-agent.service": unit}), machine)
    assert told(result, machine).value("kubelet-arg") == ["cloud-provider=external", *expected]
    assert not any(b"hcloud://7" in file.content for file in result.files.values())


def test_canal_with_the_packaged_parts_disabled() -> None:
    canal, config = f"{SERVER}/manifests/canal.yaml", "flannel-backend: none\ndisable: [traefik, servicelb]\n"
    node = old("srv1", "10.0.0.2", config=config, **{canal: "kind: DaemonSet\n"})
    result = rewritten(node)
    assert text(result, CONFIG) == config
    assert text(result, canal) == "kind: DaemonSet\n"
    assert result.files[f"{canal}.skip"].content == kept.HELD


def test_what_stands_for_a_packaged_manifest_is_not_held() -> None:
    packaged, own = f"{SERVER}/manifests/coredns.yaml", f"{SERVER}/manifests/drkit-coredns.yaml"
    node = old("srv1", "10.0.0.2", **{packaged: "a: 1\n", f"{packaged}.skip": "", own: "a: 2\n"})
    result = rewritten(node)
    assert (packaged in result.files, f"{packaged}.skip" in result.files, text(result, own)) == (False, True, "a: 2\n")
    assert f"{own}.skip" not in result.files


def test_an_external_datastore_without_private_network() -> None:
    endpoint = "postgres://k3s:pass@db.example:5432/k3s"
    node = old("srv1", "192.0.2.1", config=f"datastore-endpoint: {endpoint}\ntoken: of-the-cluster\n")
    machine = Machine("srv1", "server", ("198.51.100.1",))
    settings = told(rewritten(node, machine, etcd=False))
    assert settings.text("datastore-endpoint") == endpoint
    assert settings.value("cluster-init") is None
    other = rewrite(node, machine, Rebuild(((node, machine),), False, TOKEN, "postgres://k3s:new@10.1.1.1/k3s"))  # noqa: FBT003 - no etcd
    assert told(other).text("datastore-endpoint") == "postgres://k3s:new@10.1.1.1/k3s"
    assert not any("postgres" in note for note in other.said)


def test_servers_of_an_external_datastore_are_not_told_to_join() -> None:
    node = old("srv2", "10.0.0.3", config="datastore-endpoint: postgres://db.example/k3s\nagent-token: x\n")
    settings = told(rewritten(node, SECOND, etcd=False))
    assert settings.value("server") is None
    assert settings.text("token") == TOKEN


def test_an_embedded_registry_mirror() -> None:
    registries = "mirrors:\n  docker.io:  # through us\n    endpoint: ['http://10.0.0.2:5000']\n"
    path = "/etc/rancher/k3s/registries.yaml"
    result = rewritten(old("srv1", "10.0.0.2", config="embedded-registry: true\n", **{path: registries}))
    assert text(result, path) == registries.replace("10.0.0.2", "10.0.0.11")
    assert told(result).on("embedded-registry")


def test_nodes_matched_by_label() -> None:
    """Labels that only the API may set are returned instead."""
    node = Old(
        "w1",
        labels={
            "tier": "db",
            "pool.example.com/kind": "big",
            "zone": "kubectl",
            "node-role.kubernetes.io/worker": "true",
            "topology.kubernetes.io/zone": "nbg1",
            "kubernetes.io/hostname": "w1",
            "node.kubernetes.io/instance-type": "k3s",
        },
        taints=(
            {"key": "dedicated", "value": "db", "effect": "NoSchedule"},
            {"key": "alone", "effect": "NoExecute"},
            {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"},
        ),
        internal=("10.0.0.3",),
        files={CONFIG: File(b"node-label: [zone=configured]\nnode-taint: ['dedicated=db:NoSchedule']\n")},
    )
    result = rewritten(node, AGENT)
    settings = told(result, AGENT)
    assert settings.value("node-label") == [
        "zone=configured",
        "pool.example.com/kind=big",
        "tier=db",
        "topology.kubernetes.io/zone=nbg1",
    ]
    assert settings.value("node-taint") == ["dedicated=db:NoSchedule", "alone=:NoExecute"]
    assert result.labels == {"node-role.kubernetes.io/worker": "true"}


def test_three_servers_with_etcd() -> None:
    first = old("srv2", "10.0.0.3", config="server: https://10.0.0.2:6443\ntoken: of-the-cluster\n")
    second = old("srv1", "10.0.0.2", config="cluster-init: true\ntoken: of-the-cluster\n")
    result = rewritten(first, FIRST, (second, SECOND))
    assert told(result).value("server") is None
    assert told(result).on("cluster-init")
    other = rewritten(second, SECOND, (first, FIRST))
    assert told(other).text("server") == "https://10.0.0.11:6443"
    assert told(other).value("cluster-init") is None
    assert told(other).text("token") == "of-the-cluster"


def test_one_server_with_sqlite() -> None:
    result = rewritten(old("srv1", "10.0.0.2"), etcd=False)
    assert told(result).value("cluster-init") is None
    assert result.settings.token == ""
    assert text(result, f"{SERVER}/token") == f"{TOKEN}\n"


def test_a_fixed_address_to_join_through_is_remembered() -> None:
    """The name may still resolve to the old servers."""
    node = old("w1", "10.0.0.3", config="server: https://k3s.example:7443\ntoken: x\n")
    result = rewritten(node, AGENT)
    assert told(result, AGENT).text("server") == "https://10.0.0.11:7443"
    assert any("the old node joined through https://k3s.example:7443" in note for note in result.said)


INSTALLED = """[Unit]
Description=Lightweight Kubernetes
[Service]
Type=notify
EnvironmentFile=-/etc/systemd/system/k3s.service.env
Environment="K3S_NODE_NAME=srv1" FOO=bar
ExecStartPre=-/sbin/modprobe overlay
ExecStart=/usr/local/bin/k3s \\
    server \\
	'--node-ip=10.0.0.2' \\
	'--tls-san' 'k3s.example' \\
	'--kubelet-arg' 'max-pods=200' \\
	'--kubelet-arg=node-ip=10.0.0.2' \\
	'--secrets-encryption'

"""


def test_flags_of_the_unit_move_into_a_file() -> None:
    node = old("srv1", "10.0.0.2", unit=INSTALLED, config="tls-san: [never.example]\nnode-ip: 192.0.2.9\n")
    result = rewritten(node)
    unit = text(result, UNIT)
    assert "\nExecStart=/usr/local/bin/k3s server\n" in unit
    assert "Environment=K3S_NODE_NAME=new1 FOO=bar\n" in unit
    assert "ExecStartPre=-/sbin/modprobe overlay\n" in unit
    last = YAML(typ="safe").load(text(result, LAST))
    assert last == {
        "node-name": "new1",
        "node-ip": "10.0.0.11",
        "tls-san": ["k3s.example", "new1", "10.0.0.11", "203.0.113.11"],
        "kubelet-arg": ["max-pods=200", "node-ip=10.0.0.11"],
        "secrets-encryption": True,
        "cluster-init": True,
    }


def test_an_agents_environment() -> None:
    path = "/etc/systemd/system/k3s-agent.service.env"
    unit = "/etc/systemd/system/k3s-agent.service"
    files = {
        path: "K3S_TOKEN='K10abc::server:secret-token'\nK3S_URL='https://10.0.0.2:6443'\nHTTP_PROXY=http://p\n",
        unit: "[Service]\nExecStart=/usr/local/bin/k3s agent --node-label tier=worker\n",
    }
    server = old("srv1", "10.0.0.2")
    result = rewritten(old("w1", "10.0.0.3", **files), AGENT, (server, FIRST))
    assert text(result, path) == (
        "K3S_TOKEN='K10abc::server:secret-token'\nK3S_URL=https://10.0.0.11:6443\nHTTP_PROXY=http://p\n"
    )
    settings = told(result, AGENT)
    assert settings.text("server") == "https://10.0.0.11:6443"
    assert settings.text("token") == "K10abc::server:secret-token"
    assert settings.value("node-label") == ["tier=worker"]
    assert f"{SERVER}/token" not in result.files
    assert not any("secret-token" in note for note in result.said)


def test_a_machine_without_old_files_joins() -> None:
    settings = told(rewritten(Old("w1"), AGENT), AGENT)
    assert (settings.text("server"), settings.text("token")) == ("https://10.0.0.11:6443", TOKEN)
    assert (settings.text("node-name"), settings.text("node-ip")) == ("neww", "10.0.0.21")


def test_a_cluster_that_begins_anew_takes_nothing_of_the_old_identity() -> None:
    config = (
        f"token: {TOKEN}\nagent-token: K10abc::node:other\ndatastore-endpoint: postgres://k3s:secret@10.0.0.9/k3s\n"
    )
    first = old("srv1", "10.0.0.2", config=config, **{f"{SERVER}/token": TOKEN, f"{SERVER}/agent-token": "other"})
    agent = old("w1", "10.0.0.3", **{"/etc/systemd/system/k3s-agent.service.env": f"K3S_TOKEN='{TOKEN}'\n"})
    rebuild = Rebuild(((first, FIRST), (agent, AGENT)), etcd=True, token="fresh", fresh=True)
    for node, machine in rebuild.pairs:
        result = rewrite(node, machine, rebuild)
        assert told(result, machine).text("token") == "fresh"
        everything = b"".join(file.content for file in result.files.values()).decode()
        assert TOKEN not in everything
        assert "10.0.0.9" not in everything
        assert not {f"{SERVER}/token", f"{SERVER}/agent-token"} & set(result.files)
        assert not any("fresh" in note for note in result.said)


def test_a_command_line_that_is_not_understood_stays() -> None:
    unit = "[Service]\nExecStart=/usr/local/bin/start-k3s $MORE\n"
    result = rewritten(old("srv1", "10.0.0.2", unit=unit))
    assert text(result, UNIT) == unit
    assert any("cannot parse the command line" in note for note in result.said)


def test_identities_and_packaged_files_stay_away() -> None:
    files = [f"{SERVER}/tls/server-ca.crt", f"{SERVER}/cred/passwd", "/etc/rancher/node/password", "/etc/wireguard/wg0"]
    files += [f"{SERVER}/manifests/{name}" for name in ("coredns.yaml", "metrics-server/auth-reader.yaml")]
    result = rewritten(old("srv1", "10.0.0.2", **dict.fromkeys(files, "x")))
    assert not set(files) & set(result.files)
    assert [note for note in result.said if "not restored" in note] == [
        "new1 (was srv1): not restored: /etc/wireguard/wg0 (drkit restore --only server-files --into DIR)"
    ]


def test_users_own_skips_stay() -> None:
    path = f"{SERVER}/manifests/mine.yaml"
    result = rewritten(old("srv1", "10.0.0.2", **{path: "a", f"{path}.skip": ""}))
    assert result.files[f"{path}.skip"].content == b""


def test_snapshots_to_s3_are_off() -> None:
    """The new cluster must neither write to nor restore from the old cluster's bucket."""
    result = rewritten(old("srv1", "10.0.0.2", config="etcd-s3: true\netcd-s3-bucket: b\netcd-s3-secret-key: hidden\n"))
    assert not told(result).on("etcd-s3")
    assert any("etcd-s3" in note for note in result.said)
    assert not any("hidden" in note for note in result.said)


def test_another_data_directory_and_configuration() -> None:
    unit = "[Service]\nExecStart=/usr/bin/k3s server -c /srv/k3s.yaml --data-dir /srv/k3s\n"
    result = rewritten(old("srv1", "10.0.0.2", unit=unit, **{"/srv/k3s.yaml": "# mine\n"}))
    assert text(result, UNIT) == "[Service]\nExecStart=/usr/bin/k3s server --config=/srv/k3s.yaml\n"
    assert result.settings.data_directory == "/srv/k3s"
    assert "/srv/k3s/server/token" in result.files
    assert "/srv/k3s.yaml.d/zzz-drkit.yaml" in result.files


def test_both_families_keep_their_order() -> None:
    """The order must match that of the cluster's CIDRs."""
    node = Old("srv1", internal=("10.0.0.2", "fd00::2"), files={CONFIG: File(b"node-ip: 'fd00::2,10.0.0.2'\n")})
    result = rewritten(node, Machine("srv1", "server", ("10.0.0.11", "fd00::11")))
    assert told(result).text("node-ip") == "fd00::11,10.0.0.11"


def test_the_token_that_opens_the_datastore() -> None:
    wrong = old("srv1", "10.0.0.2", config="token: another\n", **{f"{SERVER}/token": "K10x::server:wrong"})
    right = old("srv2", "10.0.0.3", **{f"{SERVER}/token": f"{TOKEN}\n"})
    identities = [identity_key(TOKEN)]
    assert kept.cluster_token([wrong, right], identities) == TOKEN
    with pytest.raises(WrongKey, match="does not decrypt"):
        kept.cluster_token([wrong], identities)
    with pytest.raises(WrongKey, match="no server token"):
        kept.cluster_token([old("srv1", "10.0.0.2")], identities)


def test_a_node_as_the_topology_has_it() -> None:
    addresses = [("InternalIP", "fd00::2"), ("InternalIP", "10.0.0.2"), ("ExternalIP", "192.0.2.1"), ("Hostname", "a")]
    topology = {
        "nodes": [
            {"name": "a", "labels": {}, "taints": [], "addresses": [{"type": k, "address": v} for k, v in addresses]}
        ]
    }
    node = old_node(topology, "a", {})
    assert (node.internal, node.external) == (("10.0.0.2", "fd00::2"), ("192.0.2.1",))
    assert old_node(topology, "b", {}) == Old("b")


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("https://10.0.0.2:6443", "https://10.0.0.11:6443"),
        ("10.0.0.20,10.0.0.2", "10.0.0.20,10.0.0.11"),
        ("110.0.0.2", "110.0.0.2"),
        ("10.0.0.2.example", "10.0.0.11.example"),
        ("10.0.0.2.3", "10.0.0.2.3"),
        ("[fd00::2]:6443", "[fd00::11]:6443"),
        ("fd00::2:1", "fd00::2:1"),
    ],
)
def test_only_whole_addresses_are_replaced(before: str, now: str) -> None:
    assert kept.replacing({"10.0.0.2": "10.0.0.11", "fd00::2": "fd00::11"})(before) == now


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["node-ip", "tls-san", "kubelet-arg", "write-kubeconfig-mode", "debug"]),
            st.text(st.characters(codec="ascii", categories=["L", "N"]), min_size=1, max_size=5),
        ),
        max_size=6,
    )
)
def test_flags_come_to_the_same_in_a_file(given_flags: list[tuple[str, str]]) -> None:
    separate = [word for name, value in given_flags for word in (f"--{name}", value)]
    joined = [f"--{name}={value}" for name, value in given_flags]
    found = flags(["k3s", "server", *separate])
    assert found == flags(["k3s", "server", *joined])
    for name in {name for name, _ in given_flags}:
        values = [value for flag, value in given_flags if flag == name]
        assert found is not None
        assert found[name] in (values, values[-1] if len(values) == 1 else None)


def test_the_result_reads_as_k3s_reads_it() -> None:
    found = rewritten(old("srv1", "10.0.0.2", unit=INSTALLED))
    settings = k3s.settings({path: file.content for path, file in found.files.items()})
    assert settings == found.settings
    assert settings.cluster_init
