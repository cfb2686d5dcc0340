# A PostgreSQL server outside the cluster, used as k3s's external datastore.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && mkdir -p /etc/postgresql-common/createcluster.d \
    && echo 'create_main_cluster = off' >/etc/postgresql-common/createcluster.d/lab.conf \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends postgresql-17 \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* /var/cache/debconf/*
COPY lab-database /usr/local/sbin/
RUN chmod 755 /usr/local/sbin/lab-database
USER postgres
CMD ["/usr/local/sbin/lab-database"]
