# A stand-in for a Storage Box: a real sshd with Borg on port 23 and SFTP on port 22.
ARG BASE
FROM ${BASE}
COPY sshd_config /etc/ssh/sshd_config
COPY lab-box /usr/local/sbin/
COPY forced_commands.py /usr/local/lib/
COPY borg /usr/local/bin/
RUN chmod 755 /usr/local/sbin/lab-box /usr/local/bin/borg
CMD ["/usr/local/sbin/lab-box"]
