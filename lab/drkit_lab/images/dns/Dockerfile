# The lab's DNS server: dnsmasq, with the files that lab/drkit_lab/routing_config.py writes.
ARG BASE
FROM ${BASE}
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends dnsmasq-base \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* /var/cache/debconf/*
CMD ["dnsmasq", "--keep-in-foreground", "--log-facility=-", "--conf-file=/etc/lab/dnsmasq.conf"]
