apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
data:
  drkit.yaml: |
    {{- include "drkit.config" . | nindent 4 }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "drkit.metadata" (list . "state") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep # the history, and the records that reveal a deleted backup
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.kubernetes.storage_class }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ .Values.kubernetes.storage }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate} # a replication slot has one client
  selector:
    matchLabels:
      {{- include "drkit.labels" "service" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "drkit.podLabels" "service" | nindent 8 }}
      annotations:
        checksum/config: {{ include "drkit.config" . | sha256sum }}
        kubectl.kubernetes.io/default-container: drkit
        prometheus.io/scrape: "true"
        prometheus.io/port: "9090"
    spec:
      {{- include "drkit.pod" (list . "service" (list "kubernetes" "serve")) | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "drkit.metadata" (list . "service") | nindent 2 }}
spec:
  selector:
    {{- include "drkit.labels" "service" | nindent 4 }}
  ports:
    - {name: metrics, port: 9090, targetPort: metrics}
