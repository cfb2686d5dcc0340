# The lab's ingress controller: HAProxy, configured from Ingress objects by lab/drkit_lab/workload/ingress_controller.py.
ARG BASE
FROM ${BASE}
USER root
COPY ingress_controller.py /usr/local/lib/ingress-stand-in/
ENV PYTHONUNBUFFERED=1
CMD ["python3", "/usr/local/lib/ingress-stand-in/ingress_controller.py"]
