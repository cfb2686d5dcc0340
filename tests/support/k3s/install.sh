#!/bin/sh
# A stand-in for k3s's install.sh: the same variables, download layout, checksum test, unit and exit statuses.
# It has no default download URL, so that a test never leaves its machines.
set -e
binary=/usr/local/bin/k3s
role=${INSTALL_K3S_EXEC:-server}
if [ "$role" = server ]; then name=k3s; else name=k3s-$role; fi
unit=/etc/systemd/system/$name.service
fail() { echo "[ERROR]  $1" >&2; exit 1; }

if [ "$INSTALL_K3S_SKIP_DOWNLOAD" = true ]; then
    [ -x $binary ] || fail "Executable k3s binary not found at $binary"
else
    if [ "$(uname -m)" = aarch64 ]; then arch=arm64 file=k3s-arm64; else arch=amd64 file=k3s; fi
    release=${INSTALL_K3S_ARTIFACT_URL:?}/$INSTALL_K3S_VERSION
    cd "$(mktemp -d)"
    # As in the original, curl is silent: only the line before it shows what failed.
    echo "[INFO]  Downloading hash $release/sha256sum-$arch.txt"
    curl -sfL -o sums "$release/sha256sum-$arch.txt"
    echo "[INFO]  Downloading binary $release/$file"
    curl -sfL -o $file "$release/$file"
    grep " $file\$" sums | sha256sum --check --status || fail "Download sha256 does not match"
    install -m 755 $file $binary
fi

(umask 077; env | grep ^K3S_ >"$unit.env" || true)
cat >"$unit" <<UNIT
[Unit]
Description=Lightweight Kubernetes
After=network-online.target

[Install]
WantedBy=multi-user.target

[Service]
Type=notify
EnvironmentFile=-/etc/default/%N
EnvironmentFile=-$unit.env
KillMode=process
Delegate=yes
TasksMax=infinity
TimeoutStartSec=0
Restart=always
RestartSec=5s
ExecStart=$binary \\
    $role \\

UNIT
[ "$INSTALL_K3S_SKIP_ENABLE" = true ] && exit 0
systemctl enable "$unit"
systemctl daemon-reload
[ "$INSTALL_K3S_SKIP_START" = true ] || systemctl restart "$name"
