"""A second application with a volume, on the agent that does not have the wiki's, and the line to the Storage Box."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from drkit_lab.image_recipes import NODE_PYTHON
from drkit_lab.topology import ContainerRole, docker_name
from tests.support.lab.world import World

CLAIM = "wiki/photos"
_PHOTO_BYTES = 5_000_000
_UNUSUAL_FILES = r"""
printf 'of a user' >"$(printf 'two\nlines')"; ln two* 'hard link'; chown 1234:5678 'hard link'; chmod 2750 'hard link'
truncate -s 100M holes; printf end >>holes; mkdir -m 1777 shared; ln -s /nowhere shared/link; mkfifo pipe
"${python:-python3}" -c 'import os; os.setxattr("holes", "user.rating", b"5")'
"""
DESCRIBE_FILES = r"""
stat -c '%a %u:%g' .; find . -mindepth 1 -printf '%p %y %m %U:%G %n %T@ %l\n' | sort
find . -type f -exec sha256sum {} + | sort
"${python:-python3}" -c 'import os; print(os.getxattr("holes", "user.rating"), os.stat("holes").st_blocks < 20000)'
"""
"""Prints the content and the metadata of the album in the working directory."""
_RECEIVED = "cat /sys/class/net/eth0/statistics/rx_bytes"


@dataclass(frozen=True)
class PhotoAlbum:
    """The Deployment ``photos``. The tests reach its files through their node."""

    world: World

    def deploy(self) -> None:
        wiki_node = self.world.kubectl("-n", "wiki", "get", "pods", "-o", "jsonpath={..nodeName}")
        (node,) = {"agent-1", "agent-2"} - {wiki_node}
        self.world.deploy_application("photos", "photos", {"kubernetes.io/hostname": node})
        self._await_pod()
        # The volume keeps the pod on its node from now on. After a rebuild, that node has another name.
        patch = '{"spec": {"template": {"spec": {"nodeSelector": null}}}}'
        self.world.kubectl("-n", "wiki", "patch", "deployment/photos", "-p", patch)
        self.run(_UNUSUAL_FILES)

    def run(self, script: str) -> str:
        """Run a script as root in the volume, once its pod runs."""
        self._await_pod()
        pods = json.loads(self.world.kubectl("-n", "wiki", "get", "pods", "-l", "app=photos", "-o", "json"))["items"]
        node = docker_name(self.world.lab["name"], pods[-1]["spec"]["nodeName"])
        script = f"python={NODE_PYTHON}\ncd /var/lib/rancher/k3s/storage/*_wiki_photos\n{script}"
        return subprocess.check_output(["docker", "exec", node, "sh", "-ec", script], text=True)

    def add_photos(self, size: int) -> None:
        """Add this many bytes that neither compress nor repeat."""
        self.run(f"head -c {size} /dev/urandom | split -b {_PHOTO_BYTES} - photo-")

    def _await_pod(self) -> None:
        self.world.kubectl("-n", "wiki", "rollout", "status", "deployment/photos", "--timeout=180s")


@dataclass(frozen=True)
class StorageBoxLink:
    """The network interface of the Storage Box."""

    world: World

    def received_bytes(self) -> int:
        return int(self._run(_RECEIVED))

    @contextmanager
    def frozen_at(self, received_bytes: int) -> Iterator[None]:
        """Wait until the Storage Box has received this much, and let no Borg there read more during the block."""
        signal = "grep -lsx 'borg.*' /proc/[0-9]*/comm | cut -d/ -f3 | xargs kill"
        self._run(f"timeout 300 sh -c 'until [ $({_RECEIVED}) -ge {received_bytes} ]; do :; done'; {signal} -STOP")
        try:
            yield
        finally:
            self._run(f"{signal} -CONT")

    def _run(self, script: str) -> str:
        box = self.world.topology.first(ContainerRole.BOX).name
        return subprocess.check_output(["docker", "exec", box, "sh", "-ec", script], text=True)
