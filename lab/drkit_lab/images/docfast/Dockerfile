# The sample application: a small HTTP server over the database, in Python's standard library and psycopg.
ARG BASE
FROM ${BASE}
USER root
COPY docfast_app.py /usr/local/lib/docfast/
USER 65534
ENV PYTHONUNBUFFERED=1
CMD ["python3", "/usr/local/lib/docfast/docfast_app.py"]
