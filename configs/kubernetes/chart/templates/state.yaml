# The issuer stores the cluster's CA and gossip key here.
apiVersion: v1
kind: Secret
metadata:
  name: muster-ca
  namespace: {{ .Release.Namespace }}
type: Opaque
---
# The issuer publishes here what nodes need to join. Nodes take its deletion for the removal of muster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: muster-cluster
  namespace: {{ .Release.Namespace }}
