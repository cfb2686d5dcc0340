# The packages that the nodes and the Storage Box share, so that they are installed only once.
ARG BASE
FROM ${BASE}
RUN lab-install openssh-server borgbackup && rm -rf /etc/ssh/ssh_host_*
