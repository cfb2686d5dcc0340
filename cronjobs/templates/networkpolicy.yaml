# Only Prometheus may connect to drkit's pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: drkit}
  policyTypes: [Ingress]
  ingress:
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.kubernetes.monitoring_namespace }}}}}]
      ports: [{port: 9090}]
