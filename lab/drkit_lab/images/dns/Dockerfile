# The lab's DNS server: dnsmasq, with the files that lab/drkit_lab/routing_config.py writes.
ARG BASE
FROM ${BASE}
RUN lab-install dnsmasq-base
CMD ["dnsmasq", "--keep-in-foreground", "--log-facility=-", "--conf-file=/etc/lab/dnsmasq.conf"]
