# drkit for pods, macOS and Windows; see docs/install.md. Python, Borg and PostgreSQL are Debian's, so nothing is compiled.
# The layers that change least come first: a change to drkit rebuilds only the last one.
ARG BASE=debian:trixie-slim
# The same Debian release for the machine that builds. In QEMU, pip would take ten times as long.
ARG BUILD_BASE=${BASE}

FROM ${BASE} AS programs
# A deep verification needs a server of the database's major version, so the image has every version since 13 that apt
# offers. PGDG=1 adds apt.postgresql.org to the sources. PACKAGES names further packages, such as extensions.
ARG PGDG=
ARG PACKAGES=
# Without its JIT compiler, PostgreSQL interprets all queries, and the image is 180 MB smaller.
# The server's sandbox is Landlock with libseccomp: bubblewrap needs user namespaces, which restricted pods do not have.
RUN printf 'path-exclude=%s\n' '/usr/share/doc/*/*' '/usr/share/locale/*' '/usr/lib/*/libLLVM*' '/usr/lib/*/libz3*' \
        '/usr/lib/postgresql/*/lib/bitcode/*' '/usr/lib/postgresql/*/lib/llvmjit*' > /etc/dpkg/dpkg.cfg.d/drkit \
    && echo 'path-include=/usr/share/doc/*/copyright' >> /etc/dpkg/dpkg.cfg.d/drkit \
    && mkdir -p /etc/postgresql-common && echo create_main_cluster = false > /etc/postgresql-common/createcluster.conf \
    && export DEBIAN_FRONTEND=noninteractive \
    && apt-get update \
    && apt-get install -y --no-install-recommends \
        borgbackup ca-certificates libseccomp2 openssh-client postgresql-common tini \
    && { [ -z "$PGDG" ] || /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y; } \
    && apt-get install -y --no-install-recommends $PACKAGES \
        $(apt-cache pkgnames postgresql- | grep -Ex 'postgresql-(1[3-9]|[2-9][0-9])') \
    && apt-get clean && rm -rf /var/lib/apt/lists/* /etc/ssl/*/ssl-cert-snakeoil.* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/drkit --create-home --shell /usr/sbin/nologin drkit

# Only BuildKit sets BUILDPLATFORM and TARGETARCH. The defaults are for Docker's legacy builder.
FROM --platform=${BUILDPLATFORM:-linux} ${BUILD_BASE} AS builder
RUN apt-get update && apt-get install -y --no-install-recommends python3-hatchling python3-pip

FROM builder AS libraries
# Further CA certificates in PEM format, for a proxy in front of PyPI. They stay in this stage.
ARG CERTIFICATES=
# The wheels are for the image's architecture. Bytecode is the same for all.
ARG TARGETARCH
WORKDIR /src
COPY requirements.lock ./
# Borg accepts only certain versions of msgpack, so Debian's must not be hidden.
# The asynchronous Kubernetes client would take 64 MB, and drkit does not use it.
RUN printf '\n%s\n' "$CERTIFICATES" >> /etc/ssl/certs/ca-certificates.crt \
    && awk '/^[a-z0-9]/ { keep = !/^(borgbackup|msgpack)==/ } keep' requirements.lock > wheels.lock \
    && python3 -m venv --without-pip --system-site-packages /opt/drkit \
    && site=$(echo /opt/drkit/lib/*/site-packages) \
    && machine=$(echo "${TARGETARCH:-$(uname -m)}" | sed 's/amd64/x86_64/; s/arm64/aarch64/') \
    && pip install --require-hashes --no-deps --only-binary :all: --no-compile --target "$site" -r wheels.lock \
        $(seq -f "--platform=manylinux_2_%g_$machine" 41 -1 17) \
    && rm -r "$site/bin" "$site/kubernetes/aio" \
    && python3 -m compileall -q -j0 "$site"

# The Python and Borg that drkit brings to nodes of either architecture. With them, a restore downloads nothing.
FROM builder AS node-runtime
WORKDIR /src
COPY drkit/__init__.py ./drkit/
COPY drkit/common/__init__.py drkit/common/errors.py ./drkit/common/
COPY drkit/cluster/__init__.py ./drkit/cluster/
COPY drkit/cluster/node_runtime ./drkit/cluster/node_runtime
RUN python3 -m drkit.cluster.node_runtime /node-runtime

FROM libraries AS package
COPY pyproject.toml README.md CHANGELOG.md LICENSE ./
COPY chaos ./chaos
COPY runbooks ./runbooks
COPY drkit ./drkit
RUN /opt/drkit/bin/python -m pip install --no-index --no-deps --no-build-isolation --root /package .

FROM programs
LABEL org.opencontainers.image.title="drkit" \
      org.opencontainers.image.description="Backup, disaster recovery and high-availability drills for small k3s clusters" \
      org.opencontainers.image.licenses="Apache-2.0"
# All modules have been compiled to bytecode.
ENV PATH=/opt/drkit/bin:$PATH PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
WORKDIR /var/lib/drkit
# Jobs report their result through the exit code, and have no health endpoint.
HEALTHCHECK NONE
# tini runs as PID 1, and reaps orphaned ssh and Borg processes.
ENTRYPOINT ["tini", "--", "drkit"]
CMD ["--help"]
COPY --from=libraries /opt/drkit /opt/drkit
COPY --from=node-runtime /node-runtime /opt/drkit/share/drkit/node-runtime
COPY --from=package /package/opt/drkit /opt/drkit
