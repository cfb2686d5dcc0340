# PostgreSQL for CloudNativePG or its stand-in. The image meets the operator's requirements (user postgres with uid 26,
# programs on PATH: https://cloudnative-pg.io/documentation/1.25/container_images/) and adds PgBouncer and Patroni.
# It also has HAProxy, for the ingress stand-in's image, which is based on this one.
ARG BASE
FROM ${BASE} AS installed
# Group 26 already exists under another name. The operator uses it as fsGroup.
RUN useradd --uid 26 --gid 26 --home-dir /var/lib/postgresql --no-create-home --shell /bin/bash postgres \
    && mkdir -p /etc/postgresql-common/createcluster.d \
    && echo 'create_main_cluster = off' >/etc/postgresql-common/createcluster.d/lab.conf \
    # Every node gets a copy, and the optional JIT compiler would double the size. An empty package takes LLVM's place.
    && mkdir -p /tmp/no-llvm/DEBIAN \
    && printf '%s\n' 'Package: no-llvm' 'Version: 1' 'Architecture: all' 'Maintainer: drkit' 'Description: no JIT' \
        'Provides: libllvm19 (= 1:19.99)' >/tmp/no-llvm/DEBIAN/control \
    && dpkg-deb --build /tmp/no-llvm && dpkg --install /tmp/no-llvm.deb \
    && lab-install postgresql-17 pgbouncer patroni python3-psycopg2 python3-psycopg haproxy \
    && rm -rf /tmp/no-llvm* /usr/lib/postgresql/17/lib/llvmjit* /usr/lib/postgresql/17/lib/bitcode \
        /usr/lib/*-linux-gnu/perl/*/CORE \
        /usr/share/doc /usr/share/man /usr/share/locale /var/lib/apt/lists/* /var/cache/debconf/* \
    # The real operator expects this path.
    && ln -s /usr/sbin/pgbouncer /usr/bin/pgbouncer \
    && mkdir -p /controller && chown 26:26 /controller
# One layer, so that the nodes do not unpack files of the base image that were removed above.
FROM scratch
COPY --from=installed / /
ENV PATH=/usr/lib/postgresql/17/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
USER 26
