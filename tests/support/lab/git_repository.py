"""A real Git repository with manifests, from which Flux or Argo CD deploys."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from drkit.cluster.kube.api import Object
from drkit.common.findings import Finding

GIT_ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/bin:/bin", "GIT_CONFIG_NOSYSTEM": "1"}

Files = Mapping[str, Sequence[Object]]
"""The objects in each file of a repository, by its path. A file without objects is removed."""


class GitRepository:
    """Has the branch ``main``. Each change returns its commit."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir()
        self._git("init", "--initial-branch=main")

    def commit(self, files: Files) -> str:
        for name, objects in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if objects:
                path.write_text("".join(f"---\n{json.dumps(obj)}\n" for obj in objects))
            else:
                path.unlink()

        self._git("add", "--all")
        self._git("commit", "--allow-empty", "--message=Deploy")
        return self.head()

    def revert(self, commit: str) -> str:
        self._git("revert", "--no-edit", commit)
        return self.head()

    def head(self) -> str:
        return self._git("rev-parse", "HEAD")

    def named_commits(self, task: Finding) -> list[str]:
        """Return the commits that the ``git log`` of a task lists."""
        (commits,) = re.findall(r"`git log (\S+)`", task.message)
        return self._git("log", "--format=%H", commits).split()

    def _git(self, *arguments: str) -> str:
        argv = ["git", "-c", "user.name=Operator", "-c", "user.email=operator@example.com", *arguments]
        result = subprocess.run(argv, cwd=self.directory, env=GIT_ENVIRONMENT, capture_output=True, check=True)
        return result.stdout.decode().strip()
