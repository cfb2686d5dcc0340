# drkit's stand-in for the CloudNativePG operator (lab/drkit_lab/cnpg/standin). It is based on the PostgreSQL image, whose
# layers the nodes already have.
ARG BASE
FROM ${BASE}
USER root
COPY cnpg_standin/ /usr/local/lib/cnpg-stand-in/cnpg_standin/
USER 26
ENV PYTHONPATH=/usr/local/lib/cnpg-stand-in PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
CMD ["python3", "-m", "cnpg_standin.reconcile_loop"]
