"""The tutorial, typed unchanged on the machine that ``drkit lab shell`` opens."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import containers, lifecycle, practice, running
from drkit_lab.demo.cluster import Owner
from drkit_lab.demo.local_site import Leftovers
from drkit_lab.demo.runner import DemoSteps
from drkit_lab.demo.terminal import Terminal
from drkit_lab.rehearse import DOCUMENTS, site_clients
from drkit_lab.topology import EXAMPLE
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.plain_words import find_internal_words
from tests.support.runbooks import document, guide, pages

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]


def test_tutorial_works_as_written_and_needs_no_internal_word(owner: Owner) -> None:
    tutorial = document("docs/tutorial.md")
    start, *blocks, uninstall = tutorial.blocks
    (protect_again,) = pages()["after-a-restore"].blocks
    assert start.text == guide("lab").blocks[0].text == "make lab\n"
    assert f"`{owner.machine.vault}`" in tutorial.text

    screens = "".join(owner.type(block.text.strip()) for block in (*blocks, protect_again, uninstall))

    owner.require_documents()
    assert "rehearsal passed" in screens
    assert "k3s: SAFE" in screens
    assert "the cluster is repaired" in screens
    assert "drkit is removed from k3s" in screens
    assert find_internal_words(screens) == []


@pytest.fixture
def owner(docker_engine: DockerClient, tmp_path: Path) -> Iterator[Owner]:
    assert containers.find_lab(docker_engine, EXAMPLE) is None, "remove your own lab first: drkit lab down"

    try:
        with practice.open_owner_machine(docker_engine, EXAMPLE, PlainReporter()) as machine:
            shop, _ = site_clients(running.require_lab(docker_engine, EXAMPLE))
            yield Owner(DemoSteps(Terminal(), Leftovers(tmp_path)), machine, shop, shop.write_documents(DOCUMENTS))
    finally:
        lifecycle.down(docker_engine, EXAMPLE, PlainReporter())
