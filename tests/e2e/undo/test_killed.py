"""An undo that gets SIGKILL loses nothing, and ``drkit status`` has the command that finishes it."""

from __future__ import annotations

import json
import re
import shlex
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.cluster import lease
from drkit.service.status.live_cluster import read_live_cluster
from tests.support.draws import draw
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.live_wiki import WIKI, LiveWiki, live_wiki
from tests.support.lab.wiki_command import SAVE, run_drkit

pytestmark = [pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

UNDO = "drkit undo wiki"
RESUME = "drkit restore --to here --resume"


@pytest.fixture
def wiki(tmp_path: Path, lab_directory: Path) -> Iterator[LiveWiki]:
    with live_wiki(tmp_path, lab_directory, in_memory=False) as running:
        running.back_up("database", "globals", "manifests", "volumes", "command")
        yield running


def run(wiki: LiveWiki, command: str, *, killed_in: str = "") -> tuple[str, str]:
    """Return the standard output and the standard error of a command that ends as expected."""
    _drkit, *arguments = shlex.split(command)
    result = run_drkit(wiki.pod, *arguments, f"--config={wiki.site.file}", "--confirm=shop", killed_in=killed_in)

    assert result.returncode == (-signal.SIGKILL if killed_in else 0), result.stderr.decode()
    return result.stdout.decode(), result.stderr.decode()


def make_mistake(wiki: LiveWiki, text: str) -> None:
    """Change the file, both databases and an object, and add a file and an object."""
    wiki.write(text)
    wiki.page.with_name("added").write_text(text)

    for name in ("settings", "added"):
        config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"theme": text}}
        wiki.api.apply(f"{WIKI}/configmaps/{name}", config_map, dry_run=False)


def read_all(wiki: LiveWiki) -> list[object]:
    added_files = [file.read_text() for file in wiki.page.parent.glob("added")]
    settings = [config_map["data"] for config_map in wiki.plane.objects(f"{WIKI}/configmaps")]
    return [*wiki.read(), *added_files, *(data["theme"] for data in settings if "theme" in data)]


def test_undo_that_is_killed_in_any_step_loses_nothing(wiki: LiveWiki) -> None:
    backed_up = read_all(wiki)
    make_mistake(wiki, "oops")
    result, _ = run(wiki, f"{UNDO} --json")
    steps = [step["id"] for step in json.loads(result)["report"]["steps"]]
    assert len(steps) > 10

    for moment in draw([SAVE, *steps]):
        make_mistake(wiki, moment)
        wiki.starts.clear()
        _, before_kill = run(wiki, UNDO, killed_in=moment)
        wiki.api.patch(lease._PATH, {"spec": {"leaseDurationSeconds": 1}})  # saves the minute until it expires

        # The last steps run after the gate has opened, and status then has nothing to report about the cluster.
        (command,) = [finding.hint for finding in read_live_cluster(wiki.site.config).findings] or [RESUME]
        _, after_kill = run(wiki, command)
        assert (read_all(wiki), set(wiki.starts)) == (backed_up, {("good", "good")}), moment
        assert read_live_cluster(wiki.site.config).findings == (), moment

        first_revert, *_ = re.findall(r"to revert: (drkit undo .*)", before_kill + after_kill)
        run(wiki, first_revert)
        assert read_all(wiki) == [moment] * 6
