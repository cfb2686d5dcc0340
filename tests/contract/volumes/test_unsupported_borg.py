"""A real Borg from which one name was removed is refused before any work, by the guard and by the agent on a node."""

import sys
from pathlib import Path

import pytest

from drkit.borg_internals import guard
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.sources.volumes import agent_session
from tests.support.volume_site import VolumeSite


def test_guard_refuses_it(site: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    removal = "import borg.archiver; del borg.cache.SecurityManager.assert_no_manifest_replay"
    program = f"{removal}; import runpy; runpy.run_path({guard.__file__!r}, run_name='__main__')"
    monkeypatch.setattr("drkit.vault.borg.BORG", (sys.executable, "-c", program, "borg"))
    vault = site.site.vaults["cluster"]

    with pytest.raises(PreflightFailed, match=r"does not have .*\.assert_no_manifest_replay") as refusal:
        vault.create()

    assert "requirements.lock" in refusal.value.hint
    assert not Path(vault.repository.url).exists()


@pytest.mark.slow
def test_agent_refuses_it(over_ssh: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    bootstrap = agent_session._BOOTSTRAP

    def remove_on_the_node(name: str) -> None:
        monkeypatch.setattr(agent_session, "_BOOTSTRAP", f"import borg.archiver; del {name}\n{bootstrap}")

    (over_ssh.root / "file").write_text("content")
    over_ssh.back_up()
    over_ssh.lose_files()

    remove_on_the_node("borg.archive.MetadataCollector")
    with pytest.raises(DrkitError, match=r"cannot use the Borg of k3s-w1: .*\.MetadataCollector") as refusal:
        over_ssh.load()
    assert "volume_image" in refusal.value.hint
    assert not list(over_ssh.root.iterdir())

    remove_on_the_node("borg.archiver.FilesystemObjectProcessors")
    with pytest.raises(DrkitError, match=r"does not have borg\.archiver\.FilesystemObjectProcessors"):
        over_ssh.back_up()
    assert len(over_ssh.repository.archives()) == 1
