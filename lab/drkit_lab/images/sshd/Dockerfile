# The packages that the nodes and the Storage Box share, so that they are installed only once.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends openssh-server borgbackup \
    && apt-get clean \
    && rm -rf /etc/ssh/ssh_host_*
