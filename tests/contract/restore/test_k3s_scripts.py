"""drkit's scripts that install k3s and reset etcd. ``tests/contract/k3s`` runs them under systemd, in the lab."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.cluster.k3s import K3sSettings
from drkit.common.errors import PreflightFailed, RestoreFailed, WrongKey
from drkit.config.sections import K3sInstallation
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.datastore import DONE_STAMP, DatastoreArchive, restore_etcd, snapshot_path
from tests.support.k3s.directory_node import DirectoryNode

SETTINGS = K3sSettings()
SNAPSHOT = snapshot_path(SETTINGS)
SYSTEMCTL = """#!/bin/sh
[ "$1" = start ] || exit 0
k3s >/var/journal && sed -n 's/^ExecStartPost=//p' /run/systemd/system/k3s.service.d/*.conf | sh
"""
# A reset uses only the configured token (pkg/daemons/control/deps/deps.go). Even after an error it logs its shutdown
# and exits with 0 (pkg/signals/signals.go).
K3S = f"""#!/bin/sh
if grep -q '^token: "generated"' {SETTINGS.config}.d/*.yaml; then
    touch {SETTINGS.database_directory}/reset-flag
    cat /srv/result
else
    echo 'bootstrap data already found and encrypted with different token'
fi
seq 100
"""


def new_server(root: Path, result: str = "Managed etcd cluster membership has been reset") -> DirectoryNode:
    files = {
        "/srv/bin/systemctl": SYSTEMCTL,
        "/srv/bin/journalctl": '#!/bin/sh\n[ "$1" = --sync ] || cat /var/journal',
        "/srv/bin/sleep": f"#!/bin/sh\nexec {shutil.which('sleep')} 0.05",
        "/srv/bin/k3s": K3S,
        "/srv/result": f'Shutdown request received: "{result}"\n',
        install_k3s.MARKER_PATH: '{"restore": "r1"}',
        SNAPSHOT: "snapshot",
    }
    return DirectoryNode(root, files)


def reset(node: DirectoryNode, token: str) -> None:
    source: Any = SimpleNamespace(sha256=hashlib.sha256(b"snapshot").hexdigest())
    restore_etcd(node, SETTINGS, DatastoreArchive(cast("Any", None), source), "r1", token=token)


def test_reset_gets_the_token_that_k3s_generated(tmp_path: Path) -> None:
    node = new_server(tmp_path)
    reset(node, "generated")
    assert node.path(DONE_STAMP).exists()
    assert not list(node.path(f"{SETTINGS.config}.d").iterdir())


@pytest.mark.parametrize(
    ("token", "error", "reason"),
    [("other", WrongKey, "different token"), ("generated", RestoreFailed, "no space left")],
)
def test_failed_reset_is_detected_despite_status_0(
    tmp_path: Path, token: str, error: type[Exception], reason: str
) -> None:
    node = new_server(tmp_path, "no space left")
    with pytest.raises(error, match=reason):
        reset(node, token)
    assert not node.path(DONE_STAMP).exists()
    assert node.path(SNAPSHOT).exists()


def test_failed_download_of_the_installer_gives_the_reason(tmp_path: Path) -> None:
    node = DirectoryNode(tmp_path, {"/srv/bin/k3s": "#!/bin/sh\nexit 127"})
    with pytest.raises(PreflightFailed, match=r"(?si)connect.*cannot download"):
        install_k3s.ensure_k3s(node, "server", "", K3sInstallation(installer="http://127.0.0.1:1/install.sh"))
