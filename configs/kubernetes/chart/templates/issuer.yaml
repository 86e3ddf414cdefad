apiVersion: apps/v1
kind: Deployment
metadata:
  name: muster-issuer
  namespace: {{ .Release.Namespace }}
spec:
  replicas: 1
  # An upgrade that fails must leave an issuer, or new nodes would keep their taint.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app: muster-issuer
  template:
    metadata:
      labels:
        app: muster-issuer
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      serviceAccountName: muster-issuer
      enableServiceLinks: false
      {{- with merge (pick .Values "imagePullSecrets") (pick .Values.issuer "nodeSelector" "priorityClassName") }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      tolerations:
        {{- with .Values.startupTaint.key }}
        - {key: {{ quote . }}, operator: Exists}
        {{- end }}
        # Nodes whose taints it should remove wait while it is on a failed node.
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        {{- with .Values.issuer.tolerations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      containers:
        - name: issuer
          {{- include "muster.image" . | nindent 10 }}
          args:
            - kubernetes
            - issuer
            - --dir=/ca
            - --ip=$(POD_IP)
            - --port={{ .Values.issuer.port }}
            - --life={{ .Values.issuer.certificateLifetime }}
            - --taint={{ .Values.startupTaint.key }}
            - --taint-timeout={{ .Values.startupTaint.timeout }}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: issuer, containerPort: {{ .Values.issuer.port }}}
          readinessProbe:
            tcpSocket: {port: issuer}
            periodSeconds: 2
          resources:
            {{- toYaml .Values.issuer.resources | nindent 12 }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: ca, mountPath: /ca}
      volumes:
        - name: ca
          emptyDir: {medium: Memory}
