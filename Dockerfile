# syntax=docker/dockerfile:1
# drkit for CronJobs: docker buildx build --platform linux/amd64,linux/arm64 -t REGISTRY/drkit:VERSION .
# All Python packages, including build tools, are pinned by hash. Borg is compiled, because PyPI has no wheels for it.
ARG PYTHON_IMAGE=python:3.13-slim-trixie

FROM ${PYTHON_IMAGE} AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
RUN apt-get update \
    && apt-get install -y --no-install-recommends \
        gcc libacl1-dev libc6-dev liblz4-dev libssl-dev libxxhash-dev libzstd-dev pkgconf \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY requirements.lock requirements-build.lock ./
RUN python -m venv /opt/build && /opt/build/bin/pip install --require-hashes -r requirements-build.lock \
    && /opt/build/bin/pip wheel --require-hashes --no-deps --no-build-isolation --wheel-dir /wheels -r requirements.lock
COPY pyproject.toml README.md LICENSE ./
COPY drkit ./drkit
COPY chaos ./chaos
COPY runbooks ./runbooks
RUN /opt/build/bin/pip wheel --no-deps --no-build-isolation --wheel-dir /wheels . \
    && python -m venv --without-pip /opt/drkit \
    && /opt/build/bin/pip --python /opt/drkit/bin/python install --no-index --no-deps /wheels/*.whl

FROM ${PYTHON_IMAGE}
LABEL org.opencontainers.image.title="drkit" \
      org.opencontainers.image.description="Backup, disaster recovery and high-availability drills for small k3s clusters" \
      org.opencontainers.image.licenses="Apache-2.0"
# `verify --deep` needs a PostgreSQL server of the database's major version. Debian has 17. Other versions and
# extensions, such as "17 18 18-pgvector", come from apt.postgresql.org.
# The server's sandbox is Landlock with libseccomp: bubblewrap needs user namespaces, which restricted pods do not have.
ARG POSTGRESQL=17
RUN mkdir -p /etc/postgresql-common && echo create_main_cluster = false > /etc/postgresql-common/createcluster.conf \
    && apt-get update \
    && apt-get install -y --no-install-recommends \
        libacl1 liblz4-1 libseccomp2 libssl3t64 libxxhash0 libzstd1 openssh-client postgresql-common tini \
    && { [ "$POSTGRESQL" = 17 ] || /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y; } \
    && apt-get install -y --no-install-recommends $(printf 'postgresql-%s ' $POSTGRESQL) \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --home-dir /var/lib/drkit --create-home --shell /usr/sbin/nologin drkit
COPY --from=build /opt/drkit /opt/drkit
ENV PATH=/opt/drkit/bin:$PATH PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
WORKDIR /var/lib/drkit
# Jobs report their result through the exit code, and have no health endpoint.
HEALTHCHECK NONE
# tini runs as PID 1, and reaps orphaned ssh and Borg processes.
ENTRYPOINT ["tini", "--", "drkit"]
CMD ["--help"]
