"""Whole rebuilds of clusters that rely on their hosts, on hollow servers."""

from __future__ import annotations

import shutil
from dataclasses import replace
from typing import Any

import pytest

from drkit.config.loader import edit_config
from tests.support.draws import draw
from tests.support.hollow.hetzner_project import OWNER, HollowProject, hollow_hetzner
from tests.support.hollow.host_programs import APT, MICROOS_IMAGE, SERVED_EXPORTS, install
from tests.support.hollow.node_agent import CSI_VOLUMES, STORAGE
from tests.support.hollow.owner import init, network, owner, public_key_of, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.k3s import hosts
from tests.support.k3s.installations import CONFIG, ETCD, INSTALLATIONS, Host
from tests.support.runbooks import guide
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release

TOKEN = "a-token-for-tests"
ORDERS = "grüß Gott\n"


def test_kube_hetzner_comes_back_with_the_recovery_key(
    owner: Site, network: HollowNetwork, tmp_path_factory: pytest.TempPathFactory
) -> None:
    port = 2220

    with hollow_hetzner(owner, network, boot_microos) as project:
        server, agent = create_kube_hetzner(project, port)
        agent.run("mkdir -p /mnt/data/shop; cat >/mnt/data/shop/orders", ORDERS)
        deploy(server, {"hostPath": {"path": "/mnt/data/shop"}})
        install(agent, hosts.extra_disks("/mnt/data"))

        init(owner, server, "--no-traffic", f"--ssh-port={port}")
        (owner.path / "setup").write_text("#cloud-config\nruncmd: [touch /etc/from-the-owner]\n")
        set_target(owner, host_setup={"file": str(owner.path / "setup")})
        owner.run("init", "--no-input")

        endpoints = dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), project.api.endpoint)
        blank = replace(owner, path=tmp_path_factory.mktemp("blank"), environment=endpoints)
        recovery_key = take_key(owner, blank.path)
        assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in owner.run("status").out

        project.delete_servers()
        shutil.rmtree(owner.path / ".config")
        (owner.path / ".ssh/id_ed25519").unlink()
        (owner.path / "setup").unlink()

        result = blank.run("restore", "--to=new-cluster", f"--recovery-key={recovery_key}", "--confirm=k3s", "--json")
        assert result.json()["verified"] is True
        assert hosts.USER_DATA_SECRET not in result.out + result.err

        agent, server = project.servers()
        server.run("k3s kubectl rollout status --timeout=180s deployment/web")
        assert agent.run("cat /mnt/data/shop/orders") == ORDERS
        assert "HC_Volume" in agent.run("findmnt --target /mnt/data")

        for new in (server, agent):
            assert_is_like_kube_hetzner(new)
            assert public_key_of(owner) in new.run("cat /root/.ssh/authorized_keys")
            assert f":{port} " in new.run("ss -ltn")
            assert "from-the-owner" in new.run("ls /etc")


def test_plan_and_status_name_what_is_not_rebuilt(owner: Site, network: HollowNetwork) -> None:
    protect_storage_node(owner, network)

    page = guide("host")
    plan = owner.run_block(page.blocks[0]).out
    assert "manual step: set up redis-server.service (port 6379) as on old" in plan
    assert "storage_classes: {ceph-block: local-path}" in plan

    set_target(owner, storage_classes={"ceph-block": "local-path"})
    status = owner.run("status", expect=None).out
    assert "! a restore to new-cluster would need manual steps: set up redis-server.service" in status


@pytest.mark.parametrize("mode", draw(["etcd", "manifests"], 1))
def test_nfs_server_moves_and_ceph_is_replaced(owner: Site, network: HollowNetwork, mode: str) -> None:
    old, spare = protect_storage_node(owner, network)
    set_target(owner, storage_classes={"ceph-block": "local-path"})

    old.lose()
    report = owner.run("restore", "--to=new-cluster", f"--mode={mode}", "--no-protect", "--json").json()

    assert report["verified"] is True
    assert "set up redis-server.service" in str(report["todo"])
    assert f"the NFS server {old.address} is now at {spare.address}" in str(report["todo"])
    spare.run("k3s kubectl rollout status --timeout=180s deployment/web")
    assert spare.run(f"cat {SERVED_EXPORTS}") == f"/mnt/nfs {spare.address}(rw,no_root_squash)\n"
    assert spare.run("stat --format=%u /mnt/nfs") == "65534\n"
    assert spare.run(f"cat /mnt/nfs/orders /mnt/nfs/media/orders {STORAGE}/*_default_data/orders") == 3 * ORDERS


def protect_storage_node(owner: Site, network: HollowNetwork) -> tuple[HollowServer, HollowServer]:
    """Back up a node with an NFS server, a disk for Ceph, and Redis. Return it and its spare."""
    old = network.boot("old")
    spare = network.boot("spare")
    install(spare, APT)
    install(old, APT | hosts.nfs_server("/mnt/nfs", old.address) | hosts.ceph_disk())
    old.run("apt-get install nfs-kernel-server; exportfs -r; chown 65534 /mnt/nfs")
    start_redis(old)

    old.start_k3s({"cluster-init": True, "token": TOKEN})
    for directory in ("/mnt/nfs", "/mnt/nfs/media", f"{CSI_VOLUMES}/1"):
        old.run(f"mkdir -p {directory}; cat >{directory}/orders", ORDERS)

    # One claim has the whole share, as that of an NFS provisioner does. Two have the same directory in it.
    shares = {"share": "/mnt/nfs", "media": "/mnt/nfs/media", "same-media": "/mnt/nfs/media"}
    for name, path in shares.items():
        old.apply(*hosts.nfs_storage(f"default/{name}", server=old.address, path=path))
    old.apply(*hosts.csi_storage("default/data", class_name="ceph-block", driver="rook-ceph.rbd.csi.ceph.com"))
    deploy(old, *({"persistentVolumeClaim": {"claimName": name}} for name in (*shares, "data")))

    init(owner, old, "--no-traffic", f"--spare={spare.address}", expect=None)
    return old, spare


def boot_microos(server: HollowServer) -> None:
    install(server, MICROOS_IMAGE)
    server.run("systemctl enable --quiet --now rebootmgr")


def create_kube_hetzner(project: HollowProject, port: int) -> list[HollowServer]:
    """Return a tainted control plane node and an agent."""
    owner = project.owner
    project.admit(OWNER, str(port))

    servers: list[HollowServer] = []
    join = ""
    for name in ("k3s-control-plane-abc", "k3s-agent-xyz"):
        server = project.order_server(name)
        private = server.private_address

        k3s_files = INSTALLATIONS["kube-hetzner"].files(
            Host(name=name, address=private, token=TOKEN, datastore=ETCD, join=join)
        )

        settings = k3s_files[CONFIG]
        if not join:
            settings = settings.replace("[]", '["node-role.kubernetes.io/control-plane:NoSchedule"]')
            settings = settings.replace(f'["{private}"]', f'["{server.address}"]')

        sshd = {"/etc/ssh/sshd_config.d/kube-hetzner.conf": f"Port {port}\n"}
        install(server, k3s_files | {CONFIG: settings} | hosts.kube_hetzner() | sshd)
        server.run("systemctl daemon-reload; systemctl disable --quiet --now rebootmgr; systemctl restart ssh")
        server.run(f"systemctl enable --quiet --now {'k3s-agent' if join else 'k3s'} || {{ journalctl >&2; false; }}")

        with (owner.path / ".ssh/known_hosts").open("a") as known_hosts:
            known_hosts.write(f"[{server.address}]:{port} {server.run('cat /etc/ssh/*.pub')}")

        servers.append(server)
        join = join or private

    return servers


def assert_is_like_kube_hetzner(server: HollowServer) -> None:
    expected = hosts.kube_hetzner()
    for path in ("/etc/transactional-update.conf", f"{hosts.SELINUX_STORE}/modules/400/kube_hetzner_selinux/cil"):
        assert server.run(f"cat {path}") == expected[path]

    assert server.run(f"cat {hosts.SELINUX_STORE}/booleans.local") == "virt_use_samba=1\ndomain_kernel_load_modules=1\n"
    assert server.run("systemctl is-active iscsid rebootmgr").split() == ["active", "inactive"]
    assert hosts.USER_DATA_SECRET not in server.run(f"cat {hosts.USER_DATA}")


def start_redis(server: HollowServer) -> None:
    """Start a service that only listens, and another one that no pod can reach."""
    for name, address in (("redis-server", "0.0.0.0:6379"), ("exim4", "127.0.0.1:25")):
        unit = f"[Service]\nExecStart=systemd-socket-activate --listen={address} true\n"
        install(server, {f"/etc/systemd/system/{name}.service": unit})
        server.run(f"systemctl start {name}")

    until(lambda: ":6379" in server.run("ss -ltn"))


def deploy(server: HollowServer, *sources: dict[str, Any]) -> None:
    volumes = [{"name": f"data-{number}", **source} for number, source in enumerate(sources)]
    mounts = [{"name": volume["name"], "mountPath": f"/{volume['name']}"} for volume in volumes]
    pod = {"containers": [{"name": "web", "image": "nginx:1", "volumeMounts": mounts}], "volumes": volumes}

    labels = {"app": "web"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    server.apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})
    server.run("k3s kubectl rollout status --timeout=180s deployment/web")


def set_target(owner: Site, **settings: object) -> None:
    file = owner.path / ".config/drkit/drkit.yaml"
    changes: Any = {("targets", "new-cluster", key): value for key, value in settings.items()}
    file.write_text(edit_config(file.read_text(), changes))
