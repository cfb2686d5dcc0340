# The one image of test_volumes.py and test_servers_as_pid_1.py: the CSI node plugin and the databases.
ARG BASE
FROM ${BASE} AS installed
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        python3 python3-h2 sqlite3 redis-server mariadb-server-core mariadb-client postgresql busybox \
    && ln -sf /usr/lib/postgresql/*/bin/* /usr/bin \
    && rm -f /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/postgresql/*/lib/llvmjit.so \
    && rm -rf /var/lib/postgresql/* \
    && find /usr/bin -name 'mariadb-*' ! -name mariadb-dump ! -name mariadb-install-db -delete \
    && rm -rf /var/lib/apt /var/cache /usr/share/doc /usr/share/man /usr/share/locale /usr/share/perl /usr/lib/*/perl \
    && mkdir -p /run/mysqld
FROM scratch
COPY --from=installed / /
COPY csi_node.py /
ENV PATH=/usr/sbin:/usr/bin
