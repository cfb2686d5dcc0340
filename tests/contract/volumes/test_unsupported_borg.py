"""A real Borg from which one name was removed is refused before any work, by the guard and by the agent."""

import sys
from pathlib import Path

import pytest

from drkit.common.errors import DrkitError, PreflightFailed
from drkit.sources.volumes import agent_session
from drkit.vault.borg_internals import guard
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


def test_agent_refuses_it(site: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    removal = "import borg.archiver; del borg.archiver.FilesystemObjectProcessors"
    monkeypatch.setattr(agent_session, "_BOOTSTRAP", f"{removal}\n{agent_session._BOOTSTRAP}")

    with pytest.raises(DrkitError, match=r"does not have borg\.archiver\.FilesystemObjectProcessors"):
        site.back_up()

    assert not site.repository.archives()
