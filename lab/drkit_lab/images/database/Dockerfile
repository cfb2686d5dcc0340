# A PostgreSQL server outside the cluster, used as k3s's external datastore.
ARG BASE
FROM ${BASE}
RUN mkdir -p /etc/postgresql-common/createcluster.d \
    && echo 'create_main_cluster = off' >/etc/postgresql-common/createcluster.d/lab.conf \
    && lab-install postgresql-17
COPY lab-database /usr/local/sbin/
RUN chmod 755 /usr/local/sbin/lab-database
USER postgres
CMD ["/usr/local/sbin/lab-database"]
