# The load balancer: HAProxy, with the configuration that lab/drkit_lab/routing_config.py writes.
ARG BASE
FROM ${BASE}
RUN lab-install haproxy socat
# In master-worker mode, SIGUSR2 reloads the configuration without dropping connections.
CMD ["haproxy", "-W", "-db", "-f", "/etc/haproxy/haproxy.cfg"]
