# What several images need, so that it is installed only once: Python, PostgreSQL's clients, and apt's package lists.
ARG BASE
FROM ${BASE}
COPY lab-install /usr/local/sbin/
RUN chmod 755 /usr/local/sbin/lab-install \
    && apt-get update \
    && lab-install ca-certificates postgresql-client-17 python3 python3-yaml
