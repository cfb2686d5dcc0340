# The base of the applications' images. Gitea needs Git.
ARG BASE
FROM ${BASE} AS installed
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends git \
    && useradd --uid 1000 --create-home application \
    && rm -rf /var/lib/apt /var/cache /usr/share/doc /usr/share/man /usr/share/locale /usr/share/perl /usr/lib/*/perl
# One layer, so that the nodes do not unpack what was removed.
FROM scratch
COPY --from=installed / /
ENV PATH=/usr/bin
USER 1000
