apiVersion: batch/v1
kind: Job
metadata:
  {{- include "drkit.metadata" (list . "uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "drkit.podLabels" "uninstall" | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "drkit.pod" (list . "uninstall" (list "kubernetes" "uninstall")) | nindent 6 }}
