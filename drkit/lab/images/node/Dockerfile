# A machine for a cluster: systemd, sshd, and what k3s needs of its host. Everything that a power cut takes away is made
# again by lab-init and lab-boot.service; everything that a disk keeps is below /var, which is a volume.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        systemd systemd-sysv openssh-server ca-certificates \
        containerd runc containernetworking-plugins iptables ipset nftables conntrack socat ethtool \
        iproute2 iputils-ping kmod procps curl e2fsprogs \
        borgbackup postgresql-client-17 python3 python3-cryptography python3-yaml \
    # etcd for the k3s stand-in. It is unpacked, not installed: a k3s node has no etcd service and no etcdctl on PATH.
    && cd /tmp && apt-get download 'etcd-server=3.5.16-*' 'etcd-client=3.5.16-*' \
    && for package in etcd-*.deb; do dpkg-deb --extract "$package" /opt/etcd && rm "$package" || exit; done \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* /var/cache/debconf/* /var/log/* /etc/ssh/ssh_host_*
COPY sshd.conf /etc/ssh/sshd_config.d/lab.conf
COPY containerd.toml /etc/containerd/config.toml
COPY lab-init lab-boot /usr/local/sbin/
COPY lab-boot.service lab-kmsg.service /etc/systemd/system/
# Containerd is started by k3s. The rest is for machines with a kernel, a console or a package mirror of their own.
RUN chmod 755 /usr/local/sbin/lab-init /usr/local/sbin/lab-boot \
    && : >/etc/machine-id \
    && systemctl enable lab-boot.service lab-kmsg.service ssh.service \
    && systemctl disable containerd.service \
    && systemctl mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer ldconfig.service \
        systemd-modules-load.service systemd-remount-fs.service systemd-journal-catalog-update.service \
        getty.target console-getty.service dev-hugepages.mount sys-kernel-debug.mount sys-kernel-tracing.mount \
        sys-fs-fuse-connections.mount
# How systemd is asked to halt; a power cut does not ask.
STOPSIGNAL SIGRTMIN+3
CMD ["/usr/local/sbin/lab-init"]
