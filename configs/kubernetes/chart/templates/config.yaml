apiVersion: v1
kind: ConfigMap
metadata:
  name: muster
  namespace: {{ .Release.Namespace }}
data:
  agent.yaml: |
    {{- toYaml .Values.config | nindent 4 }}
