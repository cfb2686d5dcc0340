# The load balancer: HAProxy, with the configuration that lab/drkit_lab/routing_config.py writes.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends haproxy socat \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* /var/cache/debconf/*
# In master-worker mode, SIGUSR2 reloads the configuration without dropping connections.
CMD ["haproxy", "-W", "-db", "-f", "/etc/haproxy/haproxy.cfg"]
