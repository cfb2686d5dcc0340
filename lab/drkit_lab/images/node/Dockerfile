# A cluster node that offers as little as an immutable system does: no Python, no Borg, no package manager, and a
# read-only /usr. The stand-in for k3s and the tests have a Python of their own in /opt/lab, which is not on the PATH.
ARG BASE
FROM ${BASE}
RUN rm -r /usr/bin/borg* /usr/lib/python3/dist-packages/borg* \
    && mkdir -p /opt/lab/bin /opt/lab/lib /opt/lab/package-manager \
    && mv /usr/bin/python3* /opt/lab/bin/ \
    && mv /usr/lib/python3* /opt/lab/lib/ \
    && mv /usr/bin/apt* /usr/bin/dpkg* /opt/lab/package-manager/ \
    && /opt/lab/bin/python3 -c 'import cryptography.x509, yaml'
COPY lab-read-only.service /etc/systemd/system/
COPY lab-make-mutable /usr/local/sbin/
RUN chmod 755 /usr/local/sbin/lab-make-mutable && systemctl enable lab-read-only.service
