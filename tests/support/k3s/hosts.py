"""Files that make a node look like the hosts of real clusters. Pass them to ``DirectoryNode``, or to ``add_files``.

Programs are stand-ins that print what the real ones would. They are in ``/srv/bin``, as ``DirectoryNode`` needs them.
``extra_disks`` and ``ceph_disk`` both describe all disks of the machine, so they cannot be combined.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from drkit.cluster.kube.api import Object

Files = dict[str, str]

BIN = "/srv/bin"
USER_DATA = "/var/lib/cloud/instance/user-data.txt"
USER_DATA_SECRET = "a-password-in-the-user-data"
SELINUX_STORE = "/var/lib/selinux/targeted/active"
INITIATOR = "InitiatorName=iqn.2004-10.com.ubuntu:01:known-to-the-nas\n"
GIB = 2**30


def add_files(root: Path, files: Files, *, programs: str = BIN) -> None:
    """Write files below the root of an existing node, with the programs in another directory if it needs that."""
    for name, text in files.items():
        path = root / name.replace(BIN, programs).lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)


def ubuntu() -> Files:
    """Return a stock server. It has open-iscsi, whose daemon starts only on demand."""
    return {
        "/etc/os-release": 'ID=ubuntu\nVERSION_ID="24.04"\nPRETTY_NAME="Ubuntu 24.04.3 LTS"\n',
        "/etc/iscsi/iscsid.conf": "node.startup = manual\n",
        "/etc/sysctl.d/10-network-security.conf": "net.ipv4.conf.all.rp_filter=2\n",
        USER_DATA: "",
        **_enabled("cron.service", "multipathd.service", "open-iscsi.service", "unattended-upgrades.service"),
        **extra_disks(),
    }


def hetzner_k3s() -> Files:
    """Return the defaults of vitobotta/hetzner-k3s, from its templates/cloud_init.yaml."""
    return {
        **ubuntu(),
        **_enabled("fail2ban.service"),
        USER_DATA: f"#cloud-config\n# {USER_DATA_SECRET}\npackages: [fail2ban, wireguard]\n",
    }


def kube_hetzner() -> Files:
    """Return the defaults of kube-hetzner, from its locals.tf. For ``longhorn_volume_size``, add ``extra_disks``."""
    return {
        "/etc/os-release": 'ID="opensuse-microos"\nPRETTY_NAME="openSUSE MicroOS"\n',
        "/etc/transactional-update.conf": "REBOOT_METHOD=kured\n",
        "/etc/selinux/config": "SELINUX=enforcing\nSELINUXTYPE=targeted\n",
        f"{SELINUX_STORE}/modules/400/kube_hetzner_selinux/cil": "(allow container_t cert_t (dir (read)))\n",
        f"{SELINUX_STORE}/booleans.local": "# Do not edit.\n\nvirt_use_samba=1\ndomain_kernel_load_modules=1\n",
        USER_DATA: f"#cloud-config\n# {USER_DATA_SECRET}\nruncmd:\n- [systemctl, enable, --now, iscsid]\n",
        **_enabled("iscsid.service", "kh-rename-interface.service", "transactional-update.timer"),
        **nfs_client(),
        **extra_disks(),
    }


def iscsi_client() -> Files:
    """Return a node that logs in to a NAS, or that runs Longhorn."""
    return {"/etc/iscsi/initiatorname.iscsi": INITIATOR, **_enabled("iscsid.service")}


def nfs_client() -> Files:
    return {f"{BIN}/mount.nfs": "#!/bin/sh\nexit 32\n"}


def nfs_server(path: str = "/srv/nfs", clients: str = "10.0.0.0/16") -> Files:
    return {
        "/etc/exports": f"# /srv/example host(rw)\n{path} {clients}(rw,no_root_squash)\n",
        f"{path}/.keep": "",
        **_enabled("nfs-server.service"),
        **nfs_client(),
    }


def extra_disks(*mount_points: str) -> Files:
    """Return a system disk with the partitions of MicroOS, and a further disk of 100 GiB for each mount point."""
    mounts = {path: f"/dev/sd{letter}" for path, letter in zip(mount_points, "bcdefg", strict=False)}
    return _disks([_device(name, "disk", "ext4") for name in mounts.values()], mounts)


def ceph_disk() -> Files:
    """Return a node with an OSD. It matters with ``csi_storage(..., driver="rook-ceph.rbd.csi.ceph.com")``."""
    return _disks([_device("/dev/sdb", "disk", "ceph_bluestore")], {})


def storage_class(name: str, driver: str, **parameters: str) -> Object:
    document = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}}
    return {**document, "provisioner": driver, "parameters": parameters}


def csi_storage(claim: str, *, class_name: str, driver: str, handle: str = "1") -> list[Object]:
    """Return a class, a claim ``NAMESPACE/NAME``, and the volume that the driver has provisioned for it."""
    volume, bound_claim = _bound(claim, class_name, {"csi": {"driver": driver, "volumeHandle": handle}})
    volume["metadata"]["annotations"] = {"pv.kubernetes.io/provisioned-by": driver}
    return [storage_class(class_name, driver), volume, bound_claim]


def nfs_storage(claim: str, *, server: str, path: str) -> list[Object]:
    """Return a static NFS volume and its claim ``NAMESPACE/NAME``."""
    return _bound(claim, "", {"nfs": {"server": server, "path": path}})


def static_storage(claim: str, *, node: str, path: str) -> list[Object]:
    """Return a volume that an administrator has made of a node's directory, and its claim."""
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    return _bound(claim, "", {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}})


def local_path_storage(claim: str) -> list[Object]:
    """Return the class of the local-path provisioner, which both installers leave out, and a claim without a volume."""
    _volume, unbound = _bound(claim, "local", {})
    del unbound["spec"]["volumeName"]
    return [{**storage_class("local", "rancher.io/local-path"), "volumeBindingMode": "WaitForFirstConsumer"}, unbound]


def _bound(claim: str, class_name: str, source: Object) -> list[Object]:
    namespace, name = claim.split("/")
    identity = {"namespace": namespace, "name": name}
    size = {"storage": "1Gi"}
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": class_name}

    volume_spec = {**common, **source, "capacity": size, "claimRef": identity}
    claim_spec = {**common, "resources": {"requests": size}, "volumeName": name}
    return [
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume_spec},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": identity, "spec": claim_spec},
    ]


def _enabled(*units: str) -> Files:
    return {f"/etc/systemd/system/multi-user.target.wants/{unit}": "" for unit in units}


def _device(name: str, kind: str, signature: str | None) -> dict[str, Any]:
    return {"name": name, "size": 100 * GIB, "type": kind, "fstype": signature}


def _disks(further: list[dict[str, Any]], further_mounts: dict[str, str]) -> Files:
    partitions = [_device(f"/dev/sda{number}", "part", "ext4") for number in (1, 2)]
    devices = {"blockdevices": [{**_device("/dev/sda", "disk", None), "children": partitions}, *further]}

    mounts = {"/": "/dev/sda1", "/var": "/dev/sda2", **further_mounts}
    table = {"filesystems": [{"target": path, "source": device, "fstype": "ext4"} for path, device in mounts.items()]}

    # Nothing is really mounted. With "noauto", the backup of a volume does not insist on that.
    return {
        "/etc/fstab": "".join(f"{device} {path} ext4 noauto 0 0\n" for path, device in mounts.items()),
        f"{BIN}/lsblk": f"#!/bin/sh\necho '{json.dumps(devices)}'\n",
        f"{BIN}/findmnt": f'#!/bin/sh\n[ "$1" = --json ] || exec /usr/bin/findmnt "$@"\necho \'{json.dumps(table)}\'\n',
    }
