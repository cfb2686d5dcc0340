"""A user who copies the examples of a guide into a shell and into ``drkit.yaml``."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from tests.support import ROOT
from tests.support.lab.runbook_environment import finish
from tests.support.runbooks import Page
from tests.support.site import DRKIT, PASSPHRASE


def fill_in(page: Page, values: Mapping[str, str]) -> Page:
    """Replace the page's sample names and addresses. Each of them must occur."""
    text = page.text
    for sample, value in values.items():
        assert sample in text, f"{page.name} no longer contains {sample}"
        text = text.replace(sample, value)
    return replace(page, text=text)


@dataclass
class Reader:
    """A shell with its own home directory.

    Attributes:
        functions: shell functions that stand in for programs which the test's machine must not run.
    """

    home: Path
    environment: dict[str, str] = field(default_factory=dict)
    functions: str = ""
    _failures: str = field(default_factory=lambda: f"failures-{uuid.uuid4().hex}", init=False)

    @property
    def config(self) -> Path:
        return self.home / "drkit.yaml"

    def configure(self, *snippets: str | Mapping[str, Any]) -> None:
        """Write ``drkit.yaml`` with two local vaults. Each snippet replaces the sections of the same name."""
        settings = {"passphrase": {"env": "PASSPHRASE"}}
        vaults = {name: {"url": name, **settings} for name in ("cluster", "databases")}
        self.environment["PASSPHRASE"] = PASSPHRASE
        config: dict[str, Any] = {"vaults": vaults, "schedule": {"backup": "0 3 1 1 *"}}
        for snippet in snippets:
            config |= YAML(typ="safe").load(snippet) if isinstance(snippet, str) else snippet
        self.config.write_text(json.dumps(config, indent=1))

    def use_lab(self, lab: Mapping[str, Any]) -> None:
        """Put the lab's credentials where kubectl and SSH look for them."""
        files = {".kube/config": lab["kubeconfig"], ".ssh/id_ed25519": lab["ssh"]["key"]}
        for name, source in (files | {".ssh/known_hosts": lab["ssh"]["known_hosts"]}).items():
            (self.home / name).parent.mkdir(exist_ok=True)
            (self.home / name).touch(0o600)
            (self.home / name).write_bytes(Path(source).read_bytes())

        server = next(node["container"] for node in lab["nodes"] if node["name"] == "server-1")
        # The guides name manifests by their path in drkit's repository, which the container does not have.
        repository = shlex.quote(str(ROOT))
        self.functions += f"""
kubectl() {{
    if [ "${{@: -2:1}}" = -f ]; then
        docker exec -i {server} k3s kubectl "${{@:1:$#-1}}" - < {repository}/"${{@: -1}}"
    else docker exec {server} k3s kubectl "$@"; fi
}}"""

    def start(self, script: str) -> subprocess.Popen[str]:
        """Start a script that continues after a failure, as an interactive shell does, and records the exit status."""
        (self.home / self._failures).write_text("")
        prelude = f"{self.functions}\nset -o pipefail; trap 'echo $? >> ~/{self._failures}' ERR\n"

        env = {name: value for name, value in os.environ.items() if name.startswith(("DOCKER_", "DRKIT_LAB", "LANG"))}
        env["DRKIT_INSTALL_SERVICE"] = "0"
        env["DRKIT_RETRY_SECONDS"] = "0"
        env |= {"HOME": str(self.home), "PATH": f"{Path(DRKIT).parent}:{os.environ['PATH']}", **self.environment}

        return subprocess.Popen(
            ["bash", "-c", prelude + script],
            cwd=self.home,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def failures(self) -> list[int]:
        """Return the exit status of each command of the last script that failed."""
        return [int(status) for status in (self.home / self._failures).read_text().split()]

    def run(self, script: str, *, may_exit_with: int = 0) -> str:
        """Run a script whose commands all succeed or exit with ``may_exit_with``, and return its output."""
        result = finish(self.start(script))
        assert set(self.failures()) <= {may_exit_with}, f"{script}{self.failures()}\n{result.out}\n{result.err}"
        return result.out + result.err

    def run_example(self, page: Page, *, may_exit_with: int = 0) -> str:
        """Run the page's first block of commands."""
        return self.run(page.blocks[0].text, may_exit_with=may_exit_with)
