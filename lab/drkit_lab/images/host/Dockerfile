# A Debian server with systemd, sshd and k3s's host requirements. lab-init and lab-boot.service recreate volatile state
# at each boot. Persistent state is below /var, which is a volume.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && lab-install \
        systemd systemd-sysv \
        containerd runc containernetworking-plugins iptables ipset nftables conntrack socat ethtool \
        iproute2 iputils-ping kmod procps curl e2fsprogs \
        python3-cryptography \
    # etcd for the k3s stand-in. It is unpacked, not installed: a k3s node has no etcd service and no etcdctl on PATH.
    && cd /tmp && apt-get download 'etcd-server=3.5.16-*' 'etcd-client=3.5.16-*' \
    && for package in etcd-*.deb; do dpkg-deb --extract "$package" /opt/etcd && rm "$package" || exit; done \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* /var/cache/debconf/* /var/log/*
COPY sshd.conf /etc/ssh/sshd_config.d/lab.conf
COPY containerd.toml /etc/containerd/config.toml
COPY lab-init lab-boot /usr/local/sbin/
COPY lab-boot.service lab-kmsg.service /etc/systemd/system/
# k3s starts containerd. The masked units need a real kernel, a console or a package mirror.
RUN chmod 755 /usr/local/sbin/lab-init /usr/local/sbin/lab-boot \
    && : >/etc/machine-id \
    && systemctl enable lab-boot.service lab-kmsg.service ssh.service \
    && systemctl disable containerd.service \
    && systemctl mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer ldconfig.service \
        systemd-modules-load.service systemd-remount-fs.service systemd-journal-catalog-update.service \
        getty.target console-getty.service dev-hugepages.mount sys-kernel-debug.mount sys-kernel-tracing.mount \
        sys-fs-fuse-connections.mount
# The signal that makes systemd halt.
STOPSIGNAL SIGRTMIN+3
CMD ["/usr/local/sbin/lab-init"]
