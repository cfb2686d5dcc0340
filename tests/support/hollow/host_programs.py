"""What a hollow server can have outside k3s. sudo is real. The rest are stand-ins, which need no kernel module."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from drkit.sources.k3s.host.files import TAILSCALE_STATE
from tests.support.hollow.servers import HollowServer
from tests.support.k3s.hosts import BIN, SELINUX_STORE, Files, add_files

IDLE_UNIT = "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
SERVED_EXPORTS = "/var/lib/nfs/etab"

# The pair of a package and its program is Debian's.
APT: Files = {
    f"{BIN}/apt-get": """#!/bin/sh
for package; do :; done
[ "$package" != update ] || exit 0
[ -d "/opt/packages/$package" ] || { echo "E: Unable to locate package $package" >&2; exit 100; }
cp -r "/opt/packages/$package/." /
""",
    f"/opt/packages/open-iscsi{BIN}/iscsiadm": "#!/bin/sh\nexit 21\n",
    "/opt/packages/open-iscsi/etc/systemd/system/iscsid.service": IDLE_UNIT,
    "/opt/packages/open-iscsi/etc/iscsi/initiatorname.iscsi": "InitiatorName=iqn.1993-08.org.debian:01:new\n",
    f"/opt/packages/nfs-common{BIN}/mount.nfs": "#!/bin/sh\nexit 32\n",
    "/opt/packages/nfs-kernel-server/etc/systemd/system/nfs-server.service": IDLE_UNIT,
    f"/opt/packages/nfs-kernel-server{BIN}/exportfs": f"""#!/bin/sh -e
for path in $(grep -o '^/[^ ]*' /etc/exports); do stat "$path" >/dev/null; done
grep ^/ /etc/exports | install -D /dev/stdin {SERVED_EXPORTS}
""",
}

# It is logged in exactly if it has a state, and that state is its address.
TAILSCALE: Files = {
    f"{BIN}/tailscale": f"""#!/bin/sh
[ "$1" != ip ] || exec cat {TAILSCALE_STATE}
[ ! -f {TAILSCALE_STATE} ] || echo '"BackendState": "Running"'
""",
    "/etc/systemd/system/tailscaled.service": IDLE_UNIT,
}

# The snapshot that kube-hetzner builds with Packer: all packages, and none of the settings from its cloud-init.
MICROOS_IMAGE: Files = {
    f"{BIN}/iscsiadm": "#!/bin/sh\nexit 21\n",
    f"{BIN}/mount.nfs": "#!/bin/sh\nexit 32\n",
    f"{BIN}/selinuxenabled": "#!/bin/sh\n",
    f"{BIN}/setsebool": f"#!/bin/sh\n[ $1 = -P ] && shift && printf '%s\\n' \"$@\" >{SELINUX_STORE}/booleans.local\n",
    f"{BIN}/semodule": f"""#!/bin/sh -e
cd {SELINUX_STORE}/modules
if [ "$1" = -l ]; then exec basename -a */*; fi
[ "$1" = -i ] && shift
for file; do install -D "$file" "400/$(basename "$file" .cil)/cil"; done
""",
    f"{SELINUX_STORE}/modules/200/k3s/cil": "(type k3s_data_t)\n",
    "/etc/systemd/system/iscsid.service": IDLE_UNIT,
    "/etc/systemd/system/rebootmgr.service": IDLE_UNIT,
}


def install(server: HollowServer, files: Files) -> None:
    """Write files to a running server. It keeps this machine's ``os-release``, which is read-only."""
    writable = {path: text for path, text in files.items() if path != "/etc/os-release"}
    add_files(Path(f"/proc/{server.pid}/root"), writable, programs="/usr/local/bin")


def admit_only_sudo_user(server: HollowServer, user: str) -> None:
    """Give root's SSH key to a new user with sudo, so that root can no longer log in."""
    if not shutil.which("sudo"):
        pytest.skip("sudo is not installed")

    # No descendant of the sandbox may gain privileges, so this sshd is started from outside.
    server.run(f"""
        echo '{user}:*:1000:1000::/home/{user}:/bin/sh' >>/etc/passwd
        echo '127.0.1.1 {server.name}' >>/etc/hosts
        chmod 755 /
        install -d -o 1000 /home/{user}
        mv /root/.ssh /home/{user}
        chown -R 1000 /home/{user}
        echo '{user} ALL=(ALL) NOPASSWD:ALL' | install -m 440 /dev/stdin /etc/sudoers
        printf '%s required pam_permit.so\\n' auth account session | install -D /dev/stdin /etc/pam.d/sudo
        mount -o remount,bind,ro,suid /usr

        systemctl stop ssh
        mkdir -p /run/sshd
        /usr/sbin/sshd -o PidFile=/run/sshd/pid
        until [ -s /run/sshd/pid ]; do sleep 0.05; done""")
