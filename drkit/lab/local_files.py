"""The files generated for a lab: keys, secrets and ``drkit.yaml`` on the host, and each container's configuration."""

from __future__ import annotations

import json
import secrets
import shutil
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.common.state import state_dir, write_durably
from drkit.lab.image_recipes import POSTGRES, read_recipe
from drkit.lab.storage_box_server import BACKUP_ACCOUNT, BORG, generate_ssh_key
from drkit.lab.topology import BOX_PORT, ContainerRole
from drkit.lab.workload.templates import SITES

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.lab.topology import LabTopology


PASSPHRASE, TOKEN, DATABASE_PASSWORD, HCLOUD_TOKEN = "passphrase", "token", "database-password", "hcloud-token"
_SECRETS = (PASSPHRASE, TOKEN, DATABASE_PASSWORD, HCLOUD_TOKEN)
NODE_KEY, APPEND_KEY, FULL_KEY = "node-key", "box-append-only", "box-full-access"
_KEYS = (NODE_KEY, APPEND_KEY, FULL_KEY)
NEXT_K3S = "k3s-next"
"""The second release of the stand-in for k3s, which a drill upgrades nodes to."""
TARGET = "new-cluster"
"""The restore target in the lab's configuration."""
SERVER_TYPE, IMAGE, LOCATION = "cax11", "debian-13", "nbg1"
"""What the Hetzner API stand-in reports for the nodes. The type is the reference cluster's."""


@dataclass(frozen=True)
class LabFiles:
    """The directory of one lab."""

    directory: Path

    @property
    def config(self) -> Path:
        return self.directory / "drkit.yaml"

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig."""
        return self.directory / "kubeconfig"

    @property
    def next_k3s(self) -> Path:
        """The launcher of the stand-in's next release."""
        return self.directory / NEXT_K3S

    @property
    def known_hosts(self) -> Path:
        """The host keys of the nodes and of the Storage Box."""
        return self.directory / "known_hosts"

    @property
    def was_ready(self) -> bool:
        """Whether the cluster has ever been ready, and so may hold the user's data."""
        return self.kubeconfig.exists() or self.config.exists()

    def key(self, name: str) -> Path:
        """Return the path of a private SSH key."""
        return self.directory / name

    def public_key(self, name: str) -> str:
        return (self.directory / f"{name}.pub").read_text().strip()

    def secret(self, name: str) -> str:
        return (self.directory / name).read_text().strip()

    def create_missing(self) -> None:
        """Create the keys and secrets that do not exist yet. Existing ones are never changed."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in _SECRETS:
            if not (self.directory / name).exists():
                write_durably(self.directory / name, secrets.token_hex(16) + "\n")
        for name in _KEYS:
            if not self.key(name).with_name(f"{name}.pub").exists():
                # ssh-keygen writes the public key last, so a lone private key is left over from an interrupted run.
                self.key(name).unlink(missing_ok=True)
                generate_ssh_key(self.key(name), f"drkit-lab-{name}")

    def remove(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)


def locate_lab_files(lab: str) -> LabFiles:
    """Return the paths of a lab's files, which may not exist yet."""
    return LabFiles(state_dir() / "labs" / lab)


def render_drkit_yaml(topology: LabTopology) -> str:
    """Return a lab's ``drkit.yaml``. Its paths are relative to the lab's directory."""
    box = topology.first(ContainerRole.BOX).address

    def vault(repository: str, schedule: str) -> str:
        ssh = f"ssh: {{key: {APPEND_KEY}, prune_key: {FULL_KEY}, known_hosts: known_hosts}}"
        url = json.dumps(BACKUP_ACCOUNT.url(box, BOX_PORT, repository))
        return f'{{url: {url}, passphrase: {{file: {PASSPHRASE}}}, {ssh}, remote_path: {BORG}, schedule: "{schedule}"}}'

    lines = [
        f"# The lab {topology.spec.name}, created by `drkit lab up`; `drkit lab down` removes it.",
        "cluster:",
        f"  name: {topology.spec.name}",
        "  kubeconfig: kubeconfig",
        f"  ssh: {{user: root, key: {NODE_KEY}, known_hosts: known_hosts}}",
        "  servers:",
        *(
            f"    - {{name: {server.member}, address: {server.address}}}"
            for server in topology.by_role(ContainerRole.SERVER)
        ),
        "vaults:",
        f"  cluster: {vault('k3s-cluster', '0 3 * * *')}",
        f"  databases: {vault('k3s-db', '0 */6 * * *')}",
        "signing_key: {file: signing.key}",
        "# The scratch server image for `drkit verify --deep`. `drkit lab up --workload` builds it.",
        f"postgresql: {{scratch_image: {json.dumps(read_recipe(POSTGRES).tag)}}}",
        *_restore_target_lines(topology),
        "# The lab allows every drill. Its names do not resolve on the host, so probes use the load balancer.",
        "drills:",
        "  provider: lab",
        "  watchdog: local",
        f"  address: {topology.first(ContainerRole.BALANCER).address}",
        *([] if topology.spec.k3s else [f"  k3s_binary: {NEXT_K3S}"]),
    ]
    return "\n".join([*lines, ""])


def _restore_target_lines(topology: LabTopology) -> list[str]:
    hosts = [site.host(topology.zone) for site in SITES]
    servers, agents = (
        [node.member for node in topology.by_role(role)] for role in (ContainerRole.SERVER, ContainerRole.AGENT)
    )
    return [
        "# `drkit lab rehearse` restores to this target. A stand-in for Hetzner's API creates containers as servers.",
        "health:",
        *(f"  - {{url: {json.dumps(f'http://{host}/health')}}}" for host in hosts),
        "clusters:",
        f"  {TARGET}:",
        "    provider: hetzner",
        f"    token: {{file: {HCLOUD_TOKEN}}}",
        f"    server_type: {SERVER_TYPE}",
        f"    image: {IMAGE}",
        f"    location: {LOCATION}",
        f"    network: {topology.network}",
        f"    load_balancer: {topology.first(ContainerRole.BALANCER).member}",
        f"    servers: {json.dumps(servers)}",
        f"    agents: {json.dumps(agents)}",
        f"    dns: {json.dumps(hosts)}",
        f"    ssh: {{user: root, key: {NODE_KEY}}}",
    ]
