# A node with the programs of the image rancher/k3s. That image has neither systemd nor sshd, so it cannot be the node.
ARG BASE
FROM @K3S_IMAGE@ AS release
FROM ${BASE}
COPY --from=release /bin /opt/k3s/bin
COPY k3s /usr/local/bin/k3s
RUN chmod 755 /usr/local/bin/k3s
