"""A k3s test node: a container that runs systemd."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

CONFIG = "/etc/rancher/k3s/config.yaml"
_SECONDS = 240.0


def docker(*arguments: str, stdin: bytes | None = None, check: bool = True) -> str:
    """Run docker and return its output."""
    result = subprocess.run(["docker", *arguments], input=stdin, capture_output=True, check=False)
    assert not check or result.returncode == 0, result.stderr.decode()
    return result.stdout.decode().strip()


def until(condition: Callable[[], object], seconds: float = _SECONDS, what: str = "the condition") -> None:
    """Wait until ``condition`` is true, or fail after ``seconds``."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {seconds:.0f} s waiting for {what}"
        time.sleep(0.5)


@dataclass
class Result:
    """Exit status and combined output of a command."""

    status: int
    output: str

    @property
    def succeeded(self) -> bool:
        return self.status == 0


@dataclass
class Node:
    """A machine that is controlled through ``docker exec``."""

    container: str
    name: str
    address: str

    def run(self, *argv: str, stdin: str = "") -> Result:
        result = subprocess.run(
            ["docker", "exec", "--interactive", self.container, *argv],
            input=stdin.encode(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        return Result(result.returncode, result.stdout.decode(errors="replace"))

    def ok(self, *argv: str, stdin: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        result = self.run(*argv, stdin=stdin)
        assert result.succeeded, f"{' '.join(argv)} on {self.name}: {result.output[-2000:]}"
        return result.output.strip()

    def sh(self, script: str) -> str:
        """Run a shell script that must succeed."""
        return self.ok("sh", "-c", script)

    def write(self, path: str, text: str) -> None:
        self.ok("sh", "-c", f"mkdir -p $(dirname {path}) && cat > {path}", stdin=text)

    def configure(self, **settings: object) -> None:
        """Write k3s's configuration; underscores stand for hyphens."""
        config = {name.replace("_", "-"): value for name, value in settings.items()}
        # JSON is YAML.
        self.write(CONFIG, json.dumps({"node-ip": self.address, **config}, indent=1))

    def start(self, unit: str = "k3s") -> None:
        """Enable and start k3s without waiting."""
        self.ok("systemctl", "enable", "--quiet", unit)
        self.ok("systemctl", "start", "--no-block", unit)

    def stop(self, unit: str = "k3s") -> None:
        self.ok("systemctl", "stop", unit)

    def log(self, unit: str = "k3s") -> str:
        return self.ok("journalctl", "--unit", unit, "--no-pager", "--output=cat")

    def kubectl(self, *arguments: str, stdin: str = "") -> Result:
        return self.run("k3s", "kubectl", "--request-timeout=10s", *arguments, stdin=stdin)

    def get(self, *arguments: str) -> dict[str, Any]:
        """Return the parsed output of ``kubectl get``, which must succeed."""
        result = self.kubectl("get", *arguments, "--output=json")
        assert result.succeeded, result.output
        document: dict[str, Any] = json.loads(result.output)
        return document

    def apply(self, *objects: dict[str, Any]) -> None:
        listed = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        self.ok("k3s", "kubectl", "apply", "--filename=-", stdin=json.dumps(listed))

    def ready_nodes(self) -> set[str]:
        """Return the names of the ready nodes, or an empty set while the API is down."""
        result = self.kubectl("get", "nodes", "--output=json")
        if not result.succeeded:
            return set()
        return {
            node["metadata"]["name"]
            for node in json.loads(result.output)["items"]
            for condition in node["status"]["conditions"]
            if condition["type"] == "Ready" and condition["status"] == "True"
        }

    def save_snapshot(self, *options: str) -> None:
        """Take an etcd snapshot; k3s refuses while it takes a scheduled one."""
        until(lambda: self.run("k3s", "etcd-snapshot", "save", *options).succeeded, 60.0, "a snapshot")

    def uninstall(self) -> None:
        """Remove the k3s command and its units, as on a new server."""
        self.sh("rm -f /usr/local/bin/k3s /etc/systemd/system/k3s*.service* && systemctl daemon-reload")

    def power_off(self) -> None:
        docker("kill", self.container)

    def wait_for_boot(self) -> None:
        """Wait until systemd has started its units."""
        until(lambda: self.run("systemctl", "is-system-running").output.strip() in {"running", "degraded"}, 60.0)

    def join(self, server: Node, token: str, **settings: object) -> None:
        """Join ``server`` as an agent."""
        self.configure(server=f"https://{server.address}:6443", token=token, **settings)
        self.start("k3s-agent")


def run_in_parallel(action: Callable[[Node], object], nodes: Sequence[Node]) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(action, nodes))


@contextmanager
def paused_nodes(*nodes: Node) -> Iterator[None]:
    """Pause machines to simulate their loss, and resume them on exit."""
    containers = [node.container for node in nodes]

    def try_pause() -> bool:
        # Pausing fails with "unable to freeze" while a process waits for the disk, so it is retried.
        docker("pause", *containers, check=False)
        return set(docker("inspect", "--format={{.State.Paused}}", *containers).split()) == {"true"}

    try:
        until(try_pause, 60.0, "the machines to pause")
        yield
    finally:
        for container in containers:
            docker("unpause", container, check=False)


def power_on(*nodes: Node) -> None:
    """Start machines and wait until they have booted."""
    for node in nodes:
        docker("start", node.container)
    run_in_parallel(Node.wait_for_boot, nodes)
